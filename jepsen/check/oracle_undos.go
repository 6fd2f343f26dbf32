package check

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/policy"
)

// The oracle takes the units of an undone charge off its window, instead of raising the window's capacity. Window.Peak therefore
// still bounds what clients have served. The checkers that add up responses leave out the operations with history.Op.IsUndone.

// A chargeID identifies a request that an undo can name: by its idempotency key, or as an item of a batch.
type chargeID struct {
	key          fsm.IdempotencyKey
	sequence     fsm.SequenceID
	epoch, batch uint64
	position     int
	// recoveries is the number of earlier recoveries, each of which has forgotten all requests.
	recoveries int
}

// A chargeRecord says what the log has done with one request.
type chargeRecord struct {
	// effect is nil unless the request was executed as a check or a debit that the oracle follows.
	effect *publicEffect
	// reservation is the ID of the reservation that the request has made, or "".
	reservation string
	// isCharged is true from the request's execution until its undo.
	isCharged bool
	// barredUntil is the time, on the cluster clock, until which an undo keeps the request from being executed.
	barredUntil clock.Millis
}

// unwrapCharge returns the ID and the command of an *fsm.Idempotent or an *fsm.Sequenced.
func (n *replayer) unwrapCharge(request fsm.Command) (chargeID, fsm.Command) {
	id := chargeID{recoveries: len(n.Recoveries)}
	if c, ok := request.(*fsm.Idempotent); ok {
		id.key = c.Key
		return id, c.Command
	}
	c := request.(*fsm.Sequenced)
	id.sequence, id.epoch, id.batch, id.position = c.Batch.Sequence, c.Batch.Epoch, c.Batch.Number, c.Position
	return id, c.Command
}

// applyOnce applies the command that an *fsm.Idempotent or an *fsm.Sequenced wraps, unless res repeats a stored response.
func (n *replayer) applyOnce(request fsm.Command, res fsm.Result, at Problem) {
	if res.First != nil {
		return
	}
	id, c := n.unwrapCharge(request)
	before := len(n.Public)
	n.applyCommand(c, res, at)
	if _, isCharge := c.(*fsm.Charge); !isCharge || res.Err != nil || res.Wait != nil || len(res.Decisions) == 0 {
		return
	}
	if n.now < n.charges[id].barredUntil {
		n.oracle.conserve.add(at, "%+v is executed at %d, after its undo", c, n.now)
	}
	record := chargeRecord{isCharged: true}
	if len(n.Public) > before {
		record.effect = n.Public[before]
	}
	if res.Reservation != nil {
		record.reservation = res.Reservation.ID
	}
	n.charges[id] = record
}

// applyUndo enters an undo, and checks its outcome. The oracle does not know when the cluster forgets a request, so it accepts
// fsm.UndoNotFound for any request. The verdict "invoice" finds an undo that misses its charge.
func (n *replayer) applyUndo(c *fsm.Undo, res *fsm.Result, at Problem) {
	if res.Undone == 0 || res.First != nil {
		return
	}
	id, inner := n.unwrapCharge(c.Request)
	record, isKnown := n.charges[id]
	n.charges[id] = chargeRecord{barredUntil: n.now + fsm.IdempotencyTTL}
	if res.Undone == fsm.UndoNotFound {
		return
	}
	delete(n.oracle.tickets.live, record.reservation)
	isGivenBack := res.Undone == fsm.UndoGivenBack
	switch e := record.effect; {
	case !isKnown && n.oracle.hasGap: // The charge is in a gap of the log.
		if charge := inner.(*fsm.Charge); isGivenBack && publicCommandOf(charge) != nil && charge.Reservation == nil {
			n.oracle.giveBack(&charge.Parts[0], n.now)
		}
	case !record.isCharged:
		n.oracle.conserve.add(at, "an undo has the outcome %d, but %+v was never executed, or was undone before", res.Undone, inner)
	case e != nil && !n.machine.Inherits(commandSignature(e.cmd).policy):
		part := &inner.(*fsm.Charge).Parts[0]
		// The oracle has no exact ledger after a gap, of a key that a home has used, or under a policy that was changed.
		isExact := !n.oracle.hasGap && !n.oracle.changed[part.Policy] &&
			!n.wasDelegated(history.Budget{Policy: part.Policy, Key: part.Key})
		if (isExact || isGivenBack) && n.oracle.countsNow(e, part, n.now) {
			e.undo = undoEffect{n.oracle.giveBack(part, n.now), at.Index, n.now}
		}
		if isExact && isGivenBack != (e.undo.units > 0) {
			n.oracle.conserve.add(at, "the undo of %+v has the outcome %d, and %d of its units still count",
				*part, res.Undone, e.undo.units)
		}
	}
}

// An undoEffect says how many units of a charge were given back, by which entry, and when on the cluster clock.
type undoEffect struct {
	units escrow.Credits
	index uint64
	now   clock.Millis
}

// countsNow reports whether e, a charge whose only part is part, was admitted in a fixed window that is still open. No workload
// allows applications to refund other strategies, and none has calendar periods that the oracle follows.
func (b *oracle) countsNow(e *publicEffect, part *fsm.Part, now clock.Millis) bool {
	p, d := b.policy[part.Policy], &e.result.Decisions[0]
	if !d.Allowed || d.Overflow {
		return false
	}
	if p.Kind == policy.FairShare {
		return p.Cadence.At(e.now) == p.Cadence.At(now)
	}
	w := b.open[countOf(&p, part.Key)]
	if w == nil {
		return false
	}
	// The entry that opened a window is not known if the window began in a gap of the log.
	return w.OpenedAt <= e.index || w.Loaded && w.Start <= e.now
}

// giveBack takes the cost of part off the current window, as far as resets and refunds have not, and returns the number of units.
func (b *oracle) giveBack(part *fsm.Part, now clock.Millis) escrow.Credits {
	p, units := b.policy[part.Policy], escrow.Credits(part.Cost)
	if p.Kind == policy.FairShare {
		if t := b.tenantUsage[p.Name]; t.end == p.Cadence.At(now).End {
			t.units -= units
			b.tenantUsage[p.Name] = t
		}
		return units
	}
	w := b.open[countOf(&p, part.Key)]
	if w == nil {
		return 0
	}
	units = min(units, w.spent()-w.Forgiven)
	w.Taken -= units
	return units
}
