package escrow

// CopySpent returns a new ledger for w with the given capacity. It carries over the credits of l
// that were used or granted untracked, and drops the holders' unspent grants.
func (l *Ledger) CopySpent(w Window, capacity Credits) Ledger {
	s := Open(w, max(capacity, l.peak))
	taken, untracked := l.WithoutHolder()
	s.outstanding, s.used, s.untracked = taken+untracked, taken, untracked
	l.Each(func(h HolderID, a Allotment) { s.RecordUsed(h, a.Used) })
	s.capacity = capacity
	return s
}

// RecordUsed records that h has used credits whose grant this ledger has no record of. used is a
// total for the window. The increase is granted to h and counted as used. If h has unspent credits,
// and for the part that exceeds Left, nothing is granted: the usage is recorded as by
// RecordOverspend. A total below the known one changes nothing.
func (l *Ledger) RecordUsed(h HolderID, used Credits) {
	a := l.findOrAdd(h)
	more := min(used-a.Used, l.Left())
	if more > 0 && a.Unspent() == 0 {
		a.Granted += more
		a.Used += more
		l.outstanding += more
		l.used += more
	}
	l.RecordOverspend(h, used)
}
