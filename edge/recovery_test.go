package edge

import (
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
)

// restore resets the cluster to an older state, and recovers it unless generation is 0.
func (c *cluster) restore(tb testing.TB, backup []byte, generation uint64, learn bool) {
	tb.Helper()
	var err error
	if generation == 0 {
		err = c.Rollback(backup)
	} else {
		err = c.Recover(backup, fsm.Recover{Generation: generation, To: c.Now(), Learn: learn})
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

// TestRecoveryLearns checks that an edge reports the usage of every key to a recovered cluster that
// asks for it, and that the cluster grants the remainder after the maximum lease TTL.
func TestRecoveryLearns(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		e := b.edge()
		l := e.Limiter("p")
		b.spendLeased(l, "known", 1)
		backup := b.Snapshot()
		b.spendLeased(l, "known", 3)
		b.spendLeased(l, "k", 5)
		b.restore(t, backup, 7, true)
		if b.spendLeased(l, "new", 1) {
			t.Error("a request is admitted right after the recovery")
		}
		time.Sleep(11 * time.Minute)
		for key, used := range map[string]int64{"known": 4, "k": 5} {
			if s := b.budget("p", key); int64(s.Used) != used || int64(s.Outstanding) != used {
				t.Errorf("%s: %+v, want %d used", key, s, used)
			}
			if d := b.check(l, key, 7-used+1); d.Allowed {
				t.Errorf("%s: more than the limit: %+v", key, d)
			}
			if d := b.check(l, key, 7-used); !d.Allowed {
				t.Errorf("%s: the rest is denied: %+v", key, d)
			}
		}
	}, perWindow("p", 7, 24*time.Hour))
}

// TestFinalReportInParts checks that the final totals of many keys are split over several
// exchanges.
func TestFinalReportInParts(t *testing.T) {
	f := finalReport{requests: make([]*tkcoordv1.LeaseRequest, maxLeaseRequests+1)}
	if req := f.next("e"); len(req.LeaseRequests) != maxLeaseRequests || req.Seq != 1 {
		t.Errorf("the first has %d lease requests", len(req.LeaseRequests))
	}
	f.requests = f.requests[f.sent:]
	if req := f.next("e"); len(req.LeaseRequests) != 1 || req.Seq != 2 {
		t.Errorf("the second has %d lease requests", len(req.LeaseRequests))
	}
	f.requests = f.requests[f.sent:]
	if f.next("e") != nil {
		t.Error("there is a third")
	}
}
