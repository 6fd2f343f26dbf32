package fsm

import (
	"cmp"
	"slices"

	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// decideEach decides each requested part as a request of its own. A region gives the zero decision to each part that it
// leaves to the root.
func (c *charging) decideEach(res *Result) error {
	for i := range c.requested {
		if q := &c.requested[i]; q.isIncurred { // No escrow pays for such a part, so the earlier parts do not matter.
			c.substituteIfUncovered(q)
		}
	}
	if err := c.checkCountable(); err != nil {
		return err
	}
	if c.canWait && c.hasCost && len(c.requested) > 1 {
		// A later part could not wait after an earlier one was charged, so all recalls must come first.
		res.Wait = c.recallForEach(res)
		if res.Wait != nil {
			return nil
		}
		c.canWait = false
	}
	for i := range c.requested {
		if i%cow.PrefetchBatch == 0 && len(c.requested) > 1 {
			c.prefetchRecords(c.requested[i:min(i+cow.PrefetchBatch, len(c.requested))])
		}
		q := &c.requested[i]
		c.substituteIfUncovered(q)
		if q.isRemote() {
			c.decideRemotePart(res, i)
			continue
		}
		c.dropParts()
		c.addPart(q)
		res.Wait = cmp.Or(res.Wait, c.decideParts())
		if c.exceedsHalf {
			c.report(res, i, strategy.Decision{}, Balance{})
			continue
		}
		c.report(res, i, c.parts[0].Decision, c.parts[0].balance)
	}
	return nil
}

// prefetchRecords prefetches the records of those parts that have the policy of the first one.
func (c *charging) prefetchRecords(parts []requestedPart) {
	p := parts[0].policy
	counter := c.m.counterOf(p)
	for i := range parts {
		if parts[i].policy == p {
			counter.expect(counter.locate(p, parts[i].key))
		}
	}
	counter.prefetch()
}

// recallForEach recalls the leased credits that the requested parts need, each on top of those before it. If a part must
// wait, recallForEach returns the first wait, and reports its denial for all parts. A part in shadow mode makes the
// charge wait only if all parts are in shadow mode.
func (c *charging) recallForEach(res *Result) (wait *Wait) {
	mayWait := func(q requestedPart) bool {
		return !q.policy.inherited && (q.policy.hasUnspentLeases() || c.m.delegations.isDelegated(q.policy, q.key))
	}
	if !slices.ContainsFunc(c.requested, mayWait) {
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
		// All tenants of a fair share draw on one budget, so one recall serves them all.
		isRecalled := wait != nil && wait.Policy == p.Name && p.Kind == policy.FairShare
		if !mayWait(*q) || isRecalled {
			continue
		}
		mayDelayCharge := isAllInShadow || !q.isShadow
		if w, d := c.recallForPart(); w != nil && wait == nil && mayDelayCharge {
			wait, denial = w, d
		}
	}
	for i := 0; wait != nil && i < len(c.requested); i++ {
		c.report(res, i, denial, Balance{})
	}
	return wait
}

// recallForPart tests the only part in c.parts under each of its windows, and starts the recalls that it needs. It returns the first
// wait, with the denial for a request that cannot wait.
func (c *charging) recallForPart() (*Wait, strategy.Decision) {
	c.addWindows()
	for i := range c.parts {
		x := &c.parts[i]
		c.testPart(x)
		if x.isOnHold || x.isBlocked() {
			break
		}
		if wait := cmp.Or(x.returnWait, c.m.counterOf(x.policy).recall(x)); wait != nil {
			return wait, x.Decision
		}
	}
	return nil, strategy.Decision{}
}

// A keyOfPolicy identifies one key of one policy in a map.
type keyOfPolicy struct {
	policy *policyState
	key    string
}
