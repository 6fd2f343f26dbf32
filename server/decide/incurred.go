package decide

import (
	"context"

	"github.com/tkcoord/tkcoord/policy/strategy"
)

// askRootForIncurred is like askRoot for a request whose parts are all incurred. The region's log first counts the costs of the keys
// that are at home there, and those that its fallbacks take. Only the rest is forwarded.
func (d *Decider) askRootForIncurred(ctx context.Context, q *request) (Result, error) {
	paidFirst, _ := q.partition(func(i int) bool { return q.mayBeAtHome(i) || q.mayUseFallback(i) })
	if len(paidFirst) == 0 || q.some(q.namesUnknownPlan) {
		return d.askRoot(ctx, q)
	}
	first := group{name: "region first", parts: paidFirst}
	inRegion := q.subset(first)
	inRegion.separateParts()
	paid, err := d.askLog(ctx, inRegion)
	if err != nil {
		return Result{}, err
	}
	res := Result{Decisions: make([]strategy.Decision, len(q.Parts)), Index: paid.Index}
	res.merge(first, &paid)
	return d.askRootForRest(ctx, q, res)
}

// recheckIncurred updates the decisions of the incurred parts that were denied while credits of
// their keys were leased. Such a denial recalls the credits, and the part is allowed if the
// returned credits cover its cost. A command that has counted a cost cannot wait for the recall, so
// recheckIncurred sends one without costs. A part stays denied if a holder does not respond in
// time, because that holder may have spent the credits.
func (d *Decider) recheckIncurred(ctx context.Context, q *request, res *Result) {
	if len(res.Balances) == 0 || !q.isKnown {
		return
	}
	if !q.some(q.owesCost) || !q.every(q.isIncurred) {
		return
	}
	waiting, _ := q.partition(func(i int) bool {
		// A key that was exhausted before this cost stays denied, whatever the holders return.
		b := res.Balances[i]
		recallMayHelp := b.Leased > 0 && int64(b.Net+b.Leased)+q.Parts[i].Cost > 0
		return res.Decisions[i].WouldDeny() && recallMayHelp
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
		crossesLimit := q.Parts[i].Crossing && net+cost > 0
		tookLastCredit := net == 0 || crossesLimit
		if cost > 0 && tookLastCredit {
			decision.Allowed, decision.Reason, decision.RetryAfter = true, strategy.ReasonNone, 0
		}
		decision.ChargedAt = res.Decisions[i].ChargedAt
		res.Decisions[i], res.Balances[i] = decision, after.Balances[n]
	}
}
