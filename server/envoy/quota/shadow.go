package quota

import (
	"context"
	"math"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/internal/edgehook"
)

// Under a policy in shadow mode, Envoy gets more tokens than it can spend, and no credits stand behind them.
// The node charges the requests afterwards, when Envoy reports them. Those that the limit does not cover
// are the ones that enforcement would have denied.

const (
	// shadowTTL is the TTL of an assignment in shadow mode. Each usage report renews the assignment.
	shadowTTL = 3 * reportInterval
	// shadowTokens is the size of such an assignment, the largest that Envoy accepts.
	shadowTokens = math.MaxUint32
)

func (b *bucket) isInShadow() bool { return b.resolved != nil && b.resolved.Shadow }

// serveInShadow renews the assignments of buckets in shadow mode, and then charges their debts.
func (st *stream) serveInShadow(ctx context.Context, buckets []*bucket) error {
	if len(buckets) == 0 {
		return nil
	}
	var res envoyv1.QuotaResponse
	var indebted []*bucket
	var requests []edgehook.GrantRequest
	now := st.now()
	for _, b := range buckets {
		res.BucketAction = appendAssignment(res.BucketAction, b.id, shadowTokens, shadowTTL)
		b.recordAssignment(b.handle, 0, now) // This lets the tokens from before shadow mode be settled.
		b.resetTokens(0, now, now, shadowTTL)
		b.outdated, b.requestedAt, b.tokensEnd = false, now, now+shadowTTL
		st.reschedule(b, now)
		if b.debt > 0 {
			indebted = append(indebted, b)
			requests = append(requests, edgehook.GrantRequest{Policy: b.policy, Key: b.key, Want: b.debt})
		}
	}
	if err := st.conn.Send(&res); err != nil || len(requests) == 0 {
		return err
	}
	for i, grant := range st.delegator.RequestGrants(ctx, requests) {
		if grant.Err == nil { // Otherwise the debt stays until the next usage report.
			st.payInShadow(indebted[i], &grant)
		}
	}
	return nil
}

// payInShadow pays the debt of a bucket in shadow mode from a grant, and reports the requests that the limit
// does not cover.
func (st *stream) payInShadow(b *bucket, grant *edgehook.Grant) {
	st.recordGrant(b, grant)
	paid := min(b.debt, grant.Credits)
	grant.Handle.Use(paid)
	grant.Handle.Return(grant.Credits - paid)
	// The cluster may have granted less than it has left, for example during a recall.
	unpaid := b.debt - paid
	b.debt = min(unpaid, grant.Left)
	if n := unpaid - b.debt; n > 0 && st.cfg.Shadowed != nil {
		st.cfg.Shadowed(b.resolved, b.key, n)
	}
}
