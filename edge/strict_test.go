package edge

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// smooth returns a strict policy, which cannot be leased, with the given limit per period.
func smooth(name string, limit float64, period time.Duration) policy.Policy {
	return policy.Policy{
		Name: name, Strategy: strategy.GCRA, Leasing: policy.Leasing{Never: true},
		Rate: strategy.Params{Name: strategy.GCRA, Limit: limit, Period: float64(period.Milliseconds()), Burst: limit},
	}
}

// TestEveryPolicyIsServed checks that the usual calls decide exactly under a strict policy, and
// that a denial is cached for as long as it is valid.
func TestEveryPolicyIsServed(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		e := b.edge()
		l := e.Limiter("p")
		if !l.Allow(t.Context(), "k", 3) {
			t.Error("the first request of a key is denied")
		}
		if d := b.check(l, "k", 6); !d.Allowed || d.Limit != 10 || d.Remaining != 1 || d.Source != FromExchange || d.ResetAfter <= 0 {
			t.Errorf("with 7 left, 6 were wanted: %+v", d)
		}
		if d := b.check(l, "k", 2); d.Allowed || d.RetryAfter < 900*time.Millisecond || d.RetryAfter > time.Second {
			t.Errorf("with 1 left, 2 were wanted: %+v, want a second to wait", d)
		}
		requests := b.count("k")
		for range 5 {
			if d := b.check(l, "k", 2); d.Allowed || d.Source != FromRefusal || d.RetryAfter <= 0 || l.Allow(t.Context(), "k", 2) {
				t.Errorf("the same again: %+v", d)
			}
		}
		if n := b.count("k") - requests; n != 0 {
			t.Errorf("%d requests to the cluster about what was denied, want none", n)
		}
		if !l.Allow(t.Context(), "k", 1) {
			t.Error("1 is left, and denied since 2 were too many")
		}
		time.Sleep(2 * time.Second)
		if !l.Allow(t.Context(), "k", 2) {
			t.Error("denied after the time to wait")
		}
		if ok, _ := l.TryAllow("k", 1); ok {
			t.Error("TryAllow admits without asking")
		}
		if s := policyStats(e, "p"); s.Spent != 12 || s.Denied != 12 {
			t.Errorf("%+v, want 12 units spent and 12 requests denied", s)
		}
	}, smooth("p", 10, 10*time.Second))
}

// TestPolicyChangesItsKind checks that an edge adapts when a policy changes between leased and
// strict.
func TestPolicyChangesItsKind(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		l := b.edge().Limiter("p")
		for _, p := range []policy.Policy{smooth("p", 100, time.Minute), perWindow("p", 100, time.Minute), smooth("p", 100, time.Minute)} {
			b.apply(t, fsm.Policies{Put: []policy.Policy{p}})
			b.spendLeased(l.edge.Limiter("other"), "k", 1) // This exchange delivers the policy change.
			time.Sleep(2 * time.Minute)                    // Let the earlier leases expire.
			if leased := b.spendLeased(l, "k", 1); leased == (p.Strategy == strategy.GCRA) {
				t.Errorf("under %s the key gets a lease: %v", p.Strategy, leased)
			}
		}
	}, smooth("p", 100, time.Minute), perWindow("other", 100, time.Second))
}

// TestStrictPolicyWhileUnreachable checks that the fail policy decides after UnavailableAfter,
// and later immediately, when no node responds.
func TestStrictPolicyWhileUnreachable(t *testing.T) {
	for _, fail := range []Fail{FailClosed, FailOpen} {
		t.Run(fail.String(), func(t *testing.T) {
			inBubble(t, func(t *testing.T, b *bubble) {
				e := b.edge(func(c *Config) { c.Fail = fail })
				l := e.Limiter("p")
				b.check(l, "k", 1)
				b.SetFailure(errDown)
				// The first request waits for UnavailableAfter. The second makes one attempt. By
				// the third, the loop has found the cluster unreachable.
				for i, most := range []time.Duration{e.cfg.UnavailableAfter + e.cfg.AttemptTimeout, b.rtt, 0} {
					if most == 0 {
						time.Sleep(e.cfg.UnavailableAfter + e.cfg.AttemptTimeout)
					}
					start := time.Now()
					d, err := l.Check(t.Context(), "k", 1)
					if took := time.Since(start); !errors.Is(err, ErrUnavailable) || d.Allowed != (fail == FailOpen) ||
						d.Source != FromFail || took > most {
						t.Errorf("request %d: %+v, %v after %v, want at most %v", i+1, d, err, took, most)
					}
				}
				b.SetFailure(nil)
				time.Sleep(2 * time.Second)
				if d := b.check(l, "k", 1); !d.Allowed || d.Source != FromExchange {
					t.Errorf("after the outage: %+v", d)
				}
			}, smooth("p", 100, time.Minute))
		})
	}
}

// A faultyProxy is a faulty proxy between edges and their cluster. It responds to batches with
// replayed responses, forged ones, or those of another cluster.
type faultyProxy struct {
	b, other *bubble
	mu       sync.Mutex // guards the rest
	rnd      *rand.Rand
	heard    []*tkcoordv1.DecideResponse
}

func (a *faultyProxy) decide(ctx context.Context, req *tkcoordv1.DecideRequest) (*tkcoordv1.DecideResponse, error) {
	a.mu.Lock()
	what := a.rnd.IntN(10)
	var old *tkcoordv1.DecideResponse
	if len(a.heard) > 0 {
		old = proto.CloneOf(a.heard[a.rnd.IntN(len(a.heard))])
	}
	a.mu.Unlock()
	switch {
	case what == 0 && old != nil:
		return old, nil
	case what == 1 && old != nil: // The response to another edge's batch with the same number.
		old.Number = req.Header.Number
		return old, nil
	case what == 2:
		return a.other.decide(ctx, req)
	case what == 3: // Another cluster that allows the request without looking at its cluster ID.
		response := &tkcoordv1.ChargeResponse{Decision: &throttlekitv1.Decision{Allowed: true}}
		allowed := &tkcoordv1.BatchResult{Position: req.Items[0].Position, Response: response}
		return &tkcoordv1.DecideResponse{
			Number: req.Header.Number, Nonce: req.Header.Nonce, ClusterId: "other", Results: []*tkcoordv1.BatchResult{allowed},
		}, nil
	case what == 4: // The request arrives, but the response is lost.
		_, _ = a.b.decide(ctx, req)
		return nil, errDown
	}
	res, err := a.b.decide(ctx, req)
	if err == nil {
		a.mu.Lock()
		defer a.mu.Unlock()
		a.heard = append(a.heard, res)
	}
	return res, err
}

// TestInvalidResponses checks that a replayed, forged or foreign response admits no request, and
// that a lost response does not charge a request twice. Exactly the limit is admitted.
func TestInvalidResponses(t *testing.T) {
	for seed := range testenv.Seeds(4) {
		inBubble(t, func(t *testing.T, b *bubble) {
			now := func() clock.Millis { return clock.Millis(time.Now().UnixMilli()) }
			other := &bubble{
				t: t, rtt: b.rtt, cluster: bootstrapCluster(t, "other", now, fsm.DefaultSettings(), smooth("p", 40, time.Hour)),
			}
			a := &faultyProxy{b: b, other: other, rnd: rand.New(rand.NewPCG(seed, 3))}
			admitted := 0
			for i := range 3 {
				e := b.edge(func(c *Config) { c.EdgeID = fmt.Sprint("edge-", i) })
				serveBatches(e, a.decide)
				for range 60 {
					if e.Limiter("p").Allow(t.Context(), "k", 1) {
						admitted++
					}
				}
			}
			if admitted != 40 {
				t.Errorf("seed %d: %d admitted, want the limit of 40", seed, admitted)
			}
		}, smooth("p", 40, time.Hour))
	}
}
