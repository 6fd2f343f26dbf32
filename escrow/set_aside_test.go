package escrow

import (
	"runtime"
	"sync/atomic"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
)

func TestSetAside(t *testing.T) {
	l := NewLease(Holding{Allotment: Allotment{Granted: 10, Used: 1}}, 100)
	setAside := func(at Nanos, n Credits) bool { _, ok := l.SetAside(at, n); return ok }
	want := func(when string, used, left Credits) {
		t.Helper()
		if h := l.Holding(); h.Used != used || l.Left() != left {
			t.Fatalf("%s: %d used and %d left, want %d and %d", when, h.Used, l.Left(), used, left)
		}
	}
	if !setAside(0, 2) || !setAside(0, 3) || setAside(0, 5) || setAside(100, 1) || l.Spend(0, 5) {
		t.Fatal("want holds of what is left, before the deadline")
	}
	want("set aside", 1, 4)
	l.Commit(2)
	want("committed", 3, 4)
	if n := l.Stop(); n != 4 {
		t.Errorf("Stop returned %d, want the 4 that are not set aside", n)
	}
	l.PutBack(3)
	want("put back", 3, 3)
	if l.Spend(0, 1) {
		t.Error("what was put back is spent after Stop")
	}
}

// The owner never forgets a report, so none may include credits that are put back later.
func TestHoldsAreNotReported(t *testing.T) {
	l := NewLease(Holding{Allotment: Allotment{Granted: 1 << 40}}, 1)
	var spent, running atomic.Int64
	for range 3 {
		running.Add(1)
		go func() {
			defer running.Add(-1)
			for range 100_000 {
				l.SetAside(0, 1<<30)
				l.SetAside(0, 1)
				l.PutBack(1 << 30)
				spent.Add(1)
				l.Commit(1)
			}
		}()
	}
	for before := Credits(0); running.Load() > 0; runtime.Gosched() {
		for range 1000 {
			used := l.Holding().Used
			if most := Credits(spent.Load()); used < before || used > most {
				t.Fatalf("%d used, want %d to %d", used, before, most)
			}
			before = used
		}
	}
	if used := l.Holding().Used; used != 300_000 {
		t.Errorf("%d used at the end, want 300000", used)
	}
}

// Requests read Used while the exchange loop adds and returns credits. Those credits must never count as used.
func TestUsedDuringGrantsAndReturns(t *testing.T) {
	l := NewLease(Holding{Allotment: Allotment{Granted: 1, Used: 1}}, 1)
	var done atomic.Bool
	go func() {
		defer done.Store(true)
		for i := range Credits(300_000) {
			l.Apply(LeaseResponse{Granted: 1 + 10*(i+1)}, 0, clock.Rates{})
			l.Return(10)
		}
	}()
	for !done.Load() {
		if used := l.Used(); used != 1 {
			t.Fatalf("%d used, want 1", used)
		}
	}
}
