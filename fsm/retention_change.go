package fsm

import (
	"cmp"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// A methodChange is the change of one policy, or one window of a policy, to another counting method or to none.
type methodChange struct {
	// before is the policy before the change. It is valid until the table of policies changes.
	before *policyState
	name   string
	// after is nil if the change deletes the policy.
	after *policy.Policy
	// keys lists the keys that have a record in an engine's table, sorted, after listKeys.
	keys []string
}

// A countRestorer is an engine that can take over a retained count.
type countRestorer interface {
	// restoreCount makes c count for a key of p, which has just returned to the method of c. It ignores maxKeys.
	restoreCount(p *policyState, k *locatedKey, c *keyCount)
}

// listMethodChanges returns the parts of c, which must include its windows, that delete a policy, add a deleted
// one again, or change what a policy counts. It ignores inherited policies, and may run on a View.
func (e *retentionEngine) listMethodChanges(c Policies) (all []methodChange) {
	seen := make(map[string]bool) // A plan may repeat a name, and must not get a list of keys for each repetition.
	add := func(name string, after *policy.Policy) {
		p := e.m.policies.Get([]byte(name))
		if p == nil || p.inherited || seen[name] {
			return
		}
		seen[name] = true
		if p.deleted || after == nil || p.method() != methodOf(after) || p.CountsKeys() != after.CountsKeys() {
			all = append(all, methodChange{before: p, name: name, after: after})
		}
	}
	for i := range c.Put {
		add(c.Put[i].Name, &c.Put[i])
	}
	for _, name := range c.Delete {
		add(name, nil)
	}
	return all
}

// listKeys sets the keys of each change. It visits each table once, however many changes there are, and may
// run on a View.
func (e *retentionEngine) listKeys(changes []methodChange) {
	keys := make(keyLists)
	for _, c := range changes {
		if p := c.before; p.Counters.keys+p.Counters.states > 0 || p.pendingKeys > 0 || p.exhaustedAt != 0 || e.stored(p) != nil {
			keys[p.id], keys[p.statesID] = nil, nil
		}
	}
	if len(keys) == 0 {
		return
	}
	e.m.ledgers.collectKeys(keys)
	e.m.rates.collectKeys(keys)
	e.m.tokens.collectKeys(keys)
	e.m.fair.collectKeys(keys)
	collectKeys(e.keys, keys)
	for i := range changes {
		c := &changes[i]
		c.keys = slices.Concat(keys[c.before.id], keys[c.before.statesID])
		slices.Sort(c.keys)
		c.keys = slices.Compact(c.keys)
	}
}

// retain copies the counts that c, which must include its windows, is about to restart. The caller must
// apply c, and then pass the result to restore. inherited is true if c comes from this region's parent.
func (e *retentionEngine) retain(c Policies, inherited bool) []methodChange {
	if inherited {
		return nil
	}
	changes := e.listMethodChanges(c)
	e.listKeys(changes)
	for i := range changes {
		if x := e.stored(changes[i].before); x != nil && e.m.now >= x.until { // The sweep has not reached it yet.
			e.dropRecords(x.policy)
			e.policies.Delete(newTableKey(x.policy, ""))
		}
		if !changes[i].before.deleted {
			e.retainPolicy(&changes[i])
		}
	}
	return changes
}

// retainPolicy copies the counts of a policy that is not deleted yet.
func (e *retentionEngine) retainPolicy(c *methodChange) {
	p, now := e.m.policies.Get([]byte(c.name)), e.m.now
	x := retainedPolicy{policy: p.id}
	if old := e.stored(p); old != nil {
		x = *old
	}
	earlier := x
	earlier.methods = slices.DeleteFunc(slices.Clone(x.methods), func(r retainedMethod) bool { return now >= r.until })
	x.methods = slices.Clone(earlier.methods)
	own := x.addMethod(p, c.after != nil || len(c.keys) > 0 || p.Pool != "", now)
	if c.after == nil && p.keyRecords+e.m.penalties.count(p) > 0 {
		x.until = max(x.until, min(now+minRecordRetention, clock.MaxInstant))
	}
	if now >= x.until {
		return
	}
	for _, key := range c.keys {
		if count := e.retainKey(c, &x, &earlier, own, []byte(key)); own != nil {
			own.until = max(own.until, count.end)
		}
	}
	if own != nil && own.until > x.until { // A rate state with a debt outlasts the period.
		x.until = own.until
		for _, key := range c.keys {
			e.editKey(&x, []byte(key), 0)
		}
	}
	tableKey := newTableKey(p.id, "")
	e.policies.PutAt(e.policies.Locate(tableKey), tableKey, &x, x.until)
}

// addMethod adds or renews the present method of p, and returns it. It returns nil if the method is not worth
// retaining, because its period is short or wanted is false.
func (x *retainedPolicy) addMethod(p *policyState, wanted bool, now clock.Millis) *retainedMethod {
	if p.method() == "" || !wanted {
		return nil
	}
	period, end := p.usageLifetime(now)
	if period < minRetainedPeriod {
		return nil
	}
	i := x.find(p.method(), now)
	if i < 0 {
		if len(x.methods) == maxRetainedMethods {
			first := slices.MinFunc(x.methods, func(a, b retainedMethod) int { return cmp.Compare(a.until, b.until) })
			x.methods = slices.DeleteFunc(x.methods, func(r retainedMethod) bool { return r == first })
		}
		x.lastSerial++
		i, x.methods = len(x.methods), append(x.methods, retainedMethod{method: p.method(), serial: x.lastSerial})
	}
	x.methods[i].until, x.until = max(x.methods[i].until, end), max(x.until, end)
	return &x.methods[i]
}

// retainKey adds the new usage of a key to its counts under the methods in earlier, and copies its count under
// own, the present method of its policy. x is the policy's new record. own is nil if it is not retained. retainKey
// returns the copy, which is zero if the key has no count of its own.
func (e *retentionEngine) retainKey(c *methodChange, x, earlier *retainedPolicy, own *retainedMethod, key []byte) keyCount {
	p, now := e.m.policies.Get([]byte(c.name)), e.m.now
	count := e.countOf(p, key, c.after)
	room := e.m.settings.MaxBudgets
	if count.end <= now {
		room = 0
	}
	k := e.editKey(x, key, room)
	if k == nil {
		return keyCount{}
	}
	b := e.m.ledgers.budgetOf(p, key)
	k.syncLedger(earlier, b, now)
	if count.end <= now {
		return keyCount{}
	}
	if p.hasLedgers {
		if !k.ledger.tracks(b) {
			k.addUsage(earlier, count.used, now)
		}
		k.ledger = trackLedger(b)
	} else {
		k.addUsage(earlier, k.usageAboveBase(e.usageOf(p, key), now), now)
	}
	if own == nil {
		return count
	}
	if p.rate == nil && !p.hasLedgers && b != nil && b.isOpen(now) && b.Untracked() == 0 && !p.windowIsStale(b, now) {
		k.ledger = trackedLedger{id: ledgerID(b), leasedFrom: own.serial}
	}
	kept := k.ensureCount(x, own.serial, clock.MaxInstant)
	if p.rate != nil {
		count.end = max(count.end, own.until)
	} else if now < kept.end && kept.end < clock.MaxInstant { // The ledger may be a shorter one that has Fleet leases.
		count.end = max(count.end, kept.end)
	}
	kept.keyCount = count
	return count
}

// countOf returns a key's count under the present method of p. The result is zero if the key has none, or if
// the count is in a pool, which keeps it anyway. after is the policy after the change, or nil.
func (e *retentionEngine) countOf(p *policyState, key []byte, after *policy.Policy) (c keyCount) {
	now := e.m.now
	switch p.method().engine() {
	case inLedger:
		if b := e.m.ledgers.budgetOf(p, key); b != nil && b.isOpen(now) {
			c = keyCount{end: b.Window().End, used: b.counted(), toppedUp: b.adjustments().ToppedUp}
		}
	case inRateState:
		c = e.m.rates.copyCount(p, key, !keepsRateStates(&p.Policy, after))
	case inMeter, inAccount:
		if u := e.usageOf(p, key); u.inUse()+u.ToppedUp > 0 {
			c = keyCount{end: u.ResetAt, used: u.inUse(), toppedUp: u.ToppedUp}
		}
	}
	c.end = min(c.end, clock.MaxInstant)
	return c
}

// usageOf returns the usage from which a key would continue if p had no recovery hold. It may run on a View.
func (e *retentionEngine) usageOf(p *policyState, key []byte) KeyUsage {
	now, k := e.m.now, &locatedKey{key: key}
	if now < p.notBefore {
		reopened := *p
		reopened.notBefore = now
		p = &reopened
	}
	u := e.m.keys.counterOf(p).usageOf(p, k, now)
	if c, isHeld := e.m.rates.heldCount(p, key); isHeld {
		recovered := strategy.Used(e.m.rates.rateForRead(p, k, now).counter, &c.state, int64(now))
		u.Used = escrow.Credits(strategy.RoundUp(recovered)) + c.used
	}
	return u
}

// inUse returns the units that a key has used or that holders have leased, at most escrow.MaxCredits.
func (u KeyUsage) inUse() escrow.Credits { return min(max(0, u.Used+u.Leased), escrow.MaxCredits) }

// usageAboveBase returns the part of u, the usage in a meter, an account or a rate state, that the key's
// counts do not include yet.
func (k *retainedKey) usageAboveBase(u KeyUsage, now clock.Millis) escrow.Credits {
	if now < k.baseEnd {
		return max(0, u.inUse()-k.base)
	}
	return u.inUse()
}

// restore gives back their counts to the keys of the policies that have returned to a retained method.
func (e *retentionEngine) restore(changes []methodChange) {
	for _, c := range changes {
		p := e.m.policies.Edit([]byte(c.name))
		x := e.retained(p, e.m.now)
		if x == nil || p.method() == "" || p.Pool != "" {
			continue
		}
		i := x.find(p.method(), e.m.now)
		for _, key := range c.keys {
			if k := e.editKey(x, []byte(key), 0); k != nil {
				e.restoreKey(p, x, i, k, &locatedKey{key: []byte(key)})
			}
		}
	}
}

// restoreKey restores the count of a key under x.methods[i], the new method of p, unless i is negative. It then
// records which part of the key's usage is not new.
func (e *retentionEngine) restoreKey(p *policyState, x *retainedPolicy, i int, k *retainedKey, key *locatedKey) {
	now := e.m.now
	if p.hasLedgers {
		e.restoreLedger(p, x, i, k, key)
		return
	}
	if i >= 0 {
		if c := k.count(x.methods[i].serial); c != nil && now < c.end {
			e.m.keys.counterOf(p).(countRestorer).restoreCount(p, key, &c.keyCount)
			c.keyCount = keyCount{end: c.end} // The engine has the count from now on.
		}
	}
	u := e.usageOf(p, key.key)
	k.base, k.baseEnd = u.inUse(), min(u.ResetAt, clock.MaxInstant)
}
