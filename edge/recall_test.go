package edge

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
	"github.com/tkcoord/tkcoord/policy"
)

// limiters opens n edges, and returns their limiters of policy p.
func (b *bubble) limiters(n int, change ...func(*Config)) (all []*Limiter) {
	for i := range n {
		all = append(all, b.edge(append(change, withID(fmt.Sprint("edge-", i)))...).Limiter("p"))
	}
	return all
}

func withID(id string) func(*Config) { return func(c *Config) { c.EdgeID = id } }

// G8: a customer behind a load balancer gets exactly the limit, wherever the requests arrive.
func TestExactlyTheLimitIsAdmitted(t *testing.T) {
	for _, tt := range []struct {
		name         string
		limit, edges int
		batch        int64
		// run is the number of consecutive requests that go to one edge.
		run int
	}{
		{"a small limit", 100, 30, 0, 1},
		{"round robin", 2000, 3, 0, 1},
		{"demand moves", 3000, 10, 0, 300},
		{"explicit batches", 200, 5, 16, 1},
	} {
		t.Run(tt.name, func(t *testing.T) {
			inBubble(t, func(t *testing.T, b *bubble) {
				all := b.limiters(tt.edges)
				for _, l := range all {
					if tt.batch > 0 {
						b.batched(l.edge, Batch{Size: tt.batch})
					}
				}
				seen := make(map[*Limiter]int64)
				for i := range tt.limit + tt.edges {
					l := all[i/tt.run%tt.edges]
					d := b.check(l, "k", 1)
					if d.Allowed != (i < tt.limit) || !d.Allowed && d.Reason != ReasonLimit {
						t.Fatalf("request %d: %+v", i+1, d)
					}
					exact := int64(max(0, tt.limit-i-1))
					if before, ok := seen[l]; d.Remaining < exact || tt.limit <= 128 && d.Remaining != exact || ok && d.Remaining > before {
						t.Fatalf("request %d: %d remaining after %d at this edge; the truth is %d", i+1, d.Remaining, before, exact)
					}
					seen[l] = d.Remaining
					time.Sleep(time.Millisecond)
				}
			}, perWindow("p", escrow.Credits(tt.limit), time.Hour))
		})
	}
}

// A check that waits for a silent holder delays no other check, is no outage, and is answered before the
// caller's deadline.
func TestWaitForASilentHolder(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		silent := b.batched(b.edge(withID("silent")), Batch{Size: 9})
		b.prime(silent, "k")
		silent.edge.Abandon()
		e := b.edge(failOpen)
		l := e.Limiter("p")
		b.check(l, "other", 1)

		short, cancel := context.WithTimeout(t.Context(), 20*time.Millisecond)
		defer cancel()
		if d, err := l.Check(short, "k", 1); err != nil || d.Allowed || d.Reason != ReasonLeasedElsewhere {
			t.Errorf("with a short deadline: %+v, %v", d, err)
		}
		var waiting sync.WaitGroup
		start := time.Now()
		waiting.Go(func() {
			d := b.check(l, "k", 1)
			if took := time.Since(start); d.Allowed || d.Reason != ReasonLeasedElsewhere || took < 900*time.Millisecond {
				t.Errorf("%+v after %v, want a denial after the recall has timed out", d, took)
			}
		})
		time.Sleep(100 * time.Millisecond)
		if d := b.check(l, "other", 1); !d.Allowed || time.Since(start) != 100*time.Millisecond+b.rtt {
			t.Errorf("a later check: %+v after %v", d, time.Since(start))
		}
		waiting.Wait()
		if n := e.decider.nodes.(*funcNodes).streams.Load(); n != 1 {
			t.Errorf("the edge has opened %d streams, want 1", n)
		}
	}, perWindow("p", 10, time.Hour))
}

// Checks that wait for a recall keep their batches open, which must not stall a busy edge.
func TestWaitingChecksDoNotFillTheStream(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		silent := b.batched(b.edge(withID("silent")), Batch{Size: 9})
		b.prime(silent, "k")
		silent.edge.Abandon()
		e := b.edge()
		var waiting sync.WaitGroup
		for round := range 2 + maxOpenDecisions/250 {
			var others sync.WaitGroup
			start := time.Now()
			for i := range 250 {
				others.Go(func() { b.check(e.Limiter("smooth"), "k", 1) })
				if i%50 == 0 {
					waiting.Go(func() { b.check(e.Limiter("p"), "k", 1) })
				}
			}
			others.Wait()
			if took := time.Since(start); took > 100*time.Millisecond {
				t.Errorf("the checks of round %d took %v", round, took)
			}
		}
		waiting.Wait()
	}, perWindow("p", 10, time.Hour), smooth("smooth", 1e6, time.Hour))
}

// A notice that arrives before the grant still makes the edge return the granted credits.
func TestRecallOvertakesGrant(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		slow := b.connect(quietConfig(), func(ctx context.Context, req *tkcoordv1.ExchangeRequest) (*tkcoordv1.ExchangeResponse, error) {
			defer time.Sleep(100 * time.Millisecond)
			return b.exchange(ctx, req)
		})
		b.check(b.batched(slow, Batch{Size: 9}), "k", 1)
		time.Sleep(10 * time.Millisecond)
		if d := b.check(b.edge(withID("other")).Limiter("p"), "k", 9); !d.Allowed {
			t.Errorf("%+v, want the 9 credits of the other edge", d)
		}
	}, perWindow("p", 10, time.Hour))
}

// An edge whose Watch stream has lost a notice answers the recall once the stream is open again.
func TestMissedRecall(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		deaf := connect(t, quietConfig(), b.exchange)
		serveBatches(deaf, b.decide)
		b.prime(b.batched(deaf, Batch{Size: 9}), "k")
		time.AfterFunc(300*time.Millisecond, func() { hooks{}.ApplyNotices(deaf, &tkcoordv1.WatchResponse{RecallsMissed: true}) })
		if d := b.check(b.edge(withID("other")).Limiter("p"), "k", 9); !d.Allowed {
			t.Errorf("%+v, want the 9 credits of the other edge", d)
		}
	}, perWindow("p", 10, time.Hour))
}

// Credits that a stack has set aside when they are recalled are returned once the stack has put them back.
func TestRecallOfCreditsSetAside(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		l := b.batched(b.edge(), Batch{Size: 9})
		b.prime(l, "k")
		s := stack{{Part: Part{Limiter: l, Key: "k", Cost: 5}, key: l.keys.find("k")}}
		if !s.setAsideCredits(l.edge.now()) {
			t.Fatal("the key has no credits")
		}
		time.AfterFunc(100*time.Millisecond, s.putBack)
		if d := b.check(b.edge(withID("other")).Limiter("p"), "k", 9); !d.Allowed {
			t.Errorf("%+v, want the 9 credits of the other edge", d)
		}
	}, perWindow("p", 10, time.Hour))
}

// Rule 2: a key holds no more than it has admitted in this window and the previous one.
func TestLeasesAreEarned(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		e, job := b.edge(), b.edge(withID("job"), func(c *Config) { c.NoLeases = true })
		l := e.Limiter("p")
		for i := range int64(300) {
			b.check(l, "k", 1)
			b.check(job.Limiter("p"), "k", 1)
			time.Sleep(3 * b.rtt)
			if held := policyStats(e, "p").Held; held > i+1 || i < minEarnedRequests-1 && held > 0 || i == 299 && held == 0 {
				t.Fatalf("%d credits are held after %d requests", held, i+1)
			}
			if b.check(l, "k", 999_999).Allowed { // Refused requests earn nothing.
				t.Fatal("more than the limit was admitted")
			}
		}
		time.Sleep(2 * time.Minute)
		b.check(l, "k", 1)
		time.Sleep(3 * b.rtt)
		if s := b.budget("p", "k"); s.Outstanding != 1 || job.Stats().LeaseRequests != 0 {
			t.Errorf("%+v after an unused window, and %d lease requests with NoLeases", s, job.Stats().LeaseRequests)
		}
	}, perWindow("p", 100_000, time.Minute))
}

// No lease is requested that the cluster would not grant.
func TestNoFutileLeaseRequests(t *testing.T) {
	unleased := perWindow("never", 10_000, time.Hour)
	unleased.Leasing.Never = true
	inBubble(t, func(t *testing.T, b *bubble) {
		e := b.edge()
		for range 100 {
			b.check(e.Limiter("small"), "k", 1)
			b.check(e.Limiter("large"), "k", 1000)
			b.check(e.Limiter("smooth"), "k", 1)
			b.check(e.Limiter("never"), "k", 1)
		}
		if s := e.Stats(); s.LeaseRequests != 0 || s.Keys != 0 {
			t.Errorf("%d lease requests and %d keys, want none", s.LeaseRequests, s.Keys)
		}
	}, perWindow("small", 128, time.Hour), perWindow("large", 128_000, time.Hour), smooth("smooth", 10_000, time.Hour), unleased)
}

// A busy key is decided locally at least 98% of the time, from the first request on and across windows.
func TestBusyKeyStaysLocal(t *testing.T) {
	const edges, limit, windows, window = 50, 100_000, 2, 5 * time.Second
	inBubble(t, func(t *testing.T, b *bubble) {
		var callers sync.WaitGroup
		var local, total atomic.Int64
		end := time.Now().Add(windows * window)
		for i, l := range b.limiters(edges) {
			random := testenv.Rand(uint64(i))
			meanPause := float64(4*window*edges) / (0.8 * limit) // between two bursts of 4 requests
			callers.Go(func() {
				for at := time.Now(); at.Before(end); at = at.Add(time.Duration(random.ExpFloat64() * meanPause)) {
					time.Sleep(time.Until(at))
					for range 4 {
						d := b.check(l, "k", 1)
						if !d.Allowed {
							t.Errorf("%+v within the limit", d)
							return
						}
						total.Add(1)
						if d.Source == FromCredits {
							local.Add(1)
						}
					}
				}
			})
		}
		callers.Wait()
		synctest.Wait()
		t.Logf("%d of %d requests were local, with %d messages", local.Load(), total.Load(), b.count("k"))
		if local.Load()*100 < total.Load()*98 {
			t.Errorf("%d of %d requests were decided locally, want 98%%", local.Load(), total.Load())
		}
	}, perWindow("p", limit, window))
}

// G6: a busy key has enough credits to outlast an election, and a key without a lease waits for its end.
func TestElectionDeniesNothing(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		l := b.edge().Limiter("p")
		for i := range 4000 {
			if i >= 2000 && i%500 == 0 {
				b.LoseLeader(1300 * time.Millisecond)
			}
			if d := b.check(l, "busy", 1); !d.Allowed || i >= 2000 && d.Source != FromCredits {
				t.Fatalf("request %d: %+v", i, d)
			}
			time.Sleep(10 * time.Millisecond)
		}
		b.LoseLeader(2500 * time.Millisecond)
		if d := b.check(l, "new", 1); !d.Allowed {
			t.Errorf("a key without a lease: %+v", d)
		}
	}, perWindow("p", 1_000_000, time.Hour))
}

// The notice of a lower limit can overtake the response to a lease request that the cluster has granted under the old limit.
func TestPolicyNoticeOvertakesAGrant(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		b.rtt = 100 * time.Millisecond // Notices are not delayed.
		l := b.edge().Limiter("p")
		b.settle()
		if err := l.SetBatch(Batch{Size: 500}); err != nil {
			t.Fatal(err)
		}
		b.check(l, "k", 1)
		for b.budget("p", "k").Outstanding < 500 {
			time.Sleep(time.Millisecond)
		}
		b.apply(t, fsm.Policies{Put: []policy.Policy{perWindow("p", 1, time.Minute)}})
		b.settle()
		if d := b.check(l, "k", 1); d.Allowed {
			t.Errorf("five round trips after the limit was lowered: %+v", d)
		}
	}, perWindow("p", 1000, time.Minute))
}

// The edge reports only the leases of the policy that has changed.
func TestPolicyChangeLeavesOtherLeasesAlone(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		e := b.edge()
		b.earn(e.Limiter("p"), "k", 200)
		b.earn(e.Limiter("other"), "k", 200)
		before := e.Stats().LeaseRequests
		b.apply(t, fsm.Policies{Put: []policy.Policy{perWindow("p", 200_000, time.Minute)}})
		b.settle()
		if n := e.Stats().LeaseRequests - before; n != 1 {
			t.Errorf("the change has caused %d lease requests, want 1", n)
		}
	}, perWindow("p", 100_000, time.Minute), perWindow("other", 100_000, time.Minute))
}
