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
		before.Give(1 + draw("given")/4)
		sum := before.Out()
		for h := HolderID(1); h <= 3; h++ {
			before.Grant(h, draw("granted"))
			a, _ := before.Of(h)
			if before.Report(h, 0, min(a.Granted, draw("used"))) != nil {
				t.Fatal("refused")
			}
			a, _ = before.Of(h)
			sum += a.Used
		}
		l := before.Spent(Window{10, 50}, 60)
		if l.Out() != sum || l.Check() != nil {
			t.Fatalf("out %d, want %d: %v", l.Out(), sum, l.Check())
		}
		used := l.Used()
		for range 6 {
			h, n := HolderID(rapid.IntRange(1, 5).Draw(t, "h")), draw("total")
			known, _ := l.Of(h)
			l.Learn(h, n)
			l.Learn(h, n/2)
			used += max(0, n-known.Used)
			if err := l.Check(); err != nil || l.Used() != used || l.Out() > 60 || l.Out() < min(60, used) {
				t.Fatalf("out %d, used %d, want %d: %v", l.Out(), l.Used(), used, err)
			}
		}
	})
}
