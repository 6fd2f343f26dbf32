package escrow

// Spent returns a ledger for w, with the capacity, that has what l knows to be used or given
// away, and nothing that holders might still spend.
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
