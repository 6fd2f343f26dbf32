package escrow

import "testing"

// The copy counts leased credits as spent, even if its capacity is lower.
func TestCopySpent(t *testing.T) {
	before := Open(Window{0, 50}, 100)
	before.Take(7)
	before.GrantUntracked(5)
	if err := before.Load(1, Allotment{Granted: 30, Returned: 4, Used: 10}); err != nil {
		t.Fatal(err)
	}
	for capacity, left := range map[Credits]Credits{200: 162, 60: 22, 20: 0} {
		l := before.CopySpent(Window{10, 50}, capacity)
		if err := l.Check(); err != nil || l.Left() != left || l.Holders() != 0 || l.Used() != 33 || l.Untracked() != 5 {
			t.Errorf("with a capacity of %d, the copy is %+v and has %d left, want %d: %v", capacity, l, l.Left(), left, err)
		}
	}
}
