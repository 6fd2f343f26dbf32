package fsm

import (
	"encoding/binary"
	"fmt"
	"iter"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// During a recovery hold, every key of a strategy without windows starts as exhausted; see
// rateEngine.lostUsage. The states that the recovered state had are set aside, and replace that
// assumed usage if the policy is reopened.

// recoveredRateTable describes the table of the rate states that a recovery has set aside. No
// decision reads them.
var recoveredRateTable = tableSpec[rateState]{
	name: "recovered rate state", record: recordRecoveredRate, shards: budgetShards, clone: rateTable.clone,
	table:  func(s *state) **cow.Table[rateState] { return &s.rates.recovered },
	append: rateTable.append, read: rateTable.read, verifiesAlone: true,
	size: rateTable.size, attribution: rateTable.attribution,
	validate: func(m *Machine, key string, c *rateState) error {
		if m.recovery.At == 0 || c.removableAt() == 0 {
			return fmt.Errorf("recovered rate state %q is empty, or the cluster was never recovered", key[4:])
		}
		return nil
	},
	expiresAt: func(m *Machine, c *rateState) clock.Millis {
		if m.isOrphaned(c.policy) {
			return 0
		}
		return c.removableAt()
	},
	onRemove:       func(*Machine, *rateState) {},
	encodedInImage: true,
	hooks:          hooks{ignoredByIdle: true, rarelyExpires: true, expiresWithPolicy: true},
}

// policyOfState returns the policy that uses the rate state with the given table key, or nil if the
// state is an orphan. The caller must not modify the policy.
func (e *rateEngine) policyOfState(tableKey string) *policyState {
	id := binary.BigEndian.Uint32([]byte(tableKey[:4]))
	if p := e.m.owner(id); p != nil && p.statesID == id && p.rate != nil {
		return p
	}
	return nil
}

// rateOfState returns the strategy for the key of a rate state, for requests that name no plan.
func (e *rateEngine) rateOfState(p *policyState, tableKey string) keyRate {
	return e.rateForRead(p, e.m.plainKey(p, []byte(tableKey[4:])))
}

// storeState stores the rate state of a key that has none, unless the state has no effect.
func (e *rateEngine) storeState(p *policyState, tableKey string, c rateState) {
	if c.removableAt() > e.m.now {
		cow.Put(e.states, []byte(tableKey), &c)
		e.m.editPolicy([]byte(p.Name)).Counters.states++
		e.countIfPending([]byte(tableKey), 1)
	}
}

// recoverFrom carries the usage of keys across a recovery. old is the engine, and before is the
// cluster clock, in the state that is being recovered. Reserved units count as used, and leased ones as assumed.
func (e *rateEngine) recoverFrom(old *rateEngine, before clock.Millis) {
	now := e.m.now
	keep := func(key string, c rateState) {
		p := e.policyOfState(key)
		if p == nil {
			return
		}
		by := e.rateOfState(p, key).counter
		if u := cow.Get(old.pending, []byte(key)).units(); u.Leased+u.Reserved > 0 {
			by.Consume(&c.State, int64(before), strategy.Cost(u.Leased+u.Reserved))
			e.assume(p, e.m.plainKey(p, []byte(key[4:])), escrow.Credits(u.Leased), min(before, now))
		}
		if now < before { // The instants in the state would block the key until the clock has caught up.
			used := strategy.RoundUp(strategy.Used(by, &c.State, int64(before)))
			c = rateState{policy: c.policy}
			addUnits(by, &c.State, now, used)
		}
		if c.removableAt() > now {
			cow.Put(e.recovered, []byte(key), &c)
		}
	}
	for key, c := range cow.Sorted(old.states) {
		keep(key, rateState{c.Clone(), c.policy, c.keptUntil})
	}
	for key, x := range cow.Sorted(old.pending) {
		if cow.Get(old.states, []byte(key)) == nil {
			keep(key, rateState{policy: x.policy})
		}
	}
}

func addUnits(by strategy.Strategy, s *strategy.State, now clock.Millis, units int64) {
	if units > 0 {
		by.Consume(s, int64(now), strategy.Cost(units))
	}
}

// An incurredUsage is the part of a key's usage that a recovery hold has not assumed.
type incurredUsage struct {
	tableKey string
	units    int64
}

// incurredUnits returns the units in c, the rate state of a key or nil, beyond those that a recovery hold
// assumes at now. isHeld is false if the hold assumes none, or if a reset or a refund has corrected c.
func (e *rateEngine) incurredUnits(p *policyState, key []byte, c *rateState, now clock.Millis) (units int64, isHeld bool) {
	r, at := e.rateForRead(p, e.m.plainKey(p, key)), int64(max(now, p.exhaustedAt))
	lost := e.lostUsage(p, key, r, now)
	switch {
	case int64(now) >= lost.Expires(), c != nil && c.keptUntil != 0:
		return 0, false
	case c == nil:
		return 0, true
	}
	assumed := lost.State(r.counter, at)
	return strategy.RoundUp(max(0, strategy.Used(r.counter, &c.State, at)-strategy.Used(r.counter, &assumed, at))), true
}

// unitsSinceRecovery returns the result of incurredUnits for the key of a part.
func (e *rateEngine) unitsSinceRecovery(x *part) int64 {
	units, _ := e.incurredUnits(x.policy, x.key, cow.Get(e.states, newTableKey(x.policy.statesID, x.key)), e.m.now)
	return units
}

// setAsideUncounted adds to the recovered state of a key on hold the share of an incurred cost that its rate state has not
// taken. The usage that the hold assumes may by itself reach the bound on a key's debt. before is the result of
// unitsSinceRecovery from before the part was counted.
func (e *rateEngine) setAsideUncounted(x *part, before int64) {
	p, tableKey := x.policy, newTableKey(x.policy.statesID, x.key)
	state := cow.Get(e.states, tableKey)
	after, isHeld := e.incurredUnits(p, x.key, state, e.m.now)
	if state == nil || !isHeld || after-before >= x.cost {
		return
	}
	c := e.stateFromSketch(p, string(tableKey))
	if kept := cow.Get(e.recovered, tableKey); kept != nil {
		c = rateState{kept.Clone(), kept.policy, kept.keptUntil}
	}
	addUnits(e.rateOfState(p, string(tableKey)).counter, &c.State, e.m.now, x.cost-max(0, after-before))
	if c.removableAt() > e.m.now {
		cow.Put(e.recovered, tableKey, &c)
	}
}

// stateFromSketch returns the rate state with which a key that has none would start if its policy were not on hold.
func (e *rateEngine) stateFromSketch(p *policyState, tableKey string) rateState {
	reopened := *p
	reopened.usageAfterRecovery, reopened.exhaustedAt = strategy.Summary{}, 0
	s, _ := e.stateOfNewKey(&reopened, e.m.plainKey(p, []byte(tableKey[4:])), e.rateOfState(p, tableKey), e.m.now)
	return rateState{State: s, policy: p.statesID}
}

// withoutAssumedUsage returns what a key has really used, given the usage in its state. During a recovery
// hold, that is the usage that the recovery has set aside, plus the units that the key has used since. It
// may run on a View.
func (e *rateEngine) withoutAssumedUsage(p *policyState, key []byte, used escrow.Credits) escrow.Credits {
	tableKey, now := newTableKey(p.statesID, key), e.m.now
	units, isHeld := e.incurredUnits(p, key, cow.Get(e.states, tableKey), now)
	if !isHeld {
		return used
	}
	if c := cow.Get(e.recovered, tableKey); c != nil {
		r := e.rateForRead(p, new(e.m.resolveKey(p, key, policy.Requested{}, now)))
		units += strategy.RoundUp(strategy.Used(r.counter, &c.State, int64(now)))
	}
	return min(escrow.Credits(units), escrow.MaxCredits)
}

// takeStates removes those of the given rate states that include assumed usage at now, for the policies that
// match. It returns the rest of their usage. A state that a reset or a refund has corrected stays.
func (e *rateEngine) takeStates(states iter.Seq2[string, *rateState], now clock.Millis, match func(*policyState) bool) []incurredUsage {
	var all []incurredUsage
	for key, c := range states {
		p := e.policyOfState(key)
		if p == nil || !match(p) {
			continue
		}
		if units, isHeld := e.incurredUnits(p, []byte(key[4:]), c, now); isHeld {
			all = append(all, incurredUsage{key, units})
		}
	}
	for _, u := range all {
		e.m.forgetState(cow.Get(e.states, []byte(u.tableKey)).policy)
		cow.Delete(e.states, []byte(u.tableKey))
		e.countIfPending([]byte(u.tableKey), -1)
	}
	return all
}

// restoreShards calls restoreShard for the shards in [from, to), and stops early once it has visited maxRecords records.
// It returns the shard at which to continue, and what is left of maxRecords.
func (e *rateEngine) restoreShards(match func(*policyState) bool, from, to, maxRecords int) (next, left int) {
	if e.m.recovery.At == 0 {
		return to, maxRecords
	}
	for next = from; ; next++ {
		next = cow.NextShard(e.states, next, cow.NextShard(e.recovered, next, to))
		if next == to || maxRecords <= 0 {
			return next, maxRecords
		}
		maxRecords -= cow.ShardLen(e.states, next) + cow.ShardLen(e.recovered, next)
		e.restoreShard(match, next)
	}
}

// restoreShard replaces the assumed usage of the keys of the matching policies in one shard by the usage that
// the recovered state had. The keys keep what they have used since the recovery. The caller must end their holds.
func (e *rateEngine) restoreShard(match func(*policyState) bool, shard int) {
	incurred := e.takeStates(cow.SortedShard(e.states, shard), e.m.now, match)
	var restored []string
	for key := range cow.SortedShard(e.recovered, shard) {
		if p := e.policyOfState(key); p != nil && match(p) {
			restored = append(restored, key)
		}
	}
	for _, key := range restored {
		if c := cow.Get(e.recovered, []byte(key)); cow.Get(e.states, []byte(key)) == nil {
			e.storeState(e.policyOfState(key), key, rateState{c.Clone(), c.policy, c.keptUntil})
		}
		cow.Delete(e.recovered, []byte(key))
	}
	for _, u := range incurred {
		p, key := e.policyOfState(u.tableKey), []byte(u.tableKey)
		by := e.rateOfState(p, u.tableKey).counter
		if c := cow.Edit(e.states, key); c != nil {
			addUnits(by, &c.State, e.m.now, u.units)
			continue
		}
		c := e.stateFromSketch(p, u.tableKey)
		addUnits(by, &c.State, e.m.now, u.units)
		e.storeState(p, u.tableKey, c)
	}
}

// takeIncurred prepares for a clock step from before, which postpones the instant at which the keys
// count as exhausted. A reported cost may have stored the earlier instant in a key's state.
// takeIncurred removes such states, and chargeIncurred creates them again after the step.
func (e *rateEngine) takeIncurred(before clock.Millis) []incurredUsage {
	if !e.awaitsExhaustion(before) {
		return nil
	}
	return e.takeStates(cow.Sorted(e.states), before, func(p *policyState) bool { return before < p.exhaustedAt })
}

// awaitsExhaustion reports whether the instant at which the keys of some policy count as exhausted is after now.
// That is so only during the first seconds after a recovery.
func (e *rateEngine) awaitsExhaustion(now clock.Millis) bool {
	if e.m.recovery.At == 0 || now > e.m.recovery.Began+e.m.settings.pendingLeaseTTL() {
		return false
	}
	for _, p := range cow.All(e.m.policies) { // any order: the result is the same
		if now < p.exhaustedAt {
			return true
		}
	}
	return false
}

// checkMayStep returns an error if takeIncurred would have to visit too many states. A step succeeds at the latest
// when the leases of the lost cluster have expired.
func (e *rateEngine) checkMayStep() error {
	if e.states.Len() > e.m.maxScan() && e.awaitsExhaustion(e.m.now) {
		return fmt.Errorf("the clock cannot step in the first %d ms after a recovery, because %d keys have a rate state: %w",
			e.m.settings.pendingLeaseTTL(), e.states.Len(), ErrExhausted)
	}
	return nil
}

// chargeIncurred charges the results of takeIncurred to keys that start as exhausted.
func (e *rateEngine) chargeIncurred(all []incurredUsage) {
	for _, u := range all {
		p := e.policyOfState(u.tableKey)
		r, c := e.rateOfState(p, u.tableKey), rateState{policy: p.statesID}
		c.State, _ = e.stateOfNewKey(p, e.m.plainKey(p, []byte(u.tableKey[4:])), r, e.m.now)
		addUnits(r.counter, &c.State, e.m.now, u.units)
		e.storeState(p, u.tableKey, c)
	}
}
