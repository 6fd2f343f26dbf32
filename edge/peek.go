package edge

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
)

// Peek returns the decision that a request for one unit of the named key would get now, and charges
// nothing. Decision.Remaining is the number of units that are left. Peek works for every policy that
// the limiter can check.
//
// Peek always asks the cluster, and waits as [Key.Check] does. After an error it returns the zero
// Decision. Neither Config.Fail nor Config.Shadow applies, and the statistics do not count the call.
func (l *Limiter) Peek(ctx context.Context, key string) (Decision, error) {
	return l.peek(ctx, key, "")
}

// Peek returns the decision that a check of the named key would get now, and charges nothing.
// Decision.Remaining is the number of tokens that are left. See [Limiter.Peek].
func (m *Meter) Peek(ctx context.Context, key string) (Decision, error) {
	return m.limiter.peek(ctx, key, "")
}

// peek implements Peek for a request that names plan, which may be empty.
func (l *Limiter) peek(ctx context.Context, key, plan string) (Decision, error) {
	e := l.edge
	part := &tkcoordv1.ChargePart{Policy: l.policy, Cost: 1, Plan: plan}
	part.Key, part.Shortened = sentKey(key)
	req := &tkcoordv1.ChargeRequest{
		Parts: []*tkcoordv1.ChargePart{part}, Mode: tkcoordv1.ChargeMode_CHARGE_MODE_TEST, ClusterId: e.clusterID(), Strict: true,
	}
	var res *tkcoordv1.ChargeResponse
	sentAt := e.now()
	err := cmp.Or(l.err, checkPlanName(plan), e.knownError())
	if err == nil {
		res, err = retryCall(ctx, &e.cfg, e.cfg.AttemptTimeout, func(ctx context.Context) (*tkcoordv1.ChargeResponse, error) {
			return callService(ctx, e.nodes, req, tkcoordv1.NewChargesClient, tkcoordv1.ChargesClient.Charge)
		})
	}
	if err != nil {
		return Decision{}, fmt.Errorf("peek %q under policy %q: %w", abbreviate(key), abbreviate(l.policy), err)
	}
	d := l.decodeDecision(res, 0, res.Decision)
	if k := l.keys.find(keyName(key)); k != nil {
		k.includeLease(&d, plan, sentAt)
	}
	return d, nil
}

// includeLease corrects d, the cluster's response to a peek with the given plan, by what only this edge knows: the
// admissions that it has not reported yet and, without a plan, the credits that it holds. The peek was sent at
// sentAt on the edge's clock.
func (k *Key) includeLease(d *Decision, plan string, sentAt clock.Nanos) {
	atCluster := d.Remaining
	if plan == "" {
		k.limiter.correctRemaining(k.name, d, sentAt)
	}
	k.edge.mu.Lock()
	defer k.edge.mu.Unlock()
	lease := k.lease.Load()
	if lease == nil || !k.leaseCountsIn(d, k.edge.now()) {
		return
	}
	if d.wouldDeny() && !d.properties().HeldElsewhere { // The credits of this edge cannot reverse the denial.
		return
	}
	unreported := int64(lease.Used() - k.reportInFlight.In(lease.Window()).Used)
	if plan != "" { // The key's estimate is for another limit.
		d.Remaining, d.Held = max(0, d.Remaining-unreported), int64(k.held(k.edge.now()))
	}
	switch {
	case d.Held > 0 && plan == "":
		d.Allowed, d.Reason, d.RetryAfter, d.Remaining = true, ReasonNone, 0, max(d.Remaining, d.Held)
	case unreported > 0 && unreported >= atCluster:
		d.Remaining = 0
		d.Allowed, d.Reason, d.RetryAfter = false, ReasonLimit, cmp.Or(time.Duration(k.status.Load().timeToRefill(1)), d.ResetAfter)
	case !d.wouldDeny():
		d.Remaining = max(d.Remaining, 1)
	}
	if d.Unenforced {
		d.Allowed, d.Shadow = true, d.Reason != ReasonNone
	}
}
