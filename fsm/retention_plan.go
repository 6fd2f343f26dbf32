package fsm

import (
	"errors"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
)

// ErrForgetsUsage means that a change of policies has a UsageEffect that needs consent, and was requested
// without it. The machine itself never returns this error, because computing the effects takes too long for
// a command.
var ErrForgetsUsage = errors.New("the change forgets usage or key records")

// minConsentPeriod is the shortest period, in ms, of a limit whose usage is not forgotten without consent.
// Restarting a shorter window admits what the keys would get within a minute anyway.
const minConsentPeriod = 60_000

// A UsageEffect says what a change does to the counts and the key records of one policy. Times are on the
// cluster clock.
type UsageEffect struct {
	// Window names one of the policy's further windows, or is "" for the policy's own limit.
	Policy, Window string
	// Keys is the number of keys whose usage or top-ups no longer count. Units is their usage, including what
	// edges and regions have leased, and at most escrow.MaxCredits.
	Keys  int
	Units escrow.Credits
	// KeyRecords is the number of key records and penalties that no longer apply.
	KeyRecords int
	// Sketch is true if the usage in the policy's sketch is forgotten too. An undo does not restore it.
	Sketch bool
	// NeedsConsent is true if the change forgets key records, or usage under a period of a minute or more.
	NeedsConsent bool
	// UsageKeptUntil and RecordsKeptUntil are the times until which an undo restores the usage and the key records.
	// They are 0 if it does not.
	UsageKeptUntil, RecordsKeptUntil clock.Millis
	// RestoresUsage is true if the policy returns to a counting method whose usage was retained.
	RestoresUsage bool
	// RestoredKeyRecords is the number of key records and penalties of a deleted policy that apply again.
	RestoredKeyRecords int
}

// PlanPolicies returns the policy version, and the effects that c would have as of View.Now on the policies
// that lose or regain something. It does not check whether c would be accepted. If c restarts any counts,
// PlanPolicies visits all keys of the view.
func (v *View) PlanPolicies(c Policies) (version uint64, effects []UsageEffect) {
	m := v.readOnlyMachine()
	return m.policyVersion, m.retention.planEffects(withWindows(m, c), v.Pause)
}

// A usagePlanner computes the effects of one change on the machine of a View.
type usagePlanner struct {
	*retentionEngine
	// pause is View.Pause, and visited counts the keys between its calls.
	pause   func()
	visited int
	// room is the number of further keys that can be retained.
	room int
	// penalties has the number of penalties by policy ID.
	penalties map[uint32]int
	// pools has the methods of the token pools that still have a member after the change.
	pools map[countingMethod]bool
}

func (e *retentionEngine) planEffects(c Policies, pause func()) (effects []UsageEffect) {
	changes := e.listMethodChanges(c)
	if len(changes) == 0 {
		return nil
	}
	e.listKeys(changes)
	e.m.sketches.recountPages()
	planner := usagePlanner{
		retentionEngine: e, pause: pause, room: e.m.settings.MaxBudgets - e.keys.Len(),
		penalties: e.m.penalties.countAll(), pools: e.remainingPools(c, changes),
	}
	for i := range changes {
		if effect := planner.effectOf(&changes[i]); effect != (UsageEffect{}) {
			p := changes[i].before
			effect.Policy = p.Name
			if p.WindowOf != "" {
				effect.Policy, effect.Window = p.WindowOf, strings.TrimPrefix(p.Name, p.WindowOf+policy.WindowSeparator)
			}
			effects = append(effects, effect)
		}
	}
	return effects
}

// remainingPools returns the value of usagePlanner.pools.
func (e *retentionEngine) remainingPools(c Policies, changes []methodChange) map[countingMethod]bool {
	changed, pools := make(map[string]bool, len(changes)), make(map[countingMethod]bool)
	for _, change := range changes {
		changed[change.name] = true
	}
	for name, p := range e.m.policies.Sorted() {
		if p.Pool != "" && !changed[name] {
			pools[p.method()] = true
		}
	}
	for i := range c.Put {
		if c.Put[i].Pool != "" {
			pools[methodOf(&c.Put[i])] = true
		}
	}
	return pools
}

// effectOf returns the effect of a change without the name of its policy.
func (u *usagePlanner) effectOf(c *methodChange) (effect UsageEffect) {
	p, now := c.before, u.m.now
	x, records := u.retained(p, now), p.keyRecords+u.penalties[p.id]
	from, to := x.find(p.method(), now), x.find(methodOf(c.after), now)
	effect.RestoresUsage = to >= 0
	if u.restartsUsage(c) {
		// The usage under a method that came later is added to the restored counts, unless either is in a pool.
		u.countUsage(c, to >= 0 && (from < 0 || from > to) && p.Pool == "" && c.after.Pool == "", &effect)
	}
	switch keepsRecords := c.after != nil && c.after.CountsKeys(); {
	case p.deleted && keepsRecords && x != nil:
		effect.RestoredKeyRecords = records
	case p.deleted || keepsRecords || records == 0:
	case c.after == nil:
		effect.KeyRecords, effect.NeedsConsent = records, true
		effect.RecordsKeptUntil = max(now+minRecordRetention, effect.UsageKeptUntil)
	default:
		effect.KeyRecords, effect.NeedsConsent = records, true
	}
	return effect
}

// restartsUsage reports whether usage stops counting for the policy, or stops sooner, because of a change.
func (u *usagePlanner) restartsUsage(c *methodChange) bool {
	p := c.before
	switch {
	case p.method() == "" || p.method() == methodOf(c.after):
		return false
	case keepsRateStates(&p.Policy, c.after):
		return c.after.RatePeriod() < p.RatePeriod()
	case p.Pool == "":
		return true
	case c.after == nil:
		return !u.pools[p.method()]
	}
	return c.after.Kind != policy.Meter || c.after.Cadence.Unit() != p.Cadence.Unit() // see pastPool
}

// countUsage sets the fields of effect that describe forgotten usage. If isAdded is true, the usage of the keys that
// can be retained is not forgotten.
func (u *usagePlanner) countUsage(c *methodChange, isAdded bool, effect *UsageEffect) {
	p, now := c.before, u.m.now
	keys := slices.Values(c.keys)
	if p.Pool != "" {
		keys = u.m.tokens.keysInUse(p)
	}
	for key := range keys {
		u.visited++
		if u.visited%keysPerPause == 0 && u.pause != nil {
			u.pause()
		}
		if isRetained := p.Pool == "" && u.reserveRoom(p, key); isRetained && isAdded {
			continue
		}
		if usage := u.usageOf(p, []byte(key)); usage.inUse()+usage.ToppedUp > 0 {
			effect.Keys++
			effect.Units = min(effect.Units+usage.inUse(), escrow.MaxCredits)
		}
	}
	effect.Sketch = u.m.sketches.bytes(p.sketchID()) > 0 && !keepsRateStates(&p.Policy, c.after)
	if effect.Keys == 0 && !effect.Sketch {
		return
	}
	period, end := p.usageLifetime(now)
	effect.NeedsConsent = period >= minConsentPeriod
	if period >= minRetainedPeriod && (u.room >= 0 || p.Pool != "") {
		effect.UsageKeptUntil = end
	}
}

// reserveRoom counts a key against u.room unless it is retained already, and reports whether it can be retained.
func (u *usagePlanner) reserveRoom(p *policyState, key string) bool {
	if u.keys.Get(newTableKey(p.id, key)) != nil {
		return true
	}
	u.room--
	return u.room >= 0
}
