package fsm

import "github.com/tkcoord/tkcoord/clock"

// settleInJournal calls settleHolds for all holds of r, which has the given number, and adds their lines to the journal. A hold gets a
// line even if its estimate was right, so that a reader sees how each reservation has ended.
func (e *reservationEngine) settleInJournal(kind JournalKind, number uint64, r *reservation, costs []int64, at clock.Millis) {
	j := &e.m.journal
	if j.isEnabled() {
		j.flush(JournalReport, "")
		for i := range r.holds {
			h := &r.holds[i]
			j.watchWindow(e.m.lookUpPolicy([]byte(h.policy)), []byte(h.count.key), h.count.window)
		}
	}
	e.settleHolds(r, r.holds, costs, at)
	if !j.hasWatched() {
		return
	}
	cause := JournalCause{Kind: kind, Caller: e.m.bounds.currentCaller(), Reservation: e.idOf(number, r.nonce)}
	if kind == JournalExpire || r.tentative != nil {
		cause.Caller = r.caller
	}
	j.addLines(cause)
}
