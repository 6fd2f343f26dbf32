package fsm

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// Reopen is the command that ends the recovery holds of policies. Their keys continue from the
// usage that the recovered state had. Usage that only the lost cluster knew is forgotten, so each
// key may exceed its limit once, by at most that limit. The hold of slots and permits stays,
// because locks depend on it. A reopened policy gets no new hold for its counts when it changes.
// The command is safe to repeat. If there are many rate states, the holds of their keys end in the course of the next
// entries.
//
// It is refused as a whole with ErrUnknownPolicy, or with ErrRegion if it names a policy of the
// root.
type Reopen struct {
	Policies []string
	// All reopens all of the cluster's own policies, including those that are created later.
	// Policies must then be empty.
	All bool
}

func (Reopen) kind() Kind { return KindReopen }

// Validate reports the first field that is out of range.
func (c Reopen) Validate() error {
	if c.All == (len(c.Policies) > 0) || len(c.Policies) > policy.MaxPolicies {
		return fieldError("policies", fmt.Sprintf("%d of them", len(c.Policies)), "1 to %d names, or none and all", policy.MaxPolicies)
	}
	for i, name := range c.Policies {
		if name == "" || len(name) > policy.MaxNameLen {
			return fieldError(fmt.Sprintf("policies[%d]", i), abbreviate(name), "a name of 1 to %d bytes", policy.MaxNameLen)
		}
	}
	return nil
}

func (c Reopen) append(b []byte) []byte {
	return appendBool(appendList(b, c.Policies, func(b []byte, name *string) []byte { return appendString(b, *name) }), c.All)
}

var reopenCommand = allowAudited(newCommandSpec(KindReopen, func(r *reader) Reopen {
	return Reopen{readList(r, policy.MaxPolicies, func(r *reader) string { return r.string(policy.MaxNameLen) }), r.bool()}
}, asCommand, func(m *Machine, c Reopen) Result { return m.reopen(c, m.workPerEntry()) }))

// reopen executes a Reopen command, and restores about maxRecords rate states. It reports the policies whose holds
// it ends as changed, so that edges, regions and the nodes' caches of denials learn of it.
func (m *Machine) reopen(c Reopen, maxRecords int) Result {
	named := make(map[string]bool, len(c.Policies))
	for _, name := range c.Policies {
		switch p := m.lookUpPolicy([]byte(name)); {
		case p == nil || !p.isListed():
			return Result{Err: unknownPolicy([]byte(name))}
		case p.inherited:
			return Result{Err: fmt.Errorf("%w: policy %q belongs to the root: reopen it there", ErrRegion, name)}
		}
		named[name] = true
		for _, member := range m.lookUpPolicy([]byte(name)).members { // They share the count, and so its hold.
			named[member] = true
		}
	}
	if m.recovery.At == 0 {
		return Result{Version: m.policyVersion}
	}
	match := func(p *policyState) bool { return !p.inherited && (c.All || named[cmp.Or(p.WindowOf, p.Name)]) }
	changed := len(m.outcome.ChangedPolicies)
	for _, p := range cow.Sorted(m.policies) {
		if !p.deleted && match(p) && p.ownHold().Until > m.now {
			m.outcome.ChangedPolicies = append(m.outcome.ChangedPolicies, cmp.Or(p.WindowOf, p.Name))
		}
	}
	m.recovery.Reopened = m.recovery.Reopened || c.All
	cow.EditIf(m.policies, match, func(p *policyState) {
		p.reopened, p.isRestoring = true, p.isRestoring || p.exhaustedAt != 0
		if !p.takesPermits() {
			p.notBefore = min(p.notBefore, max(m.now, m.holdEnd(p, 0)))
		}
	})
	m.restoreUsage(maxRecords)
	if len(m.outcome.ChangedPolicies) > changed {
		m.history.addVersion(1, nil, false)
	}
	return Result{Version: m.policyVersion}
}

// IsReopening reports whether a Reopen command may have left work to later entries. The entry that completes that work
// changes the policy version.
func (m *Machine) IsReopening() bool { return m.mayBeReopening }

// continueReopening continues the work that Reopen commands have left, and reports the policies whose holds
// that ends as changed.
func (m *Machine) continueReopening() {
	if !m.mayBeReopening {
		return
	}
	if ended := m.restoreUsage(m.workPerEntry()); len(ended) > 0 {
		m.outcome.ChangedPolicies = append(m.outcome.ChangedPolicies, ended...)
		m.history.addVersion(1, nil, false)
	}
}

// restoreUsage ends the holds of the keys of reopened policies, shard by shard, until it has visited about maxRecords rate
// states. It returns the sorted names of the policies for which it has completed that.
func (m *Machine) restoreUsage(maxRecords int) (ended []string) {
	for {
		// The policies that were reopened last catch up with the others, and then share their pass.
		from, to := budgetShards, budgetShards
		for _, p := range cow.All(m.policies) { // any order: from and to become the two lowest positions
			switch at := p.restoredShards; {
			case p.isRestoring && at < from:
				from, to = at, from
			case p.isRestoring && at > from:
				to = min(to, at)
			}
		}
		m.mayBeReopening = from < budgetShards
		if !m.mayBeReopening || maxRecords <= 0 {
			slices.Sort(ended)
			return slices.Compact(ended)
		}
		isNext := func(p *policyState) bool { return p.isRestoring && p.restoredShards == from }
		to, maxRecords = m.rates.restoreShards(isNext, from, to, maxRecords)
		cow.EditIf(m.policies, isNext, func(p *policyState) {
			p.restoredShards = to
			if to == budgetShards {
				p.isRestoring, p.restoredShards = false, 0
				m.setUsageAfterRecovery(p)
				ended = append(ended, cmp.Or(p.WindowOf, p.Name))
			}
		})
	}
}

// exhaustedAtFor returns policyState.exhaustedAt, or 0 if the hold of the key has ended already.
func (p *policyState) exhaustedAtFor(key []byte) clock.Millis {
	if p.isRestoring && p.shardKey.ShardOf(newTableKey(p.statesID, key), budgetShards) < p.restoredShards {
		return 0
	}
	return p.exhaustedAt
}

// isReopened reports whether the policy with the name of q, or the one whose window q is, was
// reopened.
func isReopened(s *state, q *policy.Policy) bool {
	p := s.lookUpPolicy([]byte(cmp.Or(q.WindowOf, q.Name)))
	return p != nil && p.reopened
}

// A Hold is the recovery hold of a policy. The zero Hold means that there is none.
type Hold struct {
	// Until is when the hold ends by itself, on the cluster clock, or escrow.NoEnd if only a Reopen ends it.
	Until clock.Millis
	// Refills is true if the keys are not denied until then, but start as exhausted and regain
	// their limit at the policy's rate.
	Refills bool
}

func appendHold(b []byte, h *Hold) []byte { return appendBool(appendNumbers(b, h.Until), h.Refills) }

func (r *reader) hold() Hold { return Hold{r.millis(), r.bool()} }

// A HeldPolicy is a policy with its recovery hold.
type HeldPolicy struct {
	Policy string
	Hold
	// Inherited is true if this cluster is a region, and the hold is that of the root.
	Inherited bool
}

// ownHold returns the hold of a policy without regard to its further windows. The hold may have
// ended.
func (p *policyState) ownHold() Hold {
	if p.inherited {
		return p.rootHold
	}
	h := Hold{Until: p.notBefore}
	for _, rate := range [...]strategy.Strategy{p.rate, p.planRates.largest, p.planRates.slowest} {
		if rate == nil || p.exhaustedAt == 0 {
			continue
		}
		if until := min(clock.Millis(strategy.Exhausted(rate, int64(p.exhaustedAt)).Expires()), clock.MaxInstant); until > h.Until {
			h = Hold{until, strategy.Rate(rate) > 0}
		}
	}
	return h
}

// later returns the hold that ends later.
func (h Hold) later(other Hold) Hold {
	if other.Until > h.Until {
		return other
	}
	return h
}

// holdAt returns the longest hold among a policy and its further windows that lasts beyond now.
func holdAt(s *state, p *policyState, now clock.Millis) Hold {
	h := p.ownHold()
	for _, w := range p.windowsOf(s.lookUpPolicy) {
		h = h.later(w.ownHold())
	}
	if h.Until <= now {
		return Hold{}
	}
	return h
}

// Holds returns the policies that are on a recovery hold at now, on the cluster clock, sorted by
// name.
func (s *state) Holds(now clock.Millis) (all []HeldPolicy) {
	if s.recovery.At == 0 && !s.regions.hasParent() {
		return nil
	}
	for name, p := range cow.All(s.policies) { // any order: the result is sorted
		if h := holdAt(s, p, max(now, s.now)); p.isListed() && h.Until != 0 {
			all = append(all, HeldPolicy{name, h, p.inherited})
		}
	}
	slices.SortFunc(all, func(a, b HeldPolicy) int { return cmp.Compare(a.Policy, b.Policy) })
	return all
}

// HoldAfterChange returns the recovery hold that a policy would have at now, on the cluster clock,
// if it were created or changed to q. q must be valid.
func (m *Machine) HoldAfterChange(q policy.Policy, now clock.Millis) (h Hold) {
	if m.recovery.At == 0 {
		return h
	}
	for _, q := range append(q.WindowPolicies(), q) {
		p, old := policyState{Policy: q}, m.lookUpPolicy([]byte(q.Name))
		restarts := !old.isLive() || restartsWindows(&old.Policy, &q)
		p.reopened = isReopened(&m.state, &q)
		if old != nil {
			p.notBefore, p.longestReserveFor = old.holdAfterChange(&q, max(now, m.now)), old.longestReserveFor
		}
		if m.preparePolicy(&p) != nil {
			continue
		}
		if restarts {
			p.notBefore = m.holdEnd(&p, m.settings.MaxLeaseTTL)
		}
		h = h.later(p.ownHold())
	}
	if h.Until <= max(now, m.now) {
		return Hold{}
	}
	return h
}
