package decide

import (
	"context"
	"slices"

	"github.com/tkcoord/tkcoord/strategy"
)

// askRootForIncurred is like askRoot for a request whose parts are all incurred. The root cannot
// spend a region's guaranteed minimum. So under a policy that spends its minimum first, the
// region's log pays what it can, and only the rest of the cost is forwarded.
func (d *Decider) askRootForIncurred(ctx context.Context, q *request) (Result, error) {
	paidFirst, _ := q.partition(func(i int) bool {
		return q.isKnown && q.policies[i].RegionMinimum > 0 && q.policies[i].SpendsMinimumFirst() && !q.namesLimit(i)
	})
	if len(paidFirst) == 0 {
		return d.askRoot(ctx, q)
	}
	first := group{name: "minimum first", parts: paidFirst}
	inRegion := q.subset(first)
	inRegion.separateParts()
	paid, err := d.askLog(ctx, inRegion)
	if err != nil {
		return Result{}, err
	}
	res := Result{Decisions: make([]strategy.Decision, len(q.Parts))}
	res.merge(first, &paid)
	// The region's log leaves the decision of a part that it has not covered empty.
	uncovered, _ := q.partition(func(i int) bool { return res.Decisions[i].ResetAt == 0 })
	if len(uncovered) == 0 {
		return res, nil
	}
	rest := group{name: "rest", parts: uncovered}
	atRoot := q.subset(rest)
	for n, i := range uncovered {
		if slices.Contains(paidFirst, i) {
			atRoot.Parts[n].Cost = -int64(res.Balances[i].Net)
		}
	}
	decided, err := d.askRoot(ctx, atRoot)
	if err != nil {
		return Result{}, err
	}
	res.merge(rest, &decided)
	for _, i := range paidFirst {
		// This keeps recheckIncurred from asking again. The region would answer from its minimum,
		// which says nothing about the debt at the root.
		res.Balances[i].Leased = 0
	}
	return res, nil
}

// recheckIncurred updates the decisions of the incurred parts that were denied while credits of
// their keys were leased. Such a denial recalls the credits, and the part is allowed if the
// returned credits cover its cost. A command that has counted a cost cannot wait for the recall, so
// recheckIncurred sends one without costs. A part stays denied if a holder does not respond in
// time, because that holder may have spent the credits.
func (d *Decider) recheckIncurred(ctx context.Context, q *request, res *Result) {
	if len(res.Balances) == 0 || !q.isKnown || !q.some(q.owesCost) || !q.every(q.isIncurred) {
		return
	}
	waiting, _ := q.partition(func(i int) bool {
		// A key that was exhausted before this cost stays denied, whatever the holders return.
		b := res.Balances[i]
		return res.Decisions[i].WouldDeny() && b.Leased > 0 && int64(b.Net+b.Leased)+q.Parts[i].Cost > 0
	})
	if len(waiting) == 0 {
		return
	}
	probe := q.subset(group{parts: waiting})
	probe.separateParts()
	probe.Once = Once{}
	for n := range probe.Parts {
		probe.Parts[n].Cost = 0
	}
	after, err := d.askOwner(ctx, probe)
	if err != nil || len(after.Balances) == 0 {
		return
	}
	for n, i := range waiting {
		decision, net, cost := after.Decisions[n], int64(after.Balances[n].Net), q.Parts[i].Cost
		if cost > 0 && decision.ResetAt != res.Decisions[i].ResetAt {
			continue // There is no new result for the window that was charged.
		}
		// The cost may have taken exactly the last credit, or may be the one that crosses the
		// limit.
		if cost > 0 && (net == 0 || q.Parts[i].Crossing && net+cost > 0) {
			decision.Allowed, decision.Reason, decision.RetryAfter = true, strategy.ReasonNone, 0
		}
		res.Decisions[i], res.Balances[i] = decision, after.Balances[n]
	}
}
