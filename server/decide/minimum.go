package decide

import (
	"context"
	"errors"
	"slices"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
	"github.com/tkcoord/tkcoord/transport"
)

// The root cannot spend a region's guaranteed minimum. So when the root cannot be reached, is on a
// recovery hold, or has nothing left but the minimums, the region tries to pay for the forwarded
// request itself; see fsm.Charge.FromMinimum. If that fails too, the first outcome stands.

// canSpendMinimum reports whether q is of a kind that a minimum can pay for.
func (q *request) canSpendMinimum() bool {
	return q.isKnown && q.Mode != fsm.ModeTest && q.Reservation == nil && (q.every(q.isIncurred) || !q.some(q.isIncurred))
}

// mayNeedMinimum reports whether q has failed with err because the region is cut off, and a
// guaranteed minimum of this region or of one above it may still admit q.
func (d *Decider) mayNeedMinimum(q *request, err error) (may bool) {
	if errors.Is(err, region.ErrParentUnreachable) && q.canSpendMinimum() && d.cluster.InRegion() {
		d.replica.Query(func(m *fsm.Machine) { may = m.Minimums().Has(q.Parts[0].Policy) })
	}
	return may
}

// minimumMayPay reports whether spendMinimum may find credits for a part of q, as far as this node knows.
func (d *Decider) minimumMayPay(q *request) (may bool) {
	if q.canSpendMinimum() && !q.hasTriedMinimum() {
		now := d.replica.Now()
		d.replica.Query(func(m *fsm.Machine) {
			may = q.some(func(i int) bool { return m.Minimums().MayCover(q.Parts[i].Policy, q.Parts[i].Key, now) })
		})
	}
	return may
}

// spendMinimum takes the outcome of forwarding q to the root, and returns the outcome after the
// region's minimums have paid for what they can.
func (d *Decider) spendMinimum(ctx context.Context, q *request, atRoot Result, rootErr error) (Result, error) {
	res := atRoot
	switch {
	case ctx.Err() != nil || !q.canSpendMinimum() || q.hasTriedMinimum():
		return atRoot, rootErr
	case errors.Is(rootErr, region.ErrParentUnreachable) || errors.Is(rootErr, transport.ErrOutcomeUnknown):
		res = Result{Decisions: d.undecidedParts(q, NoAnswer)}
	case rootErr != nil || !slices.ContainsFunc(res.Decisions, func(x strategy.Decision) bool { return x.WouldDeny() }):
		return atRoot, rootErr
	}
	areSeparate := q.Mode == fsm.ModeEach || q.every(q.isIncurred) || q.every(q.isAlternative)
	g := group{name: "minimum", parts: d.partsForMinimum(q, res.Decisions, areSeparate)}
	if len(g.parts) == 0 {
		return atRoot, rootErr
	}
	spend := q.subset(g)
	spend.separateParts()
	if !areSeparate { // Alternatives among required parts must be covered too.
		spend.Mode = fsm.ModeAll
	}
	spend.FromMinimum, spend.Once.IsOptional = true, spend.Once.Key != ""
	paid, err := spend.send(ctx, d.cluster.Execute)
	isCovered := func(x strategy.Decision) bool { return x.Allowed && x.ResetAt != 0 }
	if err != nil || !slices.ContainsFunc(paid.Decisions, isCovered) {
		return atRoot, rootErr
	}
	for n, i := range g.parts {
		if !isCovered(paid.Decisions[n]) {
			continue
		}
		res.Decisions[i] = paid.Decisions[n]
		if len(res.Balances) > 0 {
			res.Balances[i] = fsm.Balance{Net: escrow.Credits(paid.Decisions[n].Remaining)}
		}
	}
	res.Wait, res.Index, res.Clock = nil, paid.Index, paid.Clock
	return res, nil
}

// hasTriedMinimum reports whether the region's log has already found that the minimum does not
// cover q. That is so for a request with one part under a policy that spends its minimum first.
func (q *request) hasTriedMinimum() bool {
	return len(q.Parts) == 1 && q.Mode == fsm.ModeAll && q.policies[0].SpendsMinimumFirst() && q.beginsInOwnLog()
}

// partsForMinimum returns the indexes of the parts that the minimums should pay for, given the
// root's decisions. That is none if the node's replica shows that the minimums are used up.
// areSeparate is true if each part is paid by itself.
func (d *Decider) partsForMinimum(q *request, decisions []strategy.Decision, areSeparate bool) (indexes []int) {
	if q.admits(decisions) && q.some(func(i int) bool { return q.isAlternative(i) && !q.isIncurred(i) && !decisions[i].WouldDeny() }) {
		return nil
	}
	// The root has charged no part of a request that it has denied.
	needsAll, now := !areSeparate && !q.admits(decisions), d.replica.Now()
	d.replica.Query(func(m *fsm.Machine) {
		minimums := m.Minimums()
		for i, p := range q.Parts {
			// The root withholds the minimums from the limits that it knows, which a request may
			// lower.
			namesNumber := p.Limit != 0 || p.Requested.Limit != 0
			mayPay := leavesMinimum(q.policies[i].Policy, &decisions[i]) || needsAll && !decisions[i].WouldDeny()
			// A retry must get the stored response, even if the first attempt has used up the
			// minimum.
			if mayPay && !namesNumber && (minimums.MayCover(p.Policy, p.Key, now) || q.Once.mayRepeat() && minimums.Has(p.Policy)) {
				indexes = append(indexes, i)
			} else if needsAll && !decisions[i].Unenforced {
				indexes = nil
				return
			}
		}
	})
	return indexes
}

// leavesMinimum reports whether x is a denial under p, enforced or not, that does not rule out the
// minimum.
func leavesMinimum(p *policy.Policy, x *strategy.Decision) bool {
	switch x.Reason {
	case strategy.ReasonUnavailable, strategy.ReasonRecovering, strategy.ReasonLeasedElsewhere:
		return x.WouldDeny()
	case strategy.ReasonLimit, strategy.ReasonFairShare: // The tenants' budget at the root excludes the minimums.
		return x.WouldDeny() && p.Kind == policy.FairShare
	default:
		return false
	}
}
