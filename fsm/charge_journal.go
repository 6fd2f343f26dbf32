package fsm

// countInJournal calls Machine.countPart, and adds the part's lines to the journal.
func (c *charging) countInJournal(x *part) {
	j := &c.m.journal
	j.flush(JournalReport, "") // The line must name the part's policy, and not another one that shares its count.
	c.m.countPart(x)
	switch {
	case !j.hasWatched():
	case c.isReservation():
		id := c.m.reservations.idOf(c.m.reservations.nextNumber(), c.reservation.Nonce)
		j.addLines(JournalCause{Kind: JournalReserve, Caller: c.m.bounds.currentCaller(), Reservation: id})
	case x.isIncurred:
		j.flush(JournalIncurred, "")
	default:
		j.flush(JournalCharge, "")
	}
}
