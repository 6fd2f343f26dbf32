package fsm

import (
	"slices"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/strategy"
)

// exportUsage stores the state of a key in l, for a delegation. It returns the key's free units.
func (e *rateEngine) exportUsage(p *policyState, k *resolvedKey, l *homeLimit) (free escrow.Credits) {
	if s, _ := e.stateOf(p, k, e.rateFor(p, k), e.m.now); s.Expires() > int64(e.m.now) {
		l.exact.rate = s.Clone()
	}
	return e.freeUnits(p, k)
}

// importUsage replaces the state of a delegated key by u, which its home has counted under the limit atHome.
func (e *rateEngine) importUsage(p *policyState, k *resolvedKey, atHome *keyLimit, u *usage) {
	now := int64(e.m.now)
	if u.rate.Expires() <= now {
		return
	}
	s, err := e.editExactState(p, k, e.rateFor(p, k))
	if err != nil {
		panic("fsm: a delegated key always has room: " + err.Error())
	}
	s.State = u.rate
	if atHome.Size != k.limit.Size {
		strategy.Convert(p.resizedRate(atHome.Size, &e.previous), p.resizedRate(k.limit.Size, &e.builder), &s.State, now)
	}
	e.states.NoteExpiry(k.at, s.removableAt())
}

// unitsInUse returns how many units of a key the root knows to be in use.
func (e *rateEngine) unitsInUse(p *policyState, k *resolvedKey) float64 {
	r := e.rateFor(p, k)
	s, _ := e.stateOf(p, k, r, e.m.now)
	return strategy.Used(r.counter, &s, int64(e.m.now))
}

// raiseRecovered raises the usage that a recovery hold has set aside for a key to the given number of units.
func (e *rateEngine) raiseRecovered(p *policyState, k *resolvedKey, units escrow.Credits) {
	tableKey, c := newTableKey(p.statesID, k.key), rateState{policy: p.statesID}
	if kept := e.recovered.Get(tableKey); kept != nil {
		c = rateState{kept.Clone(), kept.policy, kept.keptUntil}
	}
	by := e.rateFor(p, k).counter
	addUnits(by, &c.State, e.m.now, int64(units)-strategy.RoundUp(strategy.Used(by, &c.State, int64(e.m.now))))
	if c.removableAt() > e.m.now {
		e.recovered.Put(tableKey, &c)
	}
}

// takeStatesOf is like takeStates, for all keys of the named policies. It takes none if the table is too large to visit.
func (e *rateEngine) takeStatesOf(policyNames []string) []incurredUsage {
	withStates := slices.DeleteFunc(slices.Clone(policyNames), func(name string) bool {
		return e.m.policies.Get([]byte(name)).Counters.states == 0
	})
	if len(withStates) == 0 || e.states.Len() > e.m.maxScan() {
		return nil
	}
	return e.takeStates(e.states.Sorted(), e.m.now, func(p *policyState) bool { return slices.Contains(withStates, p.Name) })
}
