package escrow

// CopySpent returns a new ledger for w with the given capacity, and without holders. All credits
// that l has outstanding count as spent in it, because the holders of l may have spent them.
func (l *Ledger) CopySpent(w Window, capacity Credits) Ledger {
	s := Open(w, max(capacity, l.peak))
	s.outstanding = min(max(l.outstanding, l.used+l.untracked), s.peak)
	s.used, s.untracked, s.capacity = s.outstanding-l.untracked, l.untracked, capacity
	return s
}
