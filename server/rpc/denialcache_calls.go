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
// key, or a retried item of a batch, may repeat a call that was allowed. A client that asks for
// reason.IndexHeader expects the position of its own decision in the log.
func needsLogDecision(ctx context.Context, c *call) bool {
	return c.idempotencyKey != "" || c.batch != nil && !c.firstAttempt || metadata.ValueFromIncomingContext(ctx, reason.IndexHeader) != nil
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
		r.parts[i] = policy.Part{Policy: &e.Policy, Key: part.Key, Cost: part.Cost, Limit: part.Limit, Requested: part.Requested}
	}
	return r, true
}

// dispatchCached implements dispatch for a check of one key, a stack or a debit.
func (d *dispatcher) dispatchCached(ctx context.Context, c *call) error {
	sent := time.Now()
	r, found := d.answerFromCache(c, sent)
	if found {
		return nil
	}
	if err := d.dispatchToLog(ctx, c); err != nil {
		return err
	}
	return d.updateCache(c, r, sent, time.Now())
}

// answerFromCache looks up a check of one key, a stack or a debit. If it finds a denial, it stores the
// response in c. Otherwise r is the argument for updateCache, and has no parts if c is not cacheable.
func (d *dispatcher) answerFromCache(c *call, now time.Time) (r cacheableRequest, found bool) {
	r, cacheable := d.catalog.current.Load().cacheableCall(c)
	if !cacheable {
		return cacheableRequest{}, false
	}
	r.readKeyVersion(d.node.Replica().KeyChanges())
	denial, found := d.denials.lookup(r, now)
	if !found {
		return r, false
	}
	c.cacheAge = now.Sub(denial.sent)
	result := &fsm.Result{Decisions: denial.Parts}
	if req, ok := c.req.(*throttlekitv1.CheckRequest); ok {
		res, err := wire.CheckResponse(req, result)
		c.res, c.clock = res, denial.clock
		return r, err == nil
	}
	c.res = wire.DebitResponse(result)
	return r, true
}

// cacheableCall is like cacheableRequest for a check of one key, a stack or a debit.
func (p *catalogSnapshot) cacheableCall(c *call) (r cacheableRequest, cacheable bool) {
	if req, ok := c.req.(*throttlekitv1.DebitRequest); ok {
		// The cost is 0, because an exhausted token budget denies every debit, however small.
		part := fsm.Part{Policy: req.Policy, Key: req.Key, Requested: policy.Requested{Plan: req.Plan}}
		r, cacheable = p.cacheableRequest(policy.Debit, part)
		return r, cacheable && req.Tokens <= strategy.MaxCost
	}
	req := c.req.(*throttlekitv1.CheckRequest)
	if !wire.IsStack(req) && len(c.requestedLimits) == 0 {
		r, cacheable = p.cacheableRequest(policy.Check, wire.PartFromProto(req))
	} else if stack, err := c.stackCommand(); err == nil {
		r, cacheable = p.cacheableRequest(c.neededOperation(), stack.Parts...)
	}
	r.anyOf, r.maxDelay = req.AnyOf, req.MaxDelayMs
	return r, cacheable
}

// updateCache records the response in c, which the log has decided between sent and received. r comes
// from answerFromCache. updateCache fails if the response does not cover the request.
func (d *dispatcher) updateCache(c *call, r cacheableRequest, sent, received time.Time) error {
	if len(r.parts) == 0 || c.wait != nil { // A recall may reverse the denial in a moment.
		return nil
	}
	decision := logDecision{clock: c.clock, sent: sent, received: received}
	if res, ok := c.res.(*throttlekitv1.DebitResponse); ok {
		decision.StackDecision = onePart(wire.DecisionFromProto(res.Decision))
	} else if res, err := stackResponse(c); err == nil {
		decision.StackDecision = wire.StackDecisionFromProto(res)
	} else {
		return err
	}
	d.denials.record(r, decision)
	return nil
}

// dispatchCheckMany implements dispatch for a check of several keys. Only the keys without a cached
// denial go to the log.
func (d *dispatcher) dispatchCheckMany(ctx context.Context, c *call, req *throttlekitv1.CheckManyRequest) error {
	part := fsm.Part{Policy: req.Policy, Cost: wire.Cost(req.Cost), Requested: policy.Requested{Plan: req.Plan}}
	r, cacheable := d.catalog.current.Load().cacheableRequest(policy.Check, part)
	if _, err := wire.CheckManyCommand(req); err != nil || !cacheable {
		return d.dispatchToLog(ctx, c)
	}
	r.maxDelay = req.MaxDelayMs
	sent := time.Now()
	decisions := make([]*throttlekitv1.Decision, len(req.Keys))
	keyVersions := make([]uint64, len(req.Keys))
	uncached := &throttlekitv1.CheckManyRequest{Policy: req.Policy, Cost: req.Cost, MaxDelayMs: req.MaxDelayMs, Plan: req.Plan}
	for i, key := range req.Keys {
		r.parts[0].Key = key
		r.readKeyVersion(d.node.Replica().KeyChanges())
		keyVersions[i] = r.keyVersion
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
		r.parts[0].Key, r.keyVersion = key, keyVersions[i]
		decision := wire.DecisionFromProto(decisions[i])
		if c.wait == nil {
			d.denials.record(r, logDecision{StackDecision: onePart(decision), clock: c.clock, sent: sent, received: received})
		}
	}
	c.res = &throttlekitv1.CheckManyResponse{Decisions: decisions}
	return nil
}

// cacheableConsumption returns the argument for cachedConsumption and recordConsumption. It has no parts if
// p, a part of Server.Consume, is not cacheable.
func (d *dispatcher) cacheableConsumption(policies *catalogSnapshot, p policy.Part) cacheableRequest {
	r, _ := policies.cacheableRequest(policy.Charge, fsm.Part{Policy: p.Policy.Name, Key: p.Key, Limit: p.Limit, Requested: p.Requested})
	r.readKeyVersion(d.node.Replica().KeyChanges())
	return r
}

// cachedConsumption returns the cached result of a part of Server.Consume. Only a part without a
// cost can have one, because a cost is charged even if it is denied.
func (d *dispatcher) cachedConsumption(r cacheableRequest, p policy.Part, now time.Time) (strategy.Consumption, bool) {
	if len(r.parts) == 0 || p.Cost > 0 {
		return strategy.Consumption{}, false
	}
	denial, ok := d.denials.lookup(r, now)
	if !ok {
		return strategy.Consumption{}, false
	}
	// The cache does not know the balance, so report one that no earlier cost can have been within.
	return strategy.Consumption{Decision: denial.Parts[0], Balance: -strategy.MaxCost}, true
}

// recordConsumption updates the cache with the result of a part of Server.Consume that was sent to
// the log at the time sent.
func (d *dispatcher) recordConsumption(r cacheableRequest, p policy.Part, result strategy.Consumption, sent time.Time) {
	switch {
	case len(r.parts) == 0 || result.Err != nil:
	case p.Cost > 0:
		d.denials.forget(r.parts)
	case result.Leased > 0 || result.Reason == strategy.ReasonLeasedElsewhere:
		// The denial has started a recall, and may be over in a moment.
	case result.Reason == strategy.ReasonLimit && p.Policy.BlockFor > 0:
		// A part without a cost does not start a blockFor block. If its denial were cached, it would also
		// answer the next debit, which must reach the log to start that block.
	default:
		d.denials.record(r, logDecision{StackDecision: onePart(result.Decision), sent: sent, received: time.Now()})
	}
}

func onePart(d strategy.Decision) strategy.StackDecision {
	return strategy.StackDecision{Parts: []strategy.Decision{d}}
}
