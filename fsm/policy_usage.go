package fsm

import (
	"cmp"
	"errors"
	"fmt"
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

// A UsageEffect says what a change does to the counts and the key records of one policy.
type UsageEffect struct {
	// Window names one of the policy's further windows, or is "" for the policy's own limit.
	Policy, Window string
	// Keys is the number of keys whose usage, reservations or top-ups no longer count. Units is the sum of
	// those, including what edges and regions have leased, and at most escrow.MaxCredits.
	Keys  int
	Units escrow.Credits
	// DelegatedKeys is the number of keys whose usage at their homes no longer counts. Keys, Units and DeniedKeys cover only what the
	// homes have reported.
	DelegatedKeys int
	// EndedPeriods is the number of keys whose ended periods are lost, or are no longer kept for as long.
	EndedPeriods int
	// KeyRecords is the number of key records and penalties that no longer apply.
	KeyRecords int
	// Sketch is true if the usage in the policy's sketch is forgotten too.
	Sketch bool
	// PlanRecords is the number of keys that get another plan or billing period, because the change removes their plan, or makes another
	// policy store the plans.
	PlanRecords int
	// DeniedKeys is the number of keys in use that have room for a request now, and would have none after the change.
	// It covers all windows of the policy, and is 0 in their own effects. It leaves out the keys in the sketch,
	// and assumes that no request names a plan.
	DeniedKeys int
	// NeedsConsent is true if the change forgets key records, their plans, ended periods, or usage under a period of a minute or more.
	NeedsConsent bool
	// RecordsKeptUntil is the time, on the cluster clock, until which a policy that is added under the name
	// of a deleted one gets its key records. It is 0 if the change drops the records at once.
	RecordsKeptUntil clock.Millis
	// RestoredKeyRecords is the number of key records and penalties of a deleted policy that apply again.
	RestoredKeyRecords int
}

// PreviewPolicies returns the policy version, and the effects that c would have as of View.Now on the policies
// that lose or regain something. It does not check whether c would be accepted. If c restarts any counts or changes
// any limit, PreviewPolicies visits all keys of the view.
func (v *View) PreviewPolicies(c Policies) (version uint64, effects []UsageEffect) {
	return v.previewPolicies(c, true)
}

// PreviewConsent is like PreviewPolicies, but leaves UsageEffect.DeniedKeys 0. It therefore visits no keys if c only changes limits.
func (v *View) PreviewConsent(c Policies) (version uint64, effects []UsageEffect) {
	return v.previewPolicies(c, false)
}

func (v *View) previewPolicies(c Policies, countsDenials bool) (version uint64, effects []UsageEffect) {
	m := v.readOnlyMachine()
	changes := m.listChanges(m.withDerived(c, false))
	if countsDenials {
		m.previewLimits(changes)
	}
	var read []*policyState
	for i := range changes {
		read = append(read, changes[i].counts()...)
	}
	if len(read) > 0 {
		m.listKeysInUse(changes, read)
		m.indexForStatus(read...)
	}
	m.penalties.recount()
	m.delegations.countForgottenKeys(changes)
	m.keys.countPlanRecords(changes)
	for i := range changes {
		if effect := m.effectOf(&changes[i]); effect != (UsageEffect{}) {
			p := changes[i].before
			effect.Policy = p.Name
			if p.WindowOf != "" {
				effect.Policy, effect.Window = p.WindowOf, strings.TrimPrefix(p.Name, p.WindowOf+policy.WindowSeparator)
			}
			effects = append(effects, effect)
		}
	}
	return m.policyVersion, effects
}

// A previewedChange is the change of one existing policy, or of one window of a policy.
type previewedChange struct {
	before *policyState
	// after is nil if the change deletes the policy.
	after *policy.Policy
	// forgetsUsage is true if the usage of the policy's keys stops counting, or stops counting sooner.
	forgetsUsage bool
	// joins is a policy whose count this one shares from now on, instead of its own, or nil.
	joins *policyState
	// limitsBefore and limitsAfter are empty unless UsageEffect.DeniedKeys is wanted, and may be above 0.
	limitsBefore []*policyState
	limitsAfter  []previewedLimit
	// keys lists the keys that may have usage under the policies that previewedChange.counts returns.
	keys []string
	// planRecords is UsageEffect.PlanRecords.
	planRecords int
	// delegatedKeys is the number of the policy's keys that are at homes. It is set only if forgetsUsage is true.
	delegatedKeys int
}

// listChanges returns the parts of c, which must include its windows, that concern an existing or recently
// deleted policy of this cluster.
func (m *Machine) listChanges(c Policies) (all []previewedChange) {
	seen := make(map[string]bool) // A preview may repeat a name, and must not get a list of keys for each repetition.
	poolsBefore, poolsAfter := m.listPools(), m.listPoolsAfter(c, false)
	add := func(name string, after *policy.Policy) {
		p := m.lookUpPolicy([]byte(name))
		if p == nil || p.inherited || seen[name] {
			return
		}
		seen[name] = true
		change := previewedChange{before: p, after: after, forgetsUsage: p.losesUsage(after)}
		switch from, to := p.pool(), poolOf(after); {
		case from == to || p.deleted:
		case len(poolsAfter[from]) > 0: // The count stays with the pool, from which a deleted policy can get it back.
			change.forgetsUsage = after != nil
		case len(poolsBefore[to]) > 0: // The policy gives up its own count for that of the pool.
			change.forgetsUsage = p.losesUsage(nil)
		}
		if to := poolOf(after); to != p.pool() && to != (poolKey{}) && len(poolsBefore[to]) > 0 {
			change.joins = m.lookUpPolicy([]byte(poolsBefore[to][0]))
		}
		all = append(all, change)
	}
	for i := range c.Put {
		add(c.Put[i].Name, &c.Put[i])
	}
	for _, name := range c.Delete {
		add(name, nil)
	}
	return all
}

// losesUsage reports whether the usage of the policy's keys stops counting for it, or stops counting
// sooner, if the policy is replaced by after. after is nil for a deletion.
func (p *policyState) losesUsage(after *policy.Policy) bool {
	switch {
	case p.deleted || p.Strategy == "":
		return false
	case after == nil:
		return true
	case p.rate != nil:
		return after.Rate.Name != p.Rate.Name || after.Rate.Period < p.Rate.Period
	}
	return revokesWindows(&p.Policy, after)
}

// counts returns the policies whose keys must be visited to find the effect of the change.
func (c *previewedChange) counts() (all []*policyState) {
	if c.forgetsUsage {
		all = append(all, c.before)
	}
	all = append(all, c.limitsBefore...)
	for _, l := range c.limitsAfter {
		if l.keepsUsage {
			all = append(all, l.policy)
		}
	}
	return all
}

// listKeysInUse sets the keys of each change that needs them. It visits each table once, however many
// changes there are. read has the counts of all changes.
func (m *Machine) listKeysInUse(changes []previewedChange, read []*policyState) {
	keys := make(keyLists)
	for _, p := range read {
		keys[p.id], keys[p.statesID] = nil, nil
	}
	m.ledgers.collectKeys(keys)
	m.periods.collectKeys(keys)
	m.rates.collectKeys(keys)
	m.fair.collectKeys(keys)
	for i := range changes {
		c := &changes[i]
		for _, p := range c.counts() {
			c.keys = append(append(c.keys, keys[p.id]...), keys[p.statesID]...)
		}
		slices.Sort(c.keys)
		c.keys = slices.Compact(c.keys)
	}
}

// effectOf returns the effect of a change without the name of its policy.
func (m *Machine) effectOf(c *previewedChange) (effect UsageEffect) {
	p := c.before
	if c.forgetsUsage {
		for _, key := range c.keys {
			if units := m.forgettableUnits(p, []byte(key)); units > 0 {
				effect.Keys++
				effect.Units = min(effect.Units+units, escrow.MaxCredits)
			}
			if h := m.ledgers.periodsOf(p, []byte(key), m.now); !h.isEmpty() {
				effect.EndedPeriods++
			}
		}
		keepsSketch := p.rate != nil && c.after != nil && c.after.Rate.Name == p.Rate.Name
		effect.Sketch = m.sketches.bytes(p.sketchID()) > 0 && !keepsSketch
		effect.DelegatedKeys = c.delegatedKeys
		hasUsage := effect.Keys > 0 || effect.DelegatedKeys > 0 || effect.Sketch
		effect.NeedsConsent = effect.EndedPeriods > 0 || (hasUsage && p.usageLifetime(m.now) >= minConsentPeriod)
	}
	if len(c.limitsAfter) > 0 {
		effect.DeniedKeys = m.countDeniedKeys(c)
	}
	if c.planRecords > 0 {
		effect.PlanRecords, effect.NeedsConsent = c.planRecords, true
	}
	records := p.keyRecords + m.penalties.count(p)
	switch keepsRecords := c.after != nil && c.after.CountsKeys(); {
	case p.deleted && keepsRecords && m.now < p.recordsKeptUntil:
		effect.RestoredKeyRecords = records
	case p.deleted || keepsRecords || records == 0:
	case c.after == nil:
		effect.KeyRecords, effect.NeedsConsent, effect.RecordsKeptUntil = records, true, m.now+deletedRecordsTTL
	default:
		effect.KeyRecords, effect.NeedsConsent = records, true
	}
	return effect
}

// forgettableUnits returns the units that a key has used, leased, reserved or received as top-ups, at most
// escrow.MaxCredits. During a recovery hold, it counts the usage from which the key would continue if the
// policy were reopened.
func (m *Machine) forgettableUnits(p *policyState, key []byte) escrow.Credits {
	u := m.keyCounterOf(p).usageOf(p.withoutHold(m.now), m.plainKey(p, key), m.now)
	if p.rate != nil { // The other counters include reserved units in the usage.
		u.Used = m.rates.withoutAssumedUsage(p, key, u.Used) + escrow.Credits(m.rates.pendingOf(p, key).units().Reserved)
	}
	return min(max(0, u.Used+u.Leased)+u.ToppedUp+u.draws.drawn, escrow.MaxCredits)
}

// usageLifetime returns for how many ms usage that is admitted at now can count. The policy must have a limit
// on its usage.
func (p *policyState) usageLifetime(now clock.Millis) clock.Millis {
	if p.rate != nil {
		return p.RefillTime()
	}
	w := p.Cadence.At(now)
	return w.End - w.Start
}

// ReleaseAssumed is the command that gives all keys of a policy back their assumed units in the current windows; see ledger_assumed.go.
// It covers the policy's further windows, and the policies that share its count. Those of the units that were in fact admitted can
// then be admitted a second time. Like a change of policies, the command only marks the policy, and each key follows when it is next
// read. A delegated key is recalled from its home.
//
// It is refused with ErrUnknownPolicy, with ErrRegion for a policy of the root, or with ErrUnsupported if the keys of the policy have
// no fixed windows of their own.
type ReleaseAssumed struct{ Policy string }

// Released describes the units that a ReleaseAssumed gives back.
type Released struct {
	// Keys is the number of keys that have assumed units, and Units is their sum. Under several windows, each is the largest
	// number in any of them.
	Keys  int64
	Units escrow.Credits
	// Sketch is true if the keys in the sketch get back their estimates too, which Keys and Units do not include.
	Sketch bool
}

func (ReleaseAssumed) kind() Kind { return KindReleaseAssumed }

// Validate returns an error if the name of the policy is out of range.
func (c ReleaseAssumed) Validate() error { return checkPolicyName(c.Policy) }

func (c ReleaseAssumed) append(b []byte) []byte { return appendString(b, c.Policy) }

var releaseAssumedCommand = allowAudited(newCommandSpec(KindReleaseAssumed, func(r *reader) ReleaseAssumed {
	return ReleaseAssumed{r.policyName()}
}, asCommand, (*Machine).releaseAssumed))

// PreviewRelease returns the result that c would have as of the view's last entry. It visits no keys.
func (v *View) PreviewRelease(c ReleaseAssumed) (Released, error) {
	m := v.readOnlyMachine()
	m.sketches.recountPages()
	return m.previewRelease(c)
}

func (m *Machine) previewRelease(c ReleaseAssumed) (all Released, _ error) {
	p := m.lookUpPolicy([]byte(c.Policy))
	if p.isLive() && p.inherited {
		return all, fmt.Errorf("%w: policy %q belongs to the root: release its assumed usage there", ErrRegion, c.Policy)
	}
	if err := checkCountsKeys(p, c.Policy); err != nil {
		return all, err
	}
	limits := limitsWithLedgers(p, m.lookUpPolicy)
	if len(limits) == 0 {
		return all, fmt.Errorf("policy: the keys of %q have no fixed windows of their own, so a release is %w: "+
			"its assumed usage ends like any other, and a reset gives it back to one key", p.Name, ErrUnsupported)
	}
	for _, q := range limits {
		sums := &m.countOwnerOf(q).Counters.assumed
		all = Released{max(all.Keys, sums.keys), max(all.Units, sums.units.credits()), all.Sketch || m.sketches.bytes(q.sketchID()) > 0}
	}
	return all, nil
}

// limitsWithLedgers returns those of the policy p and its further windows whose keys have ledgers.
func limitsWithLedgers(p *policyState, lookUp func(name []byte) *policyState) []*policyState {
	return slices.DeleteFunc(p.limitsOf(lookUp), func(q *policyState) bool { return !q.hasLedgers })
}

// releaseAssumed executes a ReleaseAssumed. It reports the policies as changed, so that edges, regions and nodes drop their cached denials.
func (m *Machine) releaseAssumed(c ReleaseAssumed) Result {
	released, err := m.previewRelease(c)
	if err != nil {
		return Result{Err: err}
	}
	res := Result{ResultDetails: ResultDetails{Released: &released}}
	if released == (Released{}) {
		return res
	}
	for _, limit := range limitsWithLedgers(m.lookUpPolicy([]byte(c.Policy)), m.lookUpPolicy) {
		m.sketches.dropAll(limit.id)
		if m.journal.isEnabled() && limit.writesJournal() {
			m.journal.addPolicyLine(JournalReleaseAssumed, &limit.Policy)
		}
		for _, name := range m.PoliciesWithCountOf(limit.Name) {
			p := m.editPolicy([]byte(name))
			p.releasedBefore, p.Counters.assumed = m.nextVersion(), assumedSums{inLedgers: p.Counters.assumed.inLedgers}
			if changed := cmp.Or(p.WindowOf, p.Name); !slices.Contains(m.outcome.ChangedPolicies, changed) {
				m.outcome.ChangedPolicies = append(m.outcome.ChangedPolicies, changed)
			}
		}
	}
	m.history.addVersion(1, nil, false)
	m.review.begin()
	return res
}
