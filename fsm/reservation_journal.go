package fsm

import "github.com/tkcoord/tkcoord/clock"

// settleInJournal calls settleHolds for r, which has the given number, and adds their lines to the journal.
func (e *reservationEngine) settleInJournal(kind JournalKind, number uint64, r *reservation, costs []int64, at clock.Millis) {
	j := &e.m.journal
	if !j.isEnabled() {
		e.settleHolds(r, costs, at)
		return
	}
	cause := JournalCause{Kind: kind, Caller: e.m.bounds.currentCaller(), Reservation: e.idOf(number, r.nonce)}
	if kind == JournalExpire {
		cause.Caller = r.caller
	}
	j.begin(cause)
	e.settleHolds(r, costs, at)
	j.flush()
}

// beginHoldInJournal is called before a hold is settled. p is its policy, or nil. The hold gets a line even if its estimate was right,
// and so does a balance that has paid for its window. A reader therefore sees how each reservation has ended.
func (e *reservationEngine) beginHoldInJournal(p *policyState, h *hold) {
	j := &e.m.journal
	if !j.isEnabled() || j.cause.Reservation == "" || !p.isLive() {
		return
	}
	cause, key := j.cause, []byte(h.count.key)
	cause.DrawnBy = p.Name
	j.begin(cause)
	j.watchWindow(p, key, h.count.window)
	d := e.m.ledgers.drawsOf(p, key, e.m.now)
	if x := e.endedPeriodOf(p, h); x != nil {
		d = x.draws()
	}
	if payer := e.m.ledgers.payerOf(&d, key); payer != nil {
		j.watchWindow(payer, key, e.m.ledgers.windowOf(payer, key, e.m.now))
	}
}
