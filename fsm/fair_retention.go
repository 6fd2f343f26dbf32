package fsm

func (e *fairEngine) collectKeys(into keyLists) { collectKeys(e.accounts, into) }

// restoreCount implements countRestorer.
func (e *fairEngine) restoreCount(p *policyState, k *locatedKey, c *keyCount) {
	if c.used == 0 {
		return
	}
	tableKey := newTableKey(p.statesID, k.key)
	at := e.accounts.Locate(tableKey)
	a := e.accounts.EditAt(at, tableKey)
	if a == nil {
		a = e.accounts.PutAt(at, tableKey, &account{policy: p.statesID}, 0)
		p.Counters.states++
	}
	l := e.m.keys.limitOf(p, k.key, k.requested, e.m.now)
	x, request := e.allocatorOf(p), p.fairRequest(l.weight(), c.used, e.m.now)
	x.Overdraw(&a.Account, &request)
	a.NextDebt = 0 // The credits were admitted, so they are no debt even if they exceed the tenant's share.
	e.updateExpiry(p, at, a, x)
}
