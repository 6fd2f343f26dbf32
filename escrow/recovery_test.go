package escrow

import (
	"testing"

	"pgregory.net/rapid"
)

// RecordUsed preserves the ledger's invariants for any order and repetition of calls. All used
// credits count, and all unused credits can be granted again.
func TestRecordUsed(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		few := rapid.Int64Range(0, 40)
		draw := func(name string) Credits { return Credits(few.Draw(t, name)) }
		before := Open(Window{0, 50}, 60)
		before.Take(1 + draw("taken")/4)
		before.GrantUntracked(1 + draw("given")/4)
		sum := before.Outstanding()
		for h := HolderID(1); h <= 3; h++ {
			before.Grant(h, draw("granted"))
			a, _ := before.AllotmentOf(h)
			if before.Report(h, 0, min(a.Granted, draw("used"))) != nil {
				t.Fatal("refused")
			}
			a, _ = before.AllotmentOf(h)
			sum += a.Used
		}
		l := before.CopySpent(Window{10, 50}, 60)
		if l.Outstanding() != sum || l.Check() != nil {
			t.Fatalf("out %d, want %d: %v", l.Outstanding(), sum, l.Check())
		}
		used := l.Used()
		for range 6 {
			h, n := HolderID(rapid.IntRange(1, 5).Draw(t, "h")), draw("total")
			known, _ := l.AllotmentOf(h)
			l.RecordUsed(h, n)
			l.RecordUsed(h, n/2)
			used += max(0, n-known.Used)
			if err := l.Check(); err != nil || l.Used() != used || l.Outstanding() > 60 || l.Outstanding() < min(60, used) {
				t.Fatalf("out %d, used %d, want %d: %v", l.Outstanding(), l.Used(), used, err)
			}
		}
	})
}
