package rpc

import (
	"context"
	"fmt"
	"time"

	"google.golang.org/grpc/metadata"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/wire"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
	"github.com/tkcoord/tkcoord/transport"
)

// This file connects the denialCache to the calls whose denials it holds.

// CachedDenials returns how many requests this node has answered from its cache of denials since it
// started. Each key of a CheckMany counts as one request. It is safe for concurrent use.
func (s *Server) CachedDenials() int64 { return s.limiter.dispatcher.denials.hits.Load() }

// needsLogDecision reports whether c must not be answered from the cache. A call with an idempotency
// key may repeat a call that was allowed, and a client that asks for reason.IndexHeader expects the
// position of its own decision in the log.
func needsLogDecision(ctx context.Context, c *call) bool {
	return c.idempotencyKey != "" || metadata.ValueFromIncomingContext(ctx, reason.IndexHeader) != nil
}

// cacheableRequest returns the request that consists of parts. It returns false if a policy is
// unknown, does not serve op or does not cache denials, or if a cost is invalid.
func (p *catalogSnapshot) cacheableRequest(op policy.Operation, parts ...fsm.Part) (cacheableRequest, bool) {
	r := cacheableRequest{parts: make([]policy.Part, len(parts)), policyVersion: p.version}
	for i, part := range parts {
		e := p.byName[part.Policy]
		if e == nil || !e.Serves(op) || !e.CachesDenials() || part.Cost > strategy.MaxCost {
			return cacheableRequest{}, false
		}
		r.parts[i] = policy.Part{Policy: &e.Policy, Key: part.Key, Cost: part.Cost, Limit: part.Limit}
	}
	return r, true
}

// dispatchCheck implements dispatch for a check of one key or a stack.
func (d *dispatcher) dispatchCheck(ctx context.Context, c *call, req *throttlekitv1.CheckRequest) error {
	stack, err := wire.StackCommand(req)
	if err != nil {
		return d.dispatchToLog(ctx, c) // An unknown policy takes precedence over this error.
	}
	r, cacheable := d.catalog.current.Load().cacheableRequest(policy.Check, stack.Parts...)
	if !cacheable {
		return d.dispatchToLog(ctx, c)
	}
	r.anyOf = stack.Any
	sent := time.Now()
	if denial, ok := d.denials.lookup(r, sent); ok {
		c.res, err = wire.CheckResponse(req, &fsm.Result{Decisions: denial.Parts})
		c.clock = denial.clock
		return err
	}
	if err := d.dispatchToLog(ctx, c); err != nil {
		return err
	}
	res, err := stackResponse(c)
	if err != nil {
		return err
	}
	d.denials.record(r, logDecision{StackDecision: wire.StackDecisionFromProto(res), clock: c.clock, sent: sent, received: time.Now()})
	return nil
}

// dispatchDebit implements dispatch for a debit.
func (d *dispatcher) dispatchDebit(ctx context.Context, c *call, req *throttlekitv1.DebitRequest) error {
	r, cacheable := d.catalog.current.Load().cacheableRequest(policy.Debit, fsm.Part{Policy: req.Policy, Key: req.Key, Cost: req.Tokens})
	if !cacheable {
		return d.dispatchToLog(ctx, c)
	}
	r.parts[0].Cost = 0 // An exhausted token budget denies every debit, however small.
	sent := time.Now()
	if denial, ok := d.denials.lookup(r, sent); ok {
		c.res = wire.DebitResponse(&fsm.Result{Decisions: denial.Parts})
		return nil
	}
	if err := d.dispatchToLog(ctx, c); err != nil {
		return err
	}
	decision := wire.DecisionFromProto(c.res.(*throttlekitv1.DebitResponse).Decision)
	d.denials.record(r, logDecision{StackDecision: onePart(decision), clock: c.clock, sent: sent, received: time.Now()})
	return nil
}

// dispatchCheckMany implements dispatch for a check of several keys. Only the keys without a cached
// denial go to the log.
func (d *dispatcher) dispatchCheckMany(ctx context.Context, c *call, req *throttlekitv1.CheckManyRequest) error {
	r, cacheable := d.catalog.current.Load().cacheableRequest(policy.Check, fsm.Part{Policy: req.Policy, Cost: wire.Cost(req.Cost)})
	if _, err := wire.CheckManyCommand(req); err != nil || !cacheable {
		return d.dispatchToLog(ctx, c)
	}
	sent := time.Now()
	decisions := make([]*throttlekitv1.Decision, len(req.Keys))
	uncached := &throttlekitv1.CheckManyRequest{Policy: req.Policy, Cost: req.Cost}
	for i, key := range req.Keys {
		r.parts[0].Key = key
		if denial, ok := d.denials.lookup(r, sent); ok {
			decisions[i] = wire.DecisionToProto(&denial.Parts[0])
		} else {
			uncached.Keys = append(uncached.Keys, key)
		}
	}
	var fromLog []*throttlekitv1.Decision
	if len(uncached.Keys) > 0 {
		c.req = uncached
		err := d.dispatchToLog(ctx, c)
		c.req = req
		if err != nil {
			return err
		}
		fromLog = decisionsIn(c.res)
	}
	if len(fromLog) != len(uncached.Keys) {
		return fmt.Errorf("%w: the response has %d of %d decisions", transport.ErrOutcomeUnknown, len(fromLog), len(uncached.Keys))
	}
	received := time.Now()
	for i, key := range req.Keys {
		if decisions[i] != nil {
			continue
		}
		decisions[i], fromLog = fromLog[0], fromLog[1:]
		r.parts[0].Key = key
		decision := wire.DecisionFromProto(decisions[i])
		d.denials.record(r, logDecision{StackDecision: onePart(decision), clock: c.clock, sent: sent, received: received})
	}
	c.res = &throttlekitv1.CheckManyResponse{Decisions: decisions}
	return nil
}

// cachedConsumption returns the cached result of a part of Server.Consume. Only a part without a
// cost can have one, because a cost is charged even if it is denied.
func (d *dispatcher) cachedConsumption(policies *catalogSnapshot, p policy.Part, now time.Time) (strategy.Consumption, bool) {
	r, cacheable := policies.cacheableRequest(policy.Consume, fsm.Part{Policy: p.Policy.Name, Key: p.Key, Limit: p.Limit})
	if !cacheable || p.Cost > 0 {
		return strategy.Consumption{}, false
	}
	denial, ok := d.denials.lookup(r, now)
	if !ok {
		return strategy.Consumption{}, false
	}
	return strategy.Consumption{Decision: denial.Parts[0]}, true
}

// recordConsumption updates the cache with the result of a part of Server.Consume that was sent to
// the log at the time sent.
func (d *dispatcher) recordConsumption(policies *catalogSnapshot, p policy.Part, result strategy.Consumption, sent time.Time) {
	r, cacheable := policies.cacheableRequest(policy.Consume, fsm.Part{Policy: p.Policy.Name, Key: p.Key, Limit: p.Limit})
	switch {
	case !cacheable || result.Err != nil:
	case p.Cost > 0:
		d.denials.forget(r.parts)
	case result.Leased == 0: // Otherwise the denial has started a recall, and may be over in a moment.
		d.denials.record(r, logDecision{StackDecision: onePart(result.Decision), sent: sent, received: time.Now()})
	}
}

func onePart(d strategy.Decision) strategy.StackDecision {
	return strategy.StackDecision{Parts: []strategy.Decision{d}}
}
