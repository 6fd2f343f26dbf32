package fsm

// countInJournal calls Machine.countPart, and adds the part's lines to the journal.
func (c *charging) countInJournal(x *part) {
	if !c.m.journal.isEnabled() {
		c.m.countPart(x)
		return
	}
	cause := JournalCause{Kind: JournalCharge, Caller: c.m.bounds.currentCaller(), DrawnBy: x.policy.Name}
	if c.isReservation() {
		cause.Kind, cause.Reservation = JournalReserve, c.m.reservations.idOf(c.m.reservations.nextNumber(), c.reservation.Nonce)
	} else if x.isIncurred {
		cause.Kind = JournalIncurred
	}
	c.m.journal.begin(cause)
	c.m.countPart(x)
	c.m.journal.flush()
}
