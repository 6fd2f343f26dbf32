package fsm

import "github.com/tkcoord/tkcoord/escrow"

func (e *tokenEngine) collectKeys(into keyLists) { collectKeys(e.meters, into) }

// restoreCount implements countRestorer for a policy without a pool. The policy's meters are new, so the key has none.
func (e *tokenEngine) restoreCount(p *policyState, located *locatedKey, c *keyCount) {
	if c.used+c.toppedUp == 0 {
		return
	}
	k := e.resolveKey(p, located.key, located.requested, e.m.now)
	x := k.emptyMeter()
	x.Served, x.Adjustments = c.used, escrow.Adjustments{ToppedUp: c.toppedUp}
	tableKey := e.m.tableKey(p.statesID, k.key)
	e.meters.PutAt(e.meters.Locate(tableKey), tableKey, &meter{x, p.statesID}, x.End)
	p.Counters.states++
}
