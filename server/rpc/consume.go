package rpc

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/api/wire"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
	"github.com/tkcoord/tkcoord/transport"
)

// Consume charges costs that may already have been spent, through the log and even beyond their
// limits; see fsm.Consume. It takes 1 to fsm.MaxParts parts and returns a result for each. In a
// region, the parts may mix policies of the region and of the root.
//
// Consume waits for a leader until ctx ends, and charges each part at most once. A part
// whose result has an error may or may not have been charged. It is safe for concurrent use.
func (s *Server) Consume(ctx context.Context, parts []policy.Part) []strategy.Consumption {
	d, ctx := s.limiter.dispatcher, withCaller(ctx, nil)
	b := consumeBatch{parts: slices.Clone(parts), results: make([]strategy.Consumption, len(parts))}
	policies, sent := d.catalog.current.Load(), time.Now()
	var own, inherited []int
	cacheable := make([]cacheableRequest, len(parts))
	for i, p := range parts {
		cacheable[i] = d.cacheableConsumption(policies, p)
		if denial, ok := d.cachedConsumption(cacheable[i], p, sent); ok {
			b.results[i] = denial
		} else if e := policies.byName[p.Policy.Name]; e != nil && e.inherited {
			inherited = append(inherited, i)
		} else {
			own = append(own, i)
		}
	}
	var atRoot sync.WaitGroup
	if len(inherited) > 0 {
		atRoot.Go(func() { b.sendToRoot(ctx, d, inherited) })
	}
	b.send(ctx, d.dispatchInCluster, own)
	atRoot.Wait()
	for _, i := range slices.Concat(own, inherited) {
		d.recordConsumption(cacheable[i], parts[i], b.results[i], sent)
	}
	return b.results
}

// A consumeBatch holds the parts of one call of Server.Consume and their results. Its
// methods work on the parts with the given indexes.
type consumeBatch struct {
	parts   []policy.Part
	results []strategy.Consumption
}

// sendToRoot runs at a node of a region, and charges parts whose policies belong to the root. If a
// policy spends its guaranteed minimum first, so does the part.
func (b *consumeBatch) sendToRoot(ctx context.Context, d *dispatcher, indexes []int) {
	var withMinimum, forwarded []int
	for _, i := range indexes {
		if p := &b.parts[i]; p.Policy.RegionMinimum > 0 && p.Policy.SpendsMinimumFirst() && p.Requested == (policy.Requested{}) {
			withMinimum = append(withMinimum, i)
		} else {
			forwarded = append(forwarded, i)
		}
	}
	b.send(ctx, d.dispatchInCluster, withMinimum)
	for _, i := range withMinimum {
		if r := b.results[i]; r.Err == nil && !r.Allowed {
			// Forward only the portion of the cost that the region's guaranteed minimum did not
			// cover.
			b.parts[i].Cost = -r.Balance
			forwarded = append(forwarded, i)
		}
	}
	b.send(ctx, d.dispatch, forwarded)
	for _, i := range withMinimum {
		// A Leased of 0 keeps the caller from polling for recalled credits. The region would serve
		// such a poll from its guaranteed minimum, which says nothing about the debt at the root.
		b.results[i].Leased = 0
	}
}

// send executes the parts with the given indexes as one command, by calling run, and stores their results.
func (b *consumeBatch) send(ctx context.Context, run func(context.Context, *call) error, indexes []int) {
	if len(indexes) == 0 {
		return
	}
	parts := make([]policy.Part, len(indexes))
	for n, i := range indexes {
		parts[n] = b.parts[i]
	}
	results, err := runConsume(ctx, run, parts)
	for n, i := range indexes {
		if err != nil {
			b.results[i] = strategy.Consumption{Err: err}
			continue
		}
		b.results[i] = wire.ConsumptionFromProto(results[n])
	}
}

// runConsume executes a ConsumeRequest by calling run, and returns one result for each part.
func runConsume(ctx context.Context, run func(context.Context, *call) error, parts []policy.Part) ([]*tkcoordv1.Consumption, error) {
	req := wire.ConsumeRequest(parts)
	if slices.ContainsFunc(parts, func(p policy.Part) bool { return p.Cost > 0 }) {
		req.IdempotencyKey = rand.Text() // With a key, the request is retried if the leader fails.
	}
	try := func() (*call, error) {
		// NB: An idempotency key in ctx belongs to another request.
		c, err := newCall(context.Background(), req)
		if err != nil {
			return nil, err
		}
		c.requestedLimits = wire.RequestedLimits(parts)
		return c, run(ctx, c)
	}
	c, err := try()
	if errors.Is(err, fsm.ErrExhausted) && req.IdempotencyKey != "" {
		req.IdempotencyKey = "" // The cluster cannot store more idempotency keys, but the cost must count.
		c, err = try()
	}
	if err != nil {
		return nil, err
	}
	results := c.res.(*tkcoordv1.ConsumeResponse).GetParts()
	if len(results) != len(parts) {
		return nil, fmt.Errorf("%w: the response has %d of %d parts", transport.ErrOutcomeUnknown, len(results), len(parts))
	}
	return results, nil
}

func consumeCommand(_ *dispatcher, req *tkcoordv1.ConsumeRequest) (fsm.Command, error) {
	return wire.ConsumeCommand(req)
}

func consumeResponse(_ *dispatcher, _ *tkcoordv1.ConsumeRequest, a *transport.Applied) (*tkcoordv1.ConsumeResponse, error) {
	return wire.ConsumeResponse(&a.Result), nil
}
