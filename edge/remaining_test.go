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

// A notice can be for another key with the same hash, so a low decision from before it lowers the estimate like any other.
// If the key was really topped up, the report that the edge sends at once restores the estimate.
func TestLowDecisionFromBeforeANotice(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		e := b.edge()
		l := e.Limiter("p")
		b.earn(l, "k", 200)
		k, sentAt, before := l.keys.find("k"), e.now(), b.check(l, "k", 1)
		time.Sleep(time.Millisecond)
		e.mu.Lock()
		e.keyChangeTime("k").Store(int64(e.now()))
		e.mu.Unlock()
		time.Sleep(time.Millisecond)
		e.mu.Lock()
		e.reportNow(k) // The response to this report overtakes the decision.
		e.mu.Unlock()
		b.settle()

		late := before
		late.Remaining = before.Remaining / 2
		l.correctRemaining("k", &late, sentAt)
		if d := k.localDecision(e.now()); late.Remaining != before.Remaining/2 || d.Remaining > late.Remaining {
			t.Errorf("the late decision has %d remaining and the next one %d, want %d", late.Remaining, d.Remaining, before.Remaining/2)
		}
		b.settle()
		if d := k.localDecision(e.now()); d.Remaining != before.Remaining {
			t.Errorf("%d remaining after a round trip, want the cluster's %d", d.Remaining, before.Remaining)
		}
	}, perWindow("p", 100_000, time.Minute))
}

// The edge may know of admissions that the cluster has not counted yet, but never of free units that the cluster lacks.
func TestCorrectionNeverRaisesRemaining(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		e := b.edge()
		l := e.Limiter("p")
		b.earn(l, "k", 200)
		d := b.check(l, "k", 1)
		for _, atCluster := range []int64{d.Remaining, d.Remaining - 1, 0} {
			d.Remaining = atCluster
			l.correctRemaining("k", &d, 0)
			if d.Remaining > atCluster {
				t.Errorf("Remaining is %d, want at most the cluster's %d", d.Remaining, atCluster)
			}
		}
	}, perWindow("p", 100_000, time.Minute))
}
