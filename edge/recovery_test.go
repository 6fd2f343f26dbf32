package edge

import (
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/fsm"
)

// restore resets the cluster to an older state, and recovers it unless generation is 0.
func (c *cluster) restore(tb testing.TB, backup []byte, generation uint64, reopen bool) {
	tb.Helper()
	var err error
	if generation == 0 {
		err = c.Rollback(backup)
	} else {
		err = c.Recover(backup, fsm.Recover{Generation: generation, To: c.Now(), Reopen: reopen})
	}
	if err != nil {
		tb.Fatalf("restore: %v", err)
	}
}

// TestRecovery checks that an edge drops its leases when the cluster is recovered, and is served
// again once the recovery hold ends. The edge ignores a node of the old generation.
func TestRecovery(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		e := b.edge()
		l := e.Limiter("p")
		backup := b.Snapshot()
		b.spendLeased(l, "k", 4)
		b.restore(t, backup, 7, false)
		if d := b.check(l, "new", 1); d.Allowed || d.Reason != ReasonRecovering || b.spendLeased(l, "new", 1) {
			t.Errorf("a new key, right after the recovery: %+v", d)
		}
		if d := b.check(l, "k", 1); d.Allowed || policyStats(e, "p").Held != 0 {
			t.Errorf("a known key: %+v, %+v", d, policyStats(e, "p"))
		}
		if s := e.Stats(); s.SessionsEnded != 1 || s.Failures != 0 {
			t.Errorf("%+v, want one session ended", s)
		}
		time.Sleep(time.Hour)
		if d := b.check(l, "k", 10); !d.Allowed {
			t.Errorf("in the next window: %+v", d)
		}
		b.restore(t, backup, 0, false)
		if b.spendLeased(l, "other", 1) || e.Stats().Failures == 0 {
			t.Errorf("the edge accepts a node of the old generation: %+v", e.Stats())
		}
	}, perWindow("p", 10, time.Hour))
}

// After a recovery that chooses service, an edge continues at once from the usage in the backup.
func TestRecoveryWithService(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		l := b.edge().Limiter("p")
		b.spendLeased(l, "known", 1)
		backup, outstanding := b.Snapshot(), int64(b.budget("p", "known").Outstanding)
		b.spendLeased(l, "k", 5)
		b.restore(t, backup, 7, true)
		if !b.spendLeased(l, "new", 1) {
			t.Error("a request is denied right after the recovery")
		}
		for key, left := range map[string]int64{"known": 700 - outstanding, "k": 700} {
			if d := b.check(l, key, left); !d.Allowed || d.Remaining != 0 {
				t.Errorf("%s: %d should be left, and cost that much: %+v", key, left, d)
			}
		}
	}, perWindow("p", 700, 24*time.Hour))
}
