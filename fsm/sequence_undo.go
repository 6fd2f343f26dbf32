package fsm

import "github.com/tkcoord/tkcoord/fsm/internal/cow"

// undo executes an Undo of the item c.
func (e *sequenceEngine) undo(c *Sequenced, fingerprint fingerprint, giveBack giveBackFunc) Result {
	h := &c.Batch
	if s := cow.Get(e.records, h.Sequence[:]); s == nil || s.epoch != h.Epoch { // No attempt at the item can be executed any more.
		return UndoNotFound.asResult()
	}
	e.unacknowledged = append(e.unacknowledged[:0], h.Unacknowledged...)
	s, b, err := e.openBatch(&sequencedView{sequence: h.Sequence[:], epoch: h.Epoch, number: h.Number})
	if err != nil {
		return Result{Err: err}
	}
	item, isStored := b.find(c.Position)
	switch {
	case !isStored:
		err = e.checkRoom(s, 1)
	case item.fingerprint != fingerprint:
		err = positionReused(c.Position, h.Number)
	}
	if err != nil {
		return Result{Err: err}
	}
	// NB: The mark of a stored item is added even without room. Each stored item gets at most one mark, so the growth is bounded.
	res, mark := e.m.idempotency.undoReply(c.Command, item.reply, giveBack)
	if mark != nil {
		b.store(storedItem{position: c.Position, fingerprint: fingerprint, reply: mark}, res.weight())
		s.weight += res.weight()
	}
	return res
}
