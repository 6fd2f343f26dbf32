package escrow

// Spent returns a new ledger for w with this capacity. It copies the credits of l that were used or
// given away. It does not copy unspent grants.
func (l *Ledger) Spent(w Window, capacity Credits) Ledger {
	s := Open(w, max(capacity, l.peak))
	taken, given := l.Unheld()
	s.out, s.used, s.given = taken+given, taken, given
	l.Each(func(h HolderID, a Allotment) { s.Learn(h, a.Used) })
	s.capacity = capacity
	return s
}

// Learn records what a holder has used that was granted elsewhere, as a total for the
// window. What exceeds the capacity is recorded as Overspent does. A lower total than the
// known one changes nothing.
func (l *Ledger) Learn(h HolderID, used Credits) {
	a := l.enter(h)
	more := min(used-a.Used, l.Left())
	if more > 0 && a.Unspent() == 0 {
		a.Granted += more
		a.Used += more
		l.out += more
		l.used += more
	}
	l.Overspent(h, used)
}
