package fsm

import (
	"cmp"
	"slices"

	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// decideEach decides each requested part as a request of its own. A part under an inherited policy must be incurred.
func (c *charging) decideEach(res *Result) {
	if c.canWait && c.hasCost && len(c.requested) > 1 {
		// A later part could not wait after an earlier one was charged, so all recalls must come first.
		res.Wait = c.recallForEach(res)
		if res.Wait != nil {
			return
		}
		c.canWait = false
	}
	for i := range c.requested {
		if i%cow.PrefetchBatch == 0 && len(c.requested) > 1 {
			c.prefetchRecords(c.requested[i:min(i+cow.PrefetchBatch, len(c.requested))])
		}
		q := &c.requested[i]
		if q.policy.inherited {
			d, balance := c.m.regions.payIncurred(q)
			c.report(res, i, d, balance)
			continue
		}
		c.dropParts()
		c.addPart(q)
		res.Wait = cmp.Or(res.Wait, c.decideParts())
		c.report(res, i, c.parts[0].Decision, c.parts[0].balance)
	}
}

// prefetchRecords prefetches the records of those parts that have the policy of the first one.
func (c *charging) prefetchRecords(parts []requestedPart) {
	p := parts[0].policy
	counter := c.m.counterOf(p)
	for i := range parts {
		if parts[i].policy == p {
			counter.prefetcher().Expect(counter.locate(p, parts[i].key))
		}
	}
	counter.prefetcher().Prefetch()
}

// recallForEach recalls the leased credits that the requested parts need, each on top of those before it. If a part must
// wait, recallForEach returns the first wait, and reports its denial for all parts. A part in shadow mode makes the
// charge wait only if all parts are in shadow mode.
func (c *charging) recallForEach(res *Result) (wait *Wait) {
	if !slices.ContainsFunc(c.requested, func(q requestedPart) bool { return q.policy.mayRecallLeases() }) {
		return nil
	}
	var denial strategy.Decision
	isAllInShadow := areInShadow(c.requested)
	ofKey, ofPolicy := make(map[keyOfPolicy]int64, len(c.requested)), make(map[*policyState]int64)
	for i := range c.requested {
		q := &c.requested[i]
		p, id := q.policy, keyOfPolicy{q.policy, string(q.key)}
		c.dropParts()
		x := c.addPart(q)
		x.ahead, x.aheadInBudget = ofKey[id], ofPolicy[p]-ofKey[id]
		ofKey[id], ofPolicy[p] = min(ofKey[id]+q.cost, strategy.MaxCost), min(ofPolicy[p]+q.cost, strategy.MaxCost)
		if !p.mayRecallLeases() || wait != nil && wait.Policy == p.Name && p.Kind == policy.FairShare { // All tenants draw on one budget.
			continue
		}
		c.m.testPart(x, c.now)
		if x.isOnHold || x.isBlocked() {
			continue
		}
		if w := c.m.counterOf(p).recall(x); w != nil && wait == nil && (isAllInShadow || !x.isShadow) {
			wait, denial = w, x.Decision
		}
	}
	for i := 0; wait != nil && i < len(c.requested); i++ {
		c.report(res, i, denial, Balance{})
	}
	return wait
}

// A keyOfPolicy identifies one key of one policy in a map.
type keyOfPolicy struct {
	policy *policyState
	key    string
}
