package edge

import (
	"hash/maphash"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

func TestMergeReading(t *testing.T) {
	first := reading{end: 1000, ceiling: 500, sentAt: 100, receivedAt: 200}
	for _, tt := range []struct {
		name    string
		next    reading
		age     clock.Nanos
		noticed bool
		want    escrow.Credits
	}{
		{"a lower one", reading{end: 1000, ceiling: 400, sentAt: 50}, unknownAge, false, 400},
		{"a higher one that overlaps", reading{end: 1000, ceiling: 600, sentAt: 150}, 0, false, 500},
		{"a higher one that is newer", reading{end: 1000, ceiling: 600, sentAt: 250}, 0, false, 600},
		{"a region's old number", reading{end: 1000, ceiling: 600, sentAt: 250}, 80, false, 500},
		{"a region's new number", reading{end: 1000, ceiling: 600, sentAt: 300}, 80, false, 600},
		{"a higher one after a notice", reading{end: 1000, ceiling: 600, sentAt: 250}, unknownAge, true, 600},
		{"a lower one after a notice", reading{end: 1000, ceiling: 400, sentAt: 150}, 0, true, 400},
		{"the next window", reading{end: 2000, ceiling: 900, sentAt: 150}, unknownAge, false, 900},
		{"a late response for the previous window", reading{end: 500, ceiling: 3, sentAt: 150}, 0, false, 500},
		{"a window that ends earlier after a policy change", reading{end: 500, ceiling: 3, sentAt: 250}, unknownAge, false, 3},
		{"a strategy that refills", reading{ceiling: 600, sentAt: 150}, unknownAge, false, 600},
	} {
		k := &Key{limiter: &Limiter{edge: &Edge{seed: maphash.MakeSeed()}}, coldState: new(coldState)}
		if tt.noticed {
			k.limiter.allChangedAt.Store(220)
		}
		k.mergeReading(first, 0)
		k.mergeReading(tt.next, tt.age)
		if k.basis.ceiling != tt.want {
			t.Errorf("%s: the ceiling is %d, want %d", tt.name, k.basis.ceiling, tt.want)
		}
	}
}

func TestLateResponseDoesNotUndoATopUp(t *testing.T) {
	k := &Key{limiter: &Limiter{edge: &Edge{seed: maphash.MakeSeed()}}, coldState: new(coldState)}
	k.limiter.allChangedAt.Store(200)
	k.mergeReading(reading{end: 1000, ceiling: 5000, sentAt: 210, receivedAt: 220}, 0)
	k.mergeReading(reading{end: 1000, ceiling: 0, sentAt: 190, receivedAt: 230}, 0)
	if k.basis.ceiling != 5000 {
		t.Errorf("the ceiling is %d, want 5000", k.basis.ceiling)
	}
}

// A notice makes the edge ignore a low reading, but the decision still keeps the cluster's number.
func TestCorrectionNeverRaisesRemaining(t *testing.T) {
	e := &Edge{seed: maphash.MakeSeed()}
	e.cfg.Monotonic = func() clock.Nanos { return 230 }
	l := &Limiter{edge: e, keys: newTable(e.seed)}
	k := &Key{name: "k", edge: e, limiter: l, coldState: new(coldState)}
	l.keys.add(k)
	l.allChangedAt.Store(200)
	lease := escrow.NewLease(escrow.Holding{}, 0)
	k.lease.Store(lease)
	k.status.Store(&keyStatus{end: 1000})
	k.applyLeaseReading(lease, reading{end: 1000, ceiling: 98, sentAt: 210, receivedAt: 220}, 0)
	d := Decision{Allowed: true, Remaining: 87, RemainingIsEstimate: true, ResetAt: time.UnixMilli(1000)}
	l.correctRemaining("k", &d, 190)
	if d.Remaining != 87 {
		t.Errorf("Remaining is %d, want the cluster's 87", d.Remaining)
	}
}
