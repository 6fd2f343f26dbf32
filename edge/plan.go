package edge

import (
	"context"
	"fmt"
)

// A PlanLimiter is a [Limiter] whose requests name one of the policy's plans. The plan sets the limit
// of the request's key, unless the key's record in the cluster does. A key has one count, whatever plan
// its requests name. Requests fail with [ErrUnknownPlan] if the policy has no such plan.
//
// The cluster decides every request that names a plan, which takes one round trip. For a busy key, put
// the plan into the key's record instead, so that edges can lease the key's credits.
//
// A PlanLimiter is a small value that is safe for concurrent use. Get one from [Limiter.WithPlan].
type PlanLimiter struct {
	limiter *Limiter
	plan    string
}

// WithPlan returns a limiter whose requests name the given plan. If plan is empty, the result behaves
// like l. WithPlan does not contact the cluster, and is cheap enough to be called for each request.
func (l *Limiter) WithPlan(plan string) PlanLimiter { return PlanLimiter{l, plan} }

// Policy returns the policy's name.
func (p PlanLimiter) Policy() string { return p.limiter.policy }

// Allow is like [Limiter.Allow].
func (p PlanLimiter) Allow(ctx context.Context, key string, n int64) bool {
	d, _ := p.Check(ctx, key, n)
	return d.Allowed
}

// Check is like [Limiter.Check].
func (p PlanLimiter) Check(ctx context.Context, key string, n int64) (Decision, error) {
	if p.plan == "" {
		return p.limiter.Check(ctx, key, n)
	}
	s := stack{{Part: Part{Limiter: p.limiter, Key: key, Cost: n, Plan: p.plan}}}
	s.decide(ctx)
	return s[0].Decision, s[0].err
}

// Wait is like [Limiter.Wait].
func (p PlanLimiter) Wait(ctx context.Context, key string, n int64) error {
	return WaitAll(ctx, Part{Limiter: p.limiter, Key: key, Cost: n, Plan: p.plan})
}

// Peek is like [Limiter.Peek].
func (p PlanLimiter) Peek(ctx context.Context, key string) (Decision, error) {
	return p.limiter.peek(ctx, key, p.plan)
}

// A PlanMeter is a [Meter] whose checks name one of the policy's plans; see [PlanLimiter]. Get one from
// [Meter.WithPlan].
type PlanMeter struct {
	meter *Meter
	plan  string
}

// WithPlan returns a meter whose checks name the given plan. If plan is empty, the result behaves like m.
func (m *Meter) WithPlan(plan string) PlanMeter { return PlanMeter{m, plan} }

// Check is like [Meter.Check].
func (p PlanMeter) Check(ctx context.Context, key string, n int64) (Decision, error) {
	return p.meter.check(ctx, key, p.plan, n)
}

// Peek is like [Meter.Peek].
func (p PlanMeter) Peek(ctx context.Context, key string) (Decision, error) {
	return p.meter.limiter.peek(ctx, key, p.plan)
}

// checkPlanName returns an error if no policy can have a plan with this name. Such a name must not be
// sent, because it could make the whole batch of its request invalid. plan may be empty.
func checkPlanName(plan string) error {
	if len(plan) > maxPolicyName || !printable(plan) {
		return fmt.Errorf("plan %q: %w", abbreviate(plan), ErrUnknownPlan)
	}
	return nil
}
