package fsm

import (
	"slices"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// exportUsage stores the state of a key in l, for a delegation.
func (e *rateEngine) exportUsage(p *policyState, k *resolvedKey, l *homeLimit) {
	if s, _ := e.stateOf(p, k, e.rateFor(p, k), e.m.now); s.Expires() > int64(e.m.now) {
		l.exact.rate = s.Clone()
	}
}

// mergeUsage replaces the state of a delegated key by that of its home plus the root's own costs. The home has counted under the
// limit atHome. mergeUsage modifies home.
func (e *rateEngine) mergeUsage(p *policyState, k *resolvedKey, atHome *keyLimit, home *homeLimit, root *rootHalf) {
	now := int64(e.m.now)
	own, _ := e.stateOf(p, k, e.rateFor(p, k), e.m.now)
	strategy.Halves{
		AtHome: &home.exact.rate, AtRoot: &own, DoubledAtHome: &home.doubled.rate, DoubledAtRoot: &root.doubled.rate,
		RootCosts: int64(root.charged), Limit: int64(max(home.ceiling, p.UnitsAtOnce(k.limit.Size))),
	}.Merge(p.resizedRate(atHome.Size, &e.previous), now)
	if home.exact.rate.Expires() <= now {
		return
	}
	s, err := e.editExactState(p, k, e.rateFor(p, k))
	if err != nil {
		panic("fsm: a delegated key always has room: " + err.Error())
	}
	s.State = home.exact.rate
	if atHome.Size != k.limit.Size {
		strategy.Convert(p.resizedRate(atHome.Size, &e.previous), p.resizedRate(k.limit.Size, &e.builder), &s.State, now)
	}
	e.m.bounds.limitHistory(p.Name, &s.State)
	cow.NoteExpiry(e.states, k.at, s.removableAt())
}

// raiseRecovered raises the usage that a recovery hold has set aside for a key to the given number of units.
func (e *rateEngine) raiseRecovered(p *policyState, k *resolvedKey, units escrow.Credits) {
	tableKey, c := newTableKey(p.statesID, k.key), rateState{policy: p.statesID}
	if kept := cow.Get(e.recovered, tableKey); kept != nil {
		c = rateState{kept.Clone(), kept.policy, kept.keptUntil}
	}
	by := e.rateFor(p, k).counter
	addUnits(by, &c.State, e.m.now, int64(units)-strategy.RoundUp(strategy.Used(by, &c.State, int64(e.m.now))))
	if c.removableAt() > e.m.now {
		cow.Put(e.recovered, tableKey, &c)
	}
}

// takeStatesOf is like takeStates, for all keys of the named policies. It takes none if the table is too large to visit.
func (e *rateEngine) takeStatesOf(policyNames []string) []incurredUsage {
	withStates := slices.DeleteFunc(slices.Clone(policyNames), func(name string) bool {
		return e.m.lookUpPolicy([]byte(name)).Counters.states == 0
	})
	if len(withStates) == 0 || e.states.Len() > e.m.maxScan() {
		return nil
	}
	return e.takeStates(cow.Sorted(e.states), e.m.now, func(p *policyState) bool { return slices.Contains(withStates, p.Name) })
}
