package edge_test

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/edge/reservation"
	"github.com/tkcoord/tkcoord/server/servertest"
)

const reservePolicies = `
version: 2
policies:
  tokens:   {limit: 1000, period: 1d, overdraft: true}
  large:    {limit: 1000000, period: 1d, overdraft: true}
  requests: {strategy: fixedWindow, limit: 10, period: 24h, plans: {pro: {limit: 50}}}
  paced:    {strategy: leakyBucket, limit: 1, period: 1s, maxDelay: 5s}
  slow:     {strategy: gcra, limit: 1, period: 5s}
  calls:    {concurrency: {limit: 2, perKey: true}}
  trial:    {concurrency: {limit: 2}, shadow: true}
`

// A reserver makes reservations at an edge of a real cluster.
type reserver struct {
	*testing.T
	cluster *servertest.Cluster
	edge    *edge.Edge
}

func runReserver(t *testing.T, test func(reserver), opts ...servertest.Option) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cluster := servertest.NewCluster(t, reservePolicies, opts...)
		test(reserver{t, cluster, cluster.NewEdge()})
	})
}

// reserve makes a reservation under the policy tokens, which must be allowed.
func (t reserver) reserve(key string, n int64, o edge.ReserveOptions) *edge.Reservation {
	t.Helper()
	r, err := t.edge.Meter("tokens").Reserve(t.Context(), key, n, o)
	if err != nil || !r.Allowed || r.ID == "" {
		t.Fatalf("got %+v, %v", r.Decision, err)
	}
	return r
}

func (t reserver) wantError(got, want error) {
	t.Helper()
	if !errors.Is(got, want) {
		t.Errorf("got the error %v, want %v", got, want)
	}
}

func (t reserver) wantRemaining(policy, key string, want int64) {
	t.Helper()
	if d, err := t.edge.Limiter(policy).Peek(t.Context(), key); err != nil || d.Remaining != want {
		t.Errorf("%s %s: %d remain (%v), want %d", policy, key, d.Remaining, err, want)
	}
}

func TestSettlements(t *testing.T) {
	runReserver(t, func(t reserver) {
		ctx, none := t.Context(), edge.ReserveOptions{}
		canceled, cancel := context.WithCancel(ctx)
		cancel()
		errorOf := func(_ edge.Settlement, err error) error { return err }

		r := t.reserve("ann", 600, none)
		denied, err := t.edge.Meter("tokens").Reserve(ctx, "ann", 600, none)
		if err != nil || denied.Allowed || denied.ID != "" || denied.Reason != edge.ReasonReserved {
			t.Errorf("got %+v, %v", denied.Decision, err)
		}
		t.wantError(denied.Settle(ctx, 5), nil)
		t.wantError(r.Settle(ctx, -1), edge.ErrInvalid)
		t.wantError(r.Settle(canceled, 100), nil)
		t.wantError(r.Settle(ctx, 100), nil)
		t.wantError(r.Settle(ctx), nil)
		t.wantError(r.Settle(ctx, 99), edge.ErrSettled)
		t.wantRemaining("tokens", "ann", 900)

		t.wantError(t.reserve("ann", 50, none).Settle(ctx), nil)
		t.wantRemaining("tokens", "ann", 850)
		r = t.reserve("ann", 50, none)
		r.Report(-1)
		t.wantError(r.Settle(ctx), edge.ErrInvalid)
		t.wantError(errorOf(t.edge.Settle(ctx, r.ID, 1)), edge.ErrSettled)
		t.wantError(errorOf(t.cluster.NewEdge().Settle(ctx, t.reserve("ann", 50, none).ID, 200)), nil)
		t.wantRemaining("tokens", "ann", 600)

		r = t.reserve("ann", 600, edge.ReserveOptions{TTL: time.Second})
		time.Sleep(2 * time.Second)
		if d, _ := t.edge.Meter("tokens").Check(ctx, "ann", 1); d.Reason != edge.ReasonLimit {
			t.Errorf("after the expiry, a meter's check got %+v", d)
		}
		r.Report(99) // The middleware settles like this.
		t.wantError(r.Settle(ctx), nil)
		if d, _ := t.edge.Meter("tokens").Check(ctx, "ann", 1); !d.Allowed || !r.Settlement().Late || r.Settlement().Costs[0] != 99 {
			t.Errorf("after the settlement %+v, a meter's check got %+v", r.Settlement(), d)
		}
		t.wantRemaining("tokens", "ann", 500)
		t.wantError(errorOf(t.edge.Settle(ctx, "none", 1)), edge.ErrUnknownReservation)
		_, err = t.edge.Meter("tokens").Reserve(ctx, "ann", 1, edge.ReserveOptions{TTL: -1})
		t.wantError(err, edge.ErrInvalid)

		// A denial of a meter's check does not outlast the reservation that has caused it.
		r = t.reserve("ann", 500, none)
		if d, _ := t.edge.Meter("tokens").Check(ctx, "ann", 1); d.Allowed {
			t.Error("a meter's check took reserved tokens")
		}
		t.wantError(r.Settle(ctx, 0), nil)
		if d, err := t.edge.Meter("tokens").Check(ctx, "ann", 1); !d.Allowed {
			t.Errorf("after the settlement, a meter's check got %+v, %v", d, err)
		}
	})
}

func TestReserveAll(t *testing.T) {
	runReserver(t, func(t reserver) {
		var allowed atomic.Int64
		var all sync.WaitGroup
		for range 40 {
			all.Go(func() {
				r, err := edge.ReserveAll(t.Context(), edge.ReserveOptions{},
					edge.Part{Limiter: t.edge.Limiter("requests"), Key: "ann", Plan: "pro", Final: true},
					edge.Part{Limiter: t.edge.Limiter("tokens"), Key: "ann", Cost: 300},
					edge.Part{Limiter: t.edge.Limiter("large"), Key: "team", Cost: 300})
				t.wantError(err, nil)
				if r.Allowed {
					allowed.Add(1)
				} else if r.Binding != 1 {
					t.Errorf("part %d has denied the request", r.Binding)
				}
				time.Sleep(time.Second)
				t.wantError(r.Settle(t.Context(), 200), nil)
			})
		}
		all.Wait()
		if allowed.Load() != 3 {
			t.Errorf("%d requests were allowed, want 3", allowed.Load())
		}
		t.wantRemaining("requests", "ann", 7)
		t.wantRemaining("tokens", "ann", 400)
		t.wantRemaining("large", "team", 999_400)

		// An estimate under a leaky bucket is refused, which does not affect later checks.
		paced, begin := t.edge.Limiter("paced"), time.Now()
		_, err := paced.Reserve(t.Context(), "k", 1, edge.ReserveOptions{})
		t.wantError(err, edge.ErrUnsupported)
		_, err = paced.Check(t.Context(), "k", 1)
		t.wantError(err, nil)
		_, err = edge.ReserveAll(t.Context(), edge.ReserveOptions{}, edge.Part{Limiter: paced, Key: "k", Final: true})
		if waited := time.Since(begin); err != nil || waited < 900*time.Millisecond {
			t.Errorf("the request waited for %v, and got %v", waited, err)
		}
	})
}

func TestAbandonedReservationIsReleased(t *testing.T) {
	runReserver(t, func(t reserver) {
		t.edge = t.cluster.NewRegion("far", servertest.WithRoundTrip(20*time.Millisecond)).NewEdge()
		t.wantRemaining("tokens", "ann", 1000)
		ctx, cancel := context.WithTimeout(t.Context(), 15*time.Millisecond)
		defer cancel()
		r, err := edge.ReserveAll(ctx, edge.ReserveOptions{},
			edge.Part{Limiter: t.edge.Limiter("tokens"), Key: "ann", Cost: 300},
			edge.Part{Limiter: t.edge.Limiter("requests"), Key: "ann", Final: true})
		if r.Allowed || !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("got %+v, %v", r.Decision, err)
		}
		time.Sleep(time.Second)
		t.wantRemaining("requests", "ann", 10)
		t.wantRemaining("tokens", "ann", 1000)
	})
}

func TestReservationsInOutages(t *testing.T) {
	runReserver(t, func(t reserver) {
		ctx, none := t.Context(), edge.ReserveOptions{}
		open := func(change func(*edge.Config)) *edge.Meter {
			cfg := t.cluster.EdgeConfig()
			change(&cfg)
			e, err := edge.Open(ctx, cfg)
			if err != nil {
				t.Fatal(err)
			}
			t.Cleanup(e.Abandon)
			return e.Meter("tokens")
		}
		failOpen, shadow := open(func(c *edge.Config) { c.Fail = edge.FailOpen }), open(func(c *edge.Config) { c.Shadow = true })
		first, second := t.reserve("ann", 400, none), t.reserve("ann", 400, none)
		if r, err := shadow.Reserve(ctx, "ann", 400, none); err != nil || !r.Allowed || !r.Shadow || r.ID != "" || r.Settle(ctx, 9) != nil {
			t.Errorf("in shadow mode: got %+v, %v", r.Decision, err)
		}
		t.cluster.Leader().Kill()
		t.wantError(first.Settle(ctx, 10), nil)

		t.cluster.Partition()
		t.wantError(second.Settle(ctx, 20), edge.ErrUnavailable)
		r, err := t.edge.Meter("tokens").Reserve(ctx, "bob", 1, none)
		t.wantError(err, edge.ErrUnavailable)
		if r.Allowed || r.Reason != edge.ReasonUnavailable {
			t.Errorf("failing closed: got %+v", r.Decision)
		}
		r, err = failOpen.Reserve(ctx, "bob", 1, none)
		t.wantError(err, edge.ErrUnavailable)
		if !r.Allowed || r.ID != "" || !errors.Is(r.Settle(ctx, 9), edge.ErrNotCounted) || r.Settle(ctx) != nil {
			t.Errorf("failing open: got %+v", r.Decision)
		}
		t.cluster.Heal()
		time.Sleep(10 * time.Second)
		t.wantError(second.Settle(ctx), nil)
		t.wantRemaining("tokens", "ann", 970)
	}, servertest.WithNodes(3))
}

func TestReserveWithEstimator(t *testing.T) {
	runReserver(t, func(t reserver) {
		// lastEstimates runs pairs of overlapping requests with the costs a and b, and returns the last estimates.
		lastEstimates := func(a, b int64, predict bool) (estimates [2]int64) {
			estimator, err := reservation.NewEstimator(reservation.DefaultConfig(reservation.Prices{Unused: 1, Overrun: 1}, 1, 1000))
			t.wantError(err, nil)
			for range 50 {
				var open [2]*edge.Reservation
				for i, cost := range []int64{a, b} {
					prediction := map[bool]int64{true: cost}[predict]
					open[i], err = t.edge.Meter("large").Reserve(t.Context(), "ann", prediction, edge.ReserveOptions{Estimator: estimator})
					t.wantError(err, nil)
					open[i].Report(cost)
					estimates[i] = open[i].Estimates[0]
				}
				t.wantError(errors.Join(open[0].Settle(t.Context()), open[1].Settle(t.Context())), nil)
			}
			return estimates
		}
		if got := lastEstimates(100, 100, false); got[0] > 210 {
			t.Errorf("the estimates for costs of 100 are %v", got)
		}
		if got := lastEstimates(100, 900, true); got != [2]int64{100, 900} {
			t.Errorf("the estimates for exact predictions of 100 and 900 are %v", got)
		}
	})
}
