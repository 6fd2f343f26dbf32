package replay

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/edge/decisionlog"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
	"github.com/tkcoord/tkcoord/server/servertest"
)

const recordedPolicies = `
version: 2
policies:
  busy:   {strategy: fixedWindow, limit: 1000, period: 24h}
  user:   {strategy: gcra, limit: 5, period: 1h, plans: {pro: {limit: 8}}}
  org:    {limit: 7, period: day}
  tokens: {limit: 100, period: 1d, overdraft: true}
  tenant: {limit: 6, period: 1d, fairShare: true}
  trial:  {strategy: gcra, limit: 3, period: 1h, shadow: true}
  paced:  {strategy: gcra, limit: 1, period: 1s}
  slots:  {concurrency: {limit: 1}}
`

func openEdge(t *testing.T, cfg edge.Config, onDecision func(edge.Event)) *edge.Edge {
	cfg.OnDecision, cfg.Logger = onDecision, slog.New(slog.DiscardHandler)
	e, err := edge.Open(t.Context(), cfg)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { e.Close() })
	return e
}

// Traffic that two edges have recorded gets the same decisions in a replay under the same policies.
func TestRoundTrip(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster, ctx := servertest.NewCluster(t, recordedPolicies), t.Context()
		var log strings.Builder
		recorder := decisionlog.New(&log, decisionlog.Options{Secret: []byte("secret")})
		edges := []*edge.Edge{openEdge(t, cluster.EdgeConfig(), recorder.Record), openEdge(t, cluster.EdgeConfig(), recorder.Record)}
		var want Counts
		count := func(allowed bool) {
			want.Requests++
			want.DeniedBefore += oneIf(!allowed)
		}
		for i := range 1100 {
			count(edges[i%2].Limiter("busy").Allow(ctx, "k", 1))
			time.Sleep(time.Millisecond)
		}
		for i := range 12 {
			e, user := edges[i%2], fmt.Sprint("user", i%3)
			count(e.Limiter("user").WithPlan("pro").Allow(ctx, "ann", 1))
			count(e.Limiter("tenant").Allow(ctx, user, 1))
			stack, _ := edge.CheckAll(ctx, edge.Part{Limiter: e.Limiter("user"), Key: user, Cost: 2}, edge.Part{Limiter: e.Limiter("org")})
			count(stack.Allowed)
			stack, _ = edge.CheckAll(ctx, edge.Part{Limiter: e.Limiter("busy"), Key: user}, edge.Part{Limiter: e.Limiter("trial")})
			count(stack.Allowed && !stack.Shadow)
			metered, _ := e.Meter("tokens").Check(ctx, "debits", 30)
			count(metered.Allowed)
			reservation, _ := e.Meter("tokens").Reserve(ctx, "estimates", 60, edge.ReserveOptions{})
			count(reservation.Allowed)
			reservation.Settle(ctx, 10)
			time.Sleep(50 * time.Millisecond)
		}
		want.DeniedAfter = want.DeniedBefore
		recorder.Close()

		r := run(t, configOf(t, recordedPolicies, recordedPolicies), log.String())
		if r.Counts != want || r.Recorded != want.Requests || r.Mismatched != 0 || len(r.Skipped) > 0 || want.DeniedBefore < 100 {
			t.Errorf("got %+v, want %+v and no mismatch", r, want)
		}
	})
}

// Each call of the SDK causes exactly one event, wherever it is decided, and a hook that panics changes nothing.
func TestEveryCallIsRecorded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster, ctx := servertest.NewCluster(t, recordedPolicies), t.Context()
		cfg := cluster.EdgeConfig()
		cfg.Fail = edge.FailOpen
		var events []edge.Event
		e := openEdge(t, cfg, func(ev edge.Event) { events = append(events, ev); panic("in the hook") })
		expect := func(want string, allowed bool) {
			t.Helper()
			if len(events) != 1 {
				t.Fatalf("%s: got the events %+v, want one", want, events)
			}
			ev := events[0]
			got := fmt.Sprint(ev.Operation, " ", ev.Parts, " ", ev.Allowed, " ", ev.Source)
			if !strings.HasPrefix(got, want) || ev.Allowed != allowed {
				t.Errorf("got the event %s for a call that returned %t, want %s", got, allowed, want)
			}
			events = nil
		}
		busy, paced := e.Limiter("busy"), e.Limiter("paced")
		busy.SetBatch(edge.Batch{Size: 100})
		expect("check [{busy k  1 false}] false", testenv.Value(busy.TryAllow("k", 0)))
		time.Sleep(time.Second)
		const local = "check [{busy k  2 false}] true credits"
		expect(local, testenv.Value(busy.TryAllow("k", 2)))
		expect(local, busy.Allow(ctx, "k", 2))
		expect("check [{busy k  2 false}] true exchange", busy.Wait(ctx, "k", 2) == nil)
		d, _ := busy.Check(ctx, "k", 2)
		expect(local, d.Allowed)
		a, _ := edge.Axes{Cost: busy}.Admit(ctx, edge.Request{Key: "k", Cost: 2})
		expect(local, a.Allowed)

		expect("check [{paced k  1 false}] true exchange", paced.Allow(ctx, "k", 1))
		expect("check [{paced k  1 false}] false exchange", paced.Allow(ctx, "k", 1))
		expect("check [{paced k  1 false}] false refusal", paced.Allow(ctx, "k", 1))
		expect("check [{paced k  1 false}] true exchange", paced.Wait(ctx, "k", 1) == nil)
		soon, cancel := context.WithTimeout(ctx, 100*time.Millisecond)
		defer cancel()
		expect("check [{paced k  1 false}] false", paced.Wait(soon, "k", 1) == nil)

		semaphore, _ := e.Semaphore("slots", edge.SemaphoreOptions{})
		permit, err := semaphore.Acquire(ctx, "", 1)
		expect("acquire [{slots   1 false}] true", err == nil)
		limiter, _ := e.ConcurrencyLimiter("slots", edge.ConcurrencyOptions{})
		_, ok := limiter.TryAcquire(1)
		expect("acquire [{slots   1 false}] false", ok)
		_, err = limiter.Acquire(ctx, 1)
		expect("acquire [{slots   1 false}] false", !errors.Is(err, edge.ErrFull))
		permit.Release()

		cluster.Partition()
		expect("check [{user k  1 false}] true fail-policy", e.Limiter("user").Allow(ctx, "k", 1))
		d, _ = e.Meter("tokens").Check(ctx, "k", 5)
		expect("meter [{tokens k  5 false}] true fail-policy", d.Allowed)
	})
}
