package fsm

import "github.com/tkcoord/tkcoord/escrow"

// takeOfMinimum divides a region's minimum under a fair share among its tenants, as the root divides the
// rest. It reports whether the tenant may have cost credits, and counts them unless dryRun is true. Its
// windows are on the region's own clock, so the limit must not depend on it.
func (e *fairEngine) takeOfMinimum(p *policyState, tenant []byte, cost, minimum escrow.Credits, dryRun bool) bool {
	k := e.m.plainKey(p, tenant)
	a, err := e.editAccount(p, k)
	if err != nil {
		return false
	}
	x, q := e.allocatorOf(p), p.fairRequest(k.limit.activeWeight(), cost, e.m.now)
	q.Limit, q.DryRun = minimum, dryRun
	defer e.updateExpiry(p, k.at, a, x)
	return x.Take(&a.Account, &q).Allowed
}

// canWithhold reports whether the tenants of a fair share have left n credits of the current window.
func (e *fairEngine) canWithhold(p *policyState, n escrow.Credits) bool {
	return e.missingCredits(p, n, e.m.now) <= 0
}
