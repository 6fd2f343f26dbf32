package escrow

import "testing"

// A region's lease has no recorded end, so its credits are written off when the longest lease would have ended.
func TestWriteOffWithoutKnownEnd(t *testing.T) {
	const endedAt = 5000
	l, hasSession := Open(Window{0, LongWindow}, 100), func(HolderID) bool { return false }
	l.Grant(1, 30)
	l.WriteOff(endedAt, hasSession, func(HolderID, Allotment) {})
	due := l.NextWriteOff(hasSession)
	l.WriteOff(due-1, hasSession, func(HolderID, Allotment) {})
	if due != endedAt+MaxLease+1 || l.Used() != 0 {
		t.Errorf("the write-off is due at %d, and %d credits are used before then", due, l.Used())
	}
	l.WriteOff(due, hasSession, func(HolderID, Allotment) {})
	if err := l.Check(); err != nil || l.Used() != 30 || l.Outstanding() != 30 || l.Holders() != 0 {
		t.Errorf("%d of %d outstanding credits are used, and %d holders are left: %v", l.Used(), l.Outstanding(), l.Holders(), err)
	}
}
