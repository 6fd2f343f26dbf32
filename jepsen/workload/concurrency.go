package workload

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strconv"
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/jepsen/check"
	"github.com/tkcoord/tkcoord/jepsen/history"
)

// A ConcurrencyLoad configures the requests of one edge under one concurrency limit.
type ConcurrencyLoad struct {
	Policy      string        `json:"policy"`
	Callers     int           `json:"callers"` // each makes one request after the other
	MaxDuration time.Duration `json:"longest"` // that a request takes
	// Counts: each request raises the number that the resource keeps. The limit must be 1.
	Counts bool `json:"counts,omitempty"`
	// Permits: no edge keeps a share. Over regions only tokens of permits are ordered.
	Permits bool `json:"permits,omitempty"`
}

func concurrencyLimits() Workload {
	edges := aside()
	edges.Concurrency = []ConcurrencyLoad{
		{Policy: "pool", Callers: 12, MaxDuration: 1500 * time.Millisecond},
		{Policy: "adaptive", Callers: 8, MaxDuration: 200 * time.Millisecond},
		{Policy: "estimated", Callers: 8, MaxDuration: 200 * time.Millisecond},
		{Policy: "lock", Callers: 1, MaxDuration: 200 * time.Millisecond, Counts: true},
	}
	return Workload{
		Name: "concurrency",
		Description: "edges have shares of a fixed concurrency limit, beside holders of slots, and of adaptive ones; " +
			"under a lock they write to a resource that checks fencing tokens",
		Policies: append(parsed(`version: 2
policies:
  pool: { concurrency: { limit: 14, heartbeat: 250ms } }
  adaptive: { concurrency: { limit: 10, adaptive: { min: 5, tolerance: 20 }, heartbeat: 250ms } }
  estimated: { concurrency: { limit: 10, adaptive: { min: 6, algorithm: gradient2, by: median, tolerance: 20 }, heartbeat: 250ms } }
  lock: { concurrency: { limit: 1, heartbeat: 250ms } }
`), window("aside", 600, 1000)),
		Edge: edges, Resource: true,
		Public:       &PublicLoad{Holders: 6, Keys: 1, SlotPolicies: []string{"pool"}},
		Requirements: publicNeeds(func(n *check.Requirements) { n.Public, n.Slots, n.Writes = 50, 300, 5 }),
	}
}

// useConcurrencyLimiter makes requests until ctx ends. It fails if the limiter still counts some then.
func (r *program) useConcurrencyLimiter(ctx context.Context, e *edge.Edge, load ConcurrencyLoad, stream uint64) error {
	// Some edges keep a share also where others queue, so that both meet.
	mode := edge.ConcurrencyMode(r.Seed % 2)
	if load.Permits {
		mode = edge.Permits
	}
	l, err := e.ConcurrencyLimiter(load.Policy, edge.ConcurrencyOptions{MaxWaiting: load.Callers, Mode: mode})
	if err != nil {
		return err
	}
	var callers sync.WaitGroup
	for i := range load.Callers {
		random := rand.New(rand.NewPCG(r.Seed, stream<<16+uint64(i)))
		callers.Go(func() {
			for ctx.Err() == nil {
				if s, err := l.Acquire(ctx, 1); err == nil {
					r.occupy(ctx, load, s, time.Duration(random.Int64N(int64(load.MaxDuration))))
				}
				wait(ctx, time.Duration(random.IntN(30))*time.Millisecond)
			}
		})
	}
	callers.Wait()
	if s := l.Stats(); s.InUse != 0 || s.Waiting != 0 {
		return fmt.Errorf("the concurrency limiter leaks: all slots were released, and it has %+v", s)
	}
	return nil
}

// occupy holds a slot for some time. If it counts, it writes at the end whether it still has the slot or not,
// as a process does that was paused.
func (r *program) occupy(ctx context.Context, load ConcurrencyLoad, s edge.Slot, d time.Duration) {
	defer s.Release(edge.OK)
	var read resourceResponse
	if load.Counts {
		read = r.callResource(resourceState{Token: s.Token()})
	}
	h := heldFor(ctx, load.Policy, s.Token(), s.Held, d)
	if read.Accepted {
		read = r.callResource(resourceState{Token: s.Token(), Count: read.Count + 1})
	}
	if read.Accepted {
		h.Wrote = read.Count
	} else if read.Token != 0 {
		h.Refused, h.StillHeld = true, s.Held()
	}
	if h.First != 0 {
		r.record.Hold(h)
	}
}

// heldFor waits for d, or as long as held says yes, and returns when it did.
func heldFor(ctx context.Context, policy string, token uint64, held func() bool, d time.Duration) history.SlotHold {
	h := history.SlotHold{Policy: policy, Lease: strconv.FormatUint(token, 10)}
	for until := time.Now().Add(d); ctx.Err() == nil; wait(ctx, lookEvery) {
		at := history.Now() // NB: no later than the look
		if !held() {
			break
		}
		if h.First == 0 {
			h.First = at
		}
		h.Last = at
		if time.Now().After(until) {
			break
		}
	}
	return h
}
