package quota

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/fsm"
)

func between[N int | int64](t *testing.T, what string, got, least, most N) {
	t.Helper()
	if got < least || got > most {
		t.Errorf("%s: %d, want %d to %d", what, got, least, most)
	}
}

func TestBudgetOfABucket(t *testing.T) {
	for want, id := range map[budgetID]*envoyv1.BucketId{
		{"p", "ann"}:       idOf("policy", "p", "key", "ann", "route", "a"),
		{"p", "a=1,b=2"}:   idOf("b", "2", "policy", "p", "a", "1"),
		{"p", "a=1%2Cb=2"}: idOf("policy", "p", "a", "1,b=2"),
		{"p", "%"}:         idOf("policy", "p"),
		{"", "%FF"}:        idOf("key", "\xff"),
	} {
		if got := budgetOf(id); got != want {
			t.Errorf("budgetOf(%v) = %v, want %v", id, got, want)
		}
	}
}

func TestScarceCreditsGoByDemand(t *testing.T) {
	inWorld(t, 2000, 10*time.Second, func(t *testing.T, w *world) {
		w.envoy(180)
		small := w.envoy(60)
		w.run(1000 * time.Second)
		between(t, "admitted by the Envoy with a quarter of the demand", small.admitted, 45_000, 55_000)
	})
}

// Requests that an Envoy allows without an assignment are charged to the budget, and the Envoy is
// assigned a denial when the budget is exhausted.
func TestRequestsWithoutTokens(t *testing.T) {
	inWorld(t, 100, time.Hour, func(t *testing.T, w *world) {
		open := func(e *fakeEnvoy) { e.open, e.node = true, 0 }
		first := w.envoy(10, open)
		w.run(5 * time.Minute)
		between(t, "admitted", first.admitted, 100, 100)
		between(t, "uncounted", w.nodes[0].Counts.Uncounted.Load(), 0, 0)
		w.envoy(10, open)
		between(t, "admitted after the first request of another Envoy", w.run(time.Minute), 0, 0)
		between(t, "uncounted", w.nodes[0].Counts.Uncounted.Load(), 1, 1)
		between(t, "late", w.nodes[0].Counts.Late.Load(), 0, 0)
		w.cluster.LoseLeader(time.Minute)
		between(t, "admitted without a cluster", w.run(time.Minute), 900, 1300)
		between(t, "late", w.nodes[0].Counts.Late.Load(), 400, 700)
	})
}

func TestDebtOutlastsAnElection(t *testing.T) {
	inWorld(t, 1000, time.Hour, func(t *testing.T, w *world) {
		w.cluster.LoseLeader(12 * time.Second)
		e := w.envoy(10, func(e *fakeEnvoy) { e.open = true })
		w.run(10 * time.Minute)
		between(t, "admitted", e.admitted, 1000, 1000)
	})
}

func TestPoliciesChange(t *testing.T) {
	inWorld(t, 100_000, time.Minute, func(t *testing.T, w *world) {
		w.envoy(100)
		w.run(12 * time.Second)
		w.change(fileOf(500, time.Minute))
		between(t, "under a limit below what is used", w.run(3*time.Second), 0, 3)
		w.change(fileOf(100_000, time.Minute))
		between(t, "under the higher one again", w.run(3*time.Second), 240, 360)
		w.change("policies: {}", "p")
		between(t, "without the policy", w.run(50*time.Second), 0, 3)
		w.change(fileOf(100_000, time.Minute))
		between(t, "with it again", w.run(3*time.Second), 240, 360)
	})
}

// Other holders lease a calendar quota only from about 50 requests a second. An Envoy cannot do without credits, and is exempt.
func TestSlowBucketUnderACalendarQuota(t *testing.T) {
	inWorld(t, 100_000, 24*time.Hour, func(t *testing.T, w *world) {
		w.change("policies:\n  p: { limit: 100000, period: day }\n")
		w.envoy(5)
		w.run(12 * time.Second)
		between(t, "at 5 requests a second", w.run(2*time.Minute), 500, 700)
	})
}

func TestKeyChanges(t *testing.T) {
	inWorld(t, 100_000, time.Minute, func(t *testing.T, w *world) {
		key := budgetOf(w.envoy(100).id).key
		setRecord := func(r fsm.KeyRecord) {
			change := fsm.KeyChange{Key: key, Fields: fsm.AllKeyFields | fsm.FieldUnblock, Record: r}
			if err := w.cluster.Commit(&fsm.SetKeys{Policy: "p", Changes: []fsm.KeyChange{change}}); err != nil {
				t.Fatal(err)
			}
			for _, n := range w.nodes {
				n.NoteKeyChange("p", key)
			}
		}
		w.run(12 * time.Second)
		setRecord(fsm.KeyRecord{BlockedUntil: fsm.Forever})
		between(t, "while the key is blocked", w.run(3*time.Second), 0, 3)
		setRecord(fsm.KeyRecord{})
		between(t, "after the block", w.run(3*time.Second), 240, 360)
	})
}

func TestUnassignablePolicies(t *testing.T) {
	inWorld(t, 100, time.Second, func(t *testing.T, w *world) {
		w.change("policies:\n  smooth: { strategy: gcra, limit: 9, period: 1m }\n  forbidden: { strategy: fixedWindow, limit: 9, " +
			"period: 1m }")
		entries := w.cluster.Index()
		for _, name := range []string{"p", "smooth", "forbidden", "unknown", ""} {
			w.envoy(10, func(e *fakeEnvoy) { e.id, e.node = idOf("policy", name), 0 })
		}
		w.run(6 * time.Second)
		between(t, "entries", int(w.cluster.Index()-entries), 0, 0)
		between(t, "messages, of which one abandons the forbidden bucket", w.messages, 1, 1)
		between(t, "unassigned", w.nodes[0].Counts.Unassigned.Load(), 10, 10)
	})
}

// The Envoy allows the requests of a bucket without an assignment, which is its default.
func TestPoliciesWithExactCountsAreDenied(t *testing.T) {
	const file = "policies: {p: {limit: 100000, period: 1h, journal: true}, credits: {limit: 0, period: never}}"
	inWorld(t, 100_000, time.Hour, func(t *testing.T, w *world) {
		w.envoy(10, func(e *fakeEnvoy) { e.open, e.node = true, 0 })
		between(t, "before the change", w.run(6*time.Second), 30, 90)
		w.change(file)
		settled := w.nodes[0].Counts.Settled.Load()
		w.run(time.Second)
		between(t, "after the change", w.run(40*time.Second), 0, 0)
		between(t, "returned tokens", w.nodes[0].Counts.Settled.Load()-settled, 1, 100_000)
		w.envoy(10, func(e *fakeEnvoy) { e.open, e.id = true, idOf("policy", "credits") })
		w.run(time.Second)
		between(t, "with a new bucket", w.run(time.Minute), 0, 0)
		err := checkAssignable(w.policies()["p"])
		if err == nil || !strings.Contains(err.Error(), "denied, because the policy has journal") {
			t.Errorf("the log would say %v", err)
		}
	})
}

// An idle bucket has enough tokens for a burst and wastes little of a daily quota. It is eventually
// abandoned, and works again when requests resume.
func TestIdleBucket(t *testing.T) {
	inWorld(t, 1000, 24*time.Hour, func(t *testing.T, w *world) {
		e, counts := w.envoy(1), &w.nodes[0].Counts
		w.do(func() { e.setRate(0) })
		w.run(8 * time.Minute)
		between(t, "tokens", int(e.tokens), 5, 40)
		between(t, "messages", w.messages, 16, 40)
		w.run(3 * time.Minute)
		if e.exists || counts.Buckets.Load() != 0 || len(w.nodes[0].budgets) != 0 {
			t.Error("the bucket was not abandoned")
		}
		w.do(func() { e.setRate(5) })
		between(t, "admitted", w.run(10*time.Minute), 995, 1000)
	})
}

func TestDrainLastsUntilTheNextReport(t *testing.T) {
	for at := 20 * time.Second; at < 40*time.Second; at += 1700 * time.Millisecond {
		inWorld(t, 400_000, time.Hour, func(t *testing.T, w *world) {
			e := w.envoy(100)
			w.run(at)
			x := w.windows[0]
			denied := x.offered - x.admitted
			w.do(func() { e.node = 1 })
			w.nodes[0].Drain()
			w.run(15 * time.Second)
			between(t, "denied", x.offered-x.admitted-denied, 0, 0)
			between(t, "streams", w.nodes[0].Counts.Streams.Load(), 0, 0)
		})
	}
}

// Tokens are not settled in short windows, so the old and the new node together must not assign
// many more tokens than are needed.
func TestDrainInAShortWindow(t *testing.T) {
	for phase := 300 * time.Millisecond; phase < reportInterval; phase += 500 * time.Millisecond {
		inWorld(t, 2000, 10*time.Second, func(t *testing.T, w *world) {
			w.run(phase)
			e := w.envoy(100)
			w.run(31*time.Second - phase)
			w.do(func() { e.node = 1 })
			w.nodes[0].Drain()
			w.run(10 * time.Second)
			between(t, fmt.Sprint("denied with reports at ", phase), w.windows[3].offered-w.windows[3].admitted, 0, 50)
		})
	}
}

// When an Envoy moves to another node, that node does not take away the window's last tokens, which
// the previous node assigned.
func TestTokensOutliveTheirStream(t *testing.T) {
	inWorld(t, 2000, 10*time.Second, func(t *testing.T, w *world) {
		w.run(2 * time.Second)
		e := w.envoy(450)
		w.run(19 * time.Second)
		w.do(func() { e.link.cut(); e.node = 1 })
		w.run(20 * time.Second)
		between(t, "admitted in that window", w.windows[2].admitted, 1980, 2000)
		between(t, "admitted in the next one", w.windows[3].admitted, 1980, 2000)
	})
}

// A slow cluster costs only its round-trip time at the end of a window, not the window's whole last
// second.
func TestSlowCluster(t *testing.T) {
	inWorld(t, 2000, 10*time.Second, func(t *testing.T, w *world) {
		w.cluster.SetLatency(75 * time.Millisecond)
		w.envoy(100)
		w.run(2 * time.Minute)
		between(t, "per cent used", int(w.used(2)), 96, 100)
	})
}

// Usage reports that were delayed and arrive in a burst do not prove that Envoy applied an
// assignment that was sent just before.
func TestBurstOfReportsProvesNothing(t *testing.T) {
	a := account{live: []assignment{{tokens: 10, firstReportAt: never}}}
	a.recordAssignment(nil, 0, 20*time.Second)
	for _, at := range []instant{15_000, 20_001, 20_002, 20_003} {
		a.applyReport(0, at*time.Millisecond)
	}
	between(t, "alive", len(a.live), 2, 2)
	a.applyReport(0, 25*time.Second)
	between(t, "alive", len(a.live), 1, 1)
}

// A crowd is an Envoy that reports many buckets once.
type crowd struct {
	link
	tokens map[string]uint32
}

func (c *crowd) Send(m *envoyv1.QuotaResponse) error {
	for _, a := range m.BucketAction {
		if a.AbandonAction != nil {
			continue
		}
		c.tokens[string(a.BucketId.Bucket["key"])] += a.QuotaAssignmentAction.RateLimitStrategy.TokenBucket.GetMaxTokens()
	}
	return nil
}

func TestManyBuckets(t *testing.T) {
	n := 5000
	if *long {
		n = 100_000
	}
	inWorld(t, 80, time.Minute, func(t *testing.T, w *world) {
		ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
		defer cancel()
		c, m := &crowd{link{ctx: ctx, reports: make(chan *envoyv1.UsageReports, 1)}, map[string]uint32{}}, new(envoyv1.UsageReports)
		m.BucketQuotaUsages = []*envoyv1.Usage{{}, {BucketId: idOf("policy", "p", "key", string(make([]byte, 1<<16)))}}
		for i := range n + 10 {
			m.BucketQuotaUsages = append(m.BucketQuotaUsages, &envoyv1.Usage{
				BucketId: idOf("policy", "p", "key", fmt.Sprint(i)), NumRequestsDenied: 1,
			})
		}
		c.reports <- m
		s := w.nodes[0]
		s.bucketPool = s.cfg.Bounds.NewPool("few_buckets", n*5/4)
		_ = s.Serve(ctx, c, "", func(string) bool { return true })
		between(t, "buckets with an assignment", len(c.tokens), n, n)
		between(t, "tokens of the last one", int(c.tokens[fmt.Sprint(n-1)]), 10, 10)
		between(t, "unassigned", s.Counts.Unassigned.Load(), 12, 12)
		between(t, "entries", int(w.cluster.Index()), 1, 5+n/maxBucketsPerMessage)
		between(t, "buckets at the end", s.Counts.Buckets.Load(), 0, 0)
	})
}

// Usage reports are read as they arrive, even while the stream waits for the cluster, because
// settlement depends on their arrival times.
func TestReportsNeverWait(t *testing.T) {
	inWorld(t, 80, time.Minute, func(t *testing.T, w *world) {
		w.cluster.SetLatency(100 * time.Millisecond)
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
		defer cancel()
		c := &crowd{link{ctx: ctx, reports: make(chan *envoyv1.UsageReports, 300)}, map[string]uint32{}}
		go func() {
			for i := range cap(c.reports) {
				c.reports <- &envoyv1.UsageReports{
					BucketQuotaUsages: []*envoyv1.Usage{{BucketId: idOf("policy", "p", "key", fmt.Sprint(i))}},
				}
				time.Sleep(10 * time.Millisecond)
				between(t, "unread", len(c.reports), 0, 0)
			}
		}()
		_ = w.nodes[0].Serve(ctx, c, "", func(string) bool { return true })
		between(t, "buckets with an assignment", len(c.tokens), 300, 300)
	})
}

// Assignments are planned for the limit of their key, not for that of its policy.
func TestKeysWithTheirOwnLimit(t *testing.T) {
	for size, want := range map[string]int{"{limit: 5000}": 5000, "{unlimited: true}": 11_000} {
		inWorld(t, 20, time.Minute, func(t *testing.T, w *world) {
			w.limit = 100_000
			w.change("version: 2\npolicies: {p: {strategy: fixedWindow, limit: 20, period: 1m, patterns: {'*': " + size + "}}}")
			w.envoy(100)
			w.envoy(100)
			w.run(time.Minute)
			between(t, size, w.run(55*time.Second), want*88/100, want*104/100)
			between(t, size+", assigned tokens", w.windows[1].assigned, 1, 4*want)
		})
	}
}
