package envoy

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	rls "github.com/envoyproxy/go-control-plane/envoy/service/ratelimit/v3"

	"github.com/tkcoord/tkcoord/jepsen/host"
)

// A target is a server of RLS with all its processes.
type target struct {
	processes []*host.Process
	clients   []rls.RateLimitServiceClient
}

// busy returns the processor time of the processes so far.
func (x *target) busy() (sum time.Duration) {
	for _, p := range x.processes {
		sum += p.CPUTime()
	}
	return sum
}

// measure returns the µs of processor time for a call, and calls a second, with 64 callers.
func (x *target) measure(t *testing.T, requests []*rls.RateLimitRequest) (micros, rate float64) {
	const span = 2 * time.Second
	var calls atomic.Int64
	var callers sync.WaitGroup
	before, end := x.busy(), time.Now().Add(span)
	for i := range 64 {
		callers.Go(func() {
			for time.Now().Before(end) {
				ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second) // Envoy sends a deadline, too
				res, err := x.clients[i%len(x.clients)].ShouldRateLimit(ctx, requests[rand.IntN(len(requests))])
				cancel()
				if err != nil || res.OverallCode != rls.RateLimitResponse_OK || res.Statuses[0].CurrentLimit == nil {
					t.Error(formatResponse(res, err))
					return
				}
				calls.Add(1)
			}
		})
	}
	callers.Wait()
	n := float64(calls.Load())
	return float64((x.busy() - before).Microseconds()) / n, n / span.Seconds()
}

// One node of three is asked, and one ratelimit with its Redis, in turns. The time of all their processes counts.
func TestSpeed(t *testing.T) {
	if !*quiet {
		t.Skip("measures; run it with -quiet")
	}
	const file = "domain: d\ndescriptors: [{key: user, rate_limit: &l {unit: hour, requests_per_unit: 1000000000}}, {key: service, " +
		"rate_limit: *l}]"
	c := startCluster(t, false, file)
	at, both := startRatelimit(t, []string{file})
	ours, theirs := &target{processes: []*host.Process{c.nodes[0].Process, c.nodes[1].Process, c.nodes[2].Process}},
		&target{processes: both}
	for range 4 {
		ours.clients, theirs.clients = append(ours.clients, dial(t, c.nodes[1].envoy)), append(theirs.clients, dial(t, at))
	}
	for _, load := range []struct{ keys, descriptors int }{{100, 1}, {10_000, 1}, {100, 2}} {
		var requests []*rls.RateLimitRequest
		for i := range load.keys {
			requests = append(requests, request("d", []string{fmt.Sprint("user=", i), "service=s"}[:load.descriptors]...))
		}
		var rounds [][5]float64
		for range 6 {
			a, fast := ours.measure(t, requests)
			b, slow := theirs.measure(t, requests)
			rounds = append(rounds, [5]float64{b / a, a, fast, b, slow})
		}
		rounds = rounds[1:] // the first one warms up
		slices.SortFunc(rounds, func(a, b [5]float64) int { return slices.Compare(a[:], b[:]) })
		m := rounds[2]
		t.Logf("%+v: tkcoord %.0f µs, %.0f/s; ratelimit %.0f µs, %.0f/s; ratio %.2f (%.2f to %.2f)",
			load, m[1], m[2], m[3], m[4], m[0], rounds[0][0], rounds[4][0])
		if held := load.keys <= 100; held && (m[0] < 2 || m[1] > 60) { // many keys often have to ask for credits
			t.Error("want at most 60 µs from held credits, and half of ratelimit's time")
		}
	}
}
