package fsm

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
)

// Policies is the command that adds or replaces the policies in Put, and deletes the policies named
// in Delete. The change is atomic.
type Policies struct {
	Put    []policy.Policy
	Delete []string
	// ExpectVersion is the policy version for which the change was previewed. If the current version
	// differs, the command is refused with ErrVersion. 0 matches any version.
	ExpectVersion uint64
	// Local declares that the policies in Put apply to this cluster only. Without it, a region
	// refuses to add or change a policy, with ErrRegion.
	Local bool
	// IsConfined is true if the caller is no operator. The change must then leave the room that is kept for the policies of operators.
	IsConfined bool

	// messages has the message of each policy in Put. Only the decoder sets it.
	messages []policyMessage
}

func (Policies) kind() Kind { return KindPolicies }

// Validate reports the first field that is out of range. It cannot check whether the policies to
// delete exist, or whether the cluster would have too many policies.
func (c Policies) Validate() error {
	if len(c.Put) > maxPolicyBatch {
		return fieldError("put", fmt.Sprintf("%d of them", len(c.Put)), "at most %d", maxPolicyBatch)
	}
	if len(c.Delete) > maxPolicyBatch {
		return fieldError("delete", fmt.Sprintf("%d of them", len(c.Delete)), "at most %d", maxPolicyBatch)
	}
	for i := range c.Put {
		if err := checkProposable(&c.Put[i]); err != nil {
			return fieldError(fmt.Sprintf("put[%d]", i), abbreviate(c.Put[i].Name), "a valid policy: %v", err)
		}
	}
	for i, name := range c.Delete {
		if name == "" || len(name) > policy.MaxNameLen {
			return fieldError(fmt.Sprintf("delete[%d]", i), abbreviate(name), "a name of 1 to %d bytes", policy.MaxNameLen)
		}
	}
	return nil
}

func (c Policies) append(b []byte) []byte {
	b = appendPolicies(b, c.Put)
	b = appendCompressible(b, appendStrings(nil, c.Delete))
	return appendBool(appendBool(binary.AppendUvarint(b, c.ExpectVersion), c.Local), c.IsConfined)
}

func (r *reader) policies() (c Policies) {
	c.Put, c.messages = r.policyList()
	c.Delete = readCompressible(r, (*reader).policyName)
	c.ExpectVersion, c.Local, c.IsConfined = r.uvarint(), r.bool(), r.bool()
	return c
}

var policiesCommand = allowAudited(newCommandSpec(KindPolicies, (*reader).policies, asCommand, (*Machine).applyPolicies))

// applyPolicies executes a Policies command.
//
// A new limit applies to each current window from the window's next use. Some changes, such as a
// new cadence, revoke the current windows (see revokesWindows and ledgerEngine.revokeWindows), and
// new windows start once those have ended. A deleted policy refuses all new requests immediately,
// and its current windows are revoked too. Its record stays until those windows have ended, so that
// a new policy with the same name cannot grant the outstanding credits again. A policy that
// joins or leaves a pool switches to its new count at once; see ledger_shared.go. The engines handle
// all other changes; see applyPolicyToEngines.
//
// A change does not visit the counts of keys, so that it delays requests by a time that does not depend on their
// number. It only marks the policy, and the marks take effect when a key's record is next read or swept.
func (m *Machine) applyPolicies(c Policies) Result {
	m.bounds.beginOperatorChange()
	if c.ExpectVersion != 0 && c.ExpectVersion != m.policyVersion {
		return Result{Err: fmt.Errorf("expect_version: %d, it is %d now: %w", c.ExpectVersion, m.policyVersion, ErrVersion)}
	}
	if err := m.CheckPolicyChange(c); err != nil {
		return Result{Err: err}
	}
	m.applyAlarm(Alarm{Kind: AlarmPolicy, Clear: true})
	res := m.changePolicies(c, false)
	m.regions.updatePolicyAlarms()
	m.extendHoldsForHomes()
	return res
}

// changePolicies applies a change that has passed checkPolicies. inherited is true if the change
// comes from this region's parent.
func (m *Machine) changePolicies(c Policies, inherited bool) Result {
	messages := make(map[string]policyMessage, len(c.Put))
	for i := range c.Put {
		messages[c.Put[i].Name] = c.messages[i]
	}
	c = m.withDerived(c, inherited)
	changed, before := len(m.outcome.ChangedPolicies), m.history.beforeChange(c)
	addJournalLines := m.journal.watchPolicies(c)
	m.noteForgottenUsage(c)
	pools := m.ledgers.leavePools(c, inherited)
	for i := range c.Put {
		q := &c.Put[i]
		isFallback := q.FallbackOf != ""
		replaced := m.putPolicy(*q, messages[cmp.Or(originOf(q), q.Name)], inherited && !isFallback)
		declared := c.Local && !isFallback && m.regions.declareLocal(q.Name)
		if replaced || declared {
			m.outcome.ChangedPolicies = append(m.outcome.ChangedPolicies, q.Name)
		}
	}
	for _, name := range c.Delete {
		p := m.editPolicy([]byte(name))
		p.deleted, p.recordsKeptUntil = true, min(m.now+deletedRecordsTTL, clock.MaxInstant)
		m.applyPolicyToEngines(p, &p.Policy)
		m.outcome.ChangedPolicies = append(m.outcome.ChangedPolicies, name)
	}
	m.ledgers.joinPools(pools)
	m.rebuildDrawers()
	m.rebuildDependents()
	for _, p := range m.rebuildLongestReserveFor() {
		// The lost cluster of a recent recovery may have had the rule too. But a policy that serves again is not stopped anew.
		if isNew := p.countingSince == m.now; isNew || m.now < p.notBefore {
			m.startHold(p, 0)
		}
	}
	addJournalLines()
	m.fair.dropUnusedAllocators()
	if len(m.outcome.ChangedPolicies) > changed {
		m.reconsiderExpiries()
		m.history.addVersion(1, before, inherited)
	}
	return Result{Version: m.policyVersion}
}

// CheckPolicyChange returns the error with which m would refuse c, apart from ErrVersion. It only
// reads, like Machine.Test.
func (m *Machine) CheckPolicyChange(c Policies) error {
	return cmp.Or(
		m.checkPolicies(c, false), m.regions.checkPolicyChange(c), m.checkRules(c),
		m.checkPoolZones(c), m.checkPoolExactness(c), m.checkWindowNames(c), m.checkFallbacks(c), m.checkBalances(c),
		m.checkPlanSources(c), m.checkPlanNames(c),
	)
}

// checkPolicies returns an error if any part of the change is invalid or would exceed the maximum
// number of policies or the maximum state size. inherited is true if the change comes from this region's parent.
func (m *Machine) checkPolicies(c Policies, inherited bool) error {
	names := make([]string, 0, len(c.Put)+len(c.Delete))
	for i := range c.Put {
		if err := c.Put[i].Validate(); err != nil {
			return fmt.Errorf("put: policy %q: %w", c.Put[i].Name, err)
		}
		names = append(names, c.Put[i].Name)
	}
	whole := m.withDerived(c, inherited)
	// A region must follow its root, and the policies of a Bootstrap fit into one log entry.
	if !inherited && m.clusterID != "" {
		// NB: The check precedes preparePolicy, which builds what the definitions need.
		if err := m.bounds.checkRoomForDefinitions(m.addedDefinitionBytes(whole), c.IsConfined); err != nil {
			return err
		}
	}
	growth := m.bounds.newGrowthOfCounts(whole)
	for _, q := range whole.Put {
		p := &policyState{Policy: q}
		if err := m.preparePolicy(p); err != nil {
			return fmt.Errorf("put: policy %q: %w", q.Name, err)
		}
		growth.add(p, 1)
	}
	if err := growth.checkRoom(); err != nil && !inherited {
		return err
	}
	for _, name := range c.Delete {
		if p := m.lookUpPolicy([]byte(name)); p == nil || !p.isListed() {
			return fmt.Errorf("delete: %q: %w", name, ErrUnknownPolicy)
		}
		names = append(names, name)
	}
	slices.Sort(names)
	for i := 1; i < len(names); i++ {
		if names[i] == names[i-1] {
			return fieldError("put", names[i], "each policy once in put and delete")
		}
	}
	whole.IsConfined = c.IsConfined
	return m.checkPolicyCount(whole, inherited)
}

// addedDefinitionBytes returns by how much c, which must include the changes of derived policies, raises the memory of the
// definitions. A deleted policy keeps its definition until its record is removed.
func (m *Machine) addedDefinitionBytes(c Policies) (bytes int) {
	for i := range c.Put {
		bytes += sizeInForce(&c.Put[i])
		if old := m.lookUpPolicy([]byte(c.Put[i].Name)); old != nil {
			bytes -= old.definitionBytes
		}
	}
	return bytes
}

// restartsWindows reports whether a policy change starts a new sequence of windows from the time of
// the change. A new time zone does not; see escrow.Handover.
func restartsWindows(before, after *policy.Policy) bool {
	changesKind := (before.Kind == policy.FairShare) != (after.Kind == policy.FairShare) || before.IsBalance() != after.IsBalance()
	return before.Cadence.Unit() != after.Cadence.Unit() || changesKind
}

// revokesWindows reports whether a policy change revokes the current windows, because it restarts
// the windows or makes the policy count against a different budget.
func revokesWindows(before, after *policy.Policy) bool {
	return restartsWindows(before, after) || before.CounterName() != after.CounterName()
}

// putPolicy adds or replaces one policy, and reports whether anything changed. message is the value for
// policyState.message. inherited is true if the policy comes from this region's parent.
func (m *Machine) putPolicy(q policy.Policy, message policyMessage, inherited bool) bool {
	p := m.editPolicy([]byte(q.Name))
	restarts := !p.isLive() || restartsWindows(&p.Policy, &q)
	becomesInherited := p != nil && inherited && !p.inherited
	switch {
	case p == nil:
		p = cow.Put(m.policies, []byte(q.Name), &policyState{
			Policy:        policy.Policy{Name: q.Name},
			id:            m.newID(q.Name),
			notBefore:     m.policyRemovedAt,
			countingSince: m.now,
		})
	case p.Equal(q) && !p.deleted && !becomesInherited:
		return false
	case restarts:
		p.notBefore, p.handover = m.now, escrow.Handover{}
	default:
		p.continueWindows(&q, m.now)
	}
	before, bytesBefore := p.Policy, p.definitionBytes
	p.Policy, p.message, p.deleted, p.inherited, p.local = q, message, false, inherited, false
	p.reopened = isReopened(&m.state, &q)
	if err := m.preparePolicy(p); err != nil {
		panic(fmt.Sprintf("fsm: policy %q was checked: %v", q.Name, err))
	}
	m.bounds.countDefinition(p.definitionBytes - bytesBefore)
	if restarts {
		// After a recent recovery, the new windows need a recovery hold too. The lost cluster may
		// have leased credits under any cadence, so use the cluster-wide maximum lease TTL.
		m.startHold(p, m.settings.MaxLeaseTTL)
	}
	m.noteUncountedModes(p, &before)
	m.applyPolicyToEngines(p, &before)
	return true
}

// checkRules returns an error if, after the change, an Envoy rule would not suit its policy; see
// checkRule. A rule may refer to a policy that does not exist yet.
func (m *Machine) checkRules(c Policies) error {
	changed := make(map[string]*policy.Policy, len(c.Put)+len(c.Delete)) // nil for a deleted policy
	for _, name := range c.Delete {
		changed[name] = nil
	}
	var domains []*policy.Policy
	mayBreakRules := false
	for i := range c.Put {
		p := &c.Put[i]
		changed[p.Name] = p
		// A policy of kind policy.Domain, which holds the rules, serves no operation. A change to
		// the rules therefore sets mayBreakRules too.
		old := m.lookUpPolicy([]byte(p.Name))
		mayBeUnsuitable := !p.Serves(policy.Charge) || p.KeepsDebts() || p.Strategy == policy.LeakyBucket
		hasOtherPlans := !old.isLive() || !maps.Equal(old.Plans, p.Plans)
		mayBreakRules = mayBreakRules || mayBeUnsuitable || hasOtherPlans
		if p.Kind == policy.Domain {
			domains = append(domains, p)
		}
	}
	if !mayBreakRules {
		return nil
	}
	for name, p := range cow.Sorted(m.policies) {
		if _, replaced := changed[name]; p.Kind == policy.Domain && !p.deleted && !replaced {
			domains = append(domains, &p.Policy)
		}
	}
	for _, d := range domains {
		if err := m.checkReservingDomain(d, changed); err != nil {
			return err
		}
		for _, r := range d.Rules {
			named, isChanged := changed[r.Policy]
			if p := m.lookUpPolicy([]byte(r.Policy)); p.isLive() && !isChanged && changed[d.Name] != nil {
				named = &p.Policy
			}
			if err := checkRule(&r, d.Name, named); err != nil {
				return err
			}
			takesPermitsOfRoot := named != nil && named.Serves(policy.Acquire) && m.Inherits(r.Policy)
			if takesPermitsOfRoot && !m.Inherits(d.Name) && r.ReserveFor > MaxTicketTTL {
				const want = "a reserveFor of at most 30s in the local domain %q, or a domain of the root: after a recovery, " +
					"the root waits only for the permits of its own rules"
				return fieldError("rule", r.Descriptor.String(), want, d.Name)
			}
		}
	}
	return nil
}

// checkReservingDomain returns an error if the domain d has reserveFor, and a change would let its rules name policies of both this region
// and the root. Such a rule reserves under all rules of its request. changed has the policies of the change, with nil for a deleted one. A
// change that puts neither d nor one of its policies is accepted, because the root may have replaced a local policy at any time.
func (m *Machine) checkReservingDomain(d *policy.Policy, changed map[string]*policy.Policy) error {
	hasReserveFor := slices.ContainsFunc(d.Rules, func(r policy.Rule) bool { return r.ReserveFor != 0 })
	isAffected := changed[d.Name] != nil || slices.ContainsFunc(d.Rules, func(r policy.Rule) bool { return changed[r.Policy] != nil })
	if !hasReserveFor || !isAffected {
		return nil
	}
	err := CheckReservedPolicies(func(yield func(string, bool) bool) {
		for _, r := range d.Rules {
			put, isChanged := changed[r.Policy]
			exists := put != nil || !isChanged && m.lookUpPolicy([]byte(r.Policy)).isLive()
			if exists && !yield(r.Policy, m.Inherits(r.Policy)) {
				return
			}
		}
	})
	if mixed, ok := errors.AsType[*FieldError](err); ok {
		mixed.Want = fmt.Sprintf("policies of one cluster, because the domain %q has reserveFor, which reserves under all rules of "+
			"a request: move one cluster's rules to another domain", d.EnvoyDomain())
	}
	return err
}

// checkRule returns an error if a rule of the given domain does not suit the policy that it names, which may be nil.
func checkRule(r *policy.Rule, domain string, named *policy.Policy) error {
	switch {
	case named == nil:
	case named.Serves(policy.Acquire):
		return checkPermitRule(r, domain)
	case !named.Serves(policy.Charge):
		const want = "a limit, a fair share, or a concurrency limit without a strategy, because the rule %q of %q names this policy"
		return fieldError("policy", r.Policy, want, r.Descriptor, domain)
	case r.ReserveFor != 0 && named.Strategy == policy.LeakyBucket:
		const want = "no reserveFor in this rule of %q, because %q is a leaky bucket, which cannot refund an estimate"
		return fieldError("rule", r.Descriptor.String(), want, domain, r.Policy)
	case r.Plan != "" && !named.Plans.Has(r.Plan):
		return fieldError("plan", r.Plan, "a plan of %q, because the rule %q of %q names it", r.Policy, r.Descriptor, domain)
	case named.Then != "" && r.QuotaMode:
		const want = "no quotaMode in this rule of %q, because %q has then, and would draw on its balance although another rule has room"
		return fieldError("rule", r.Descriptor.String(), want, domain, r.Policy)
	case named.KeepsDebts() && !r.IsPrepaid() && !r.Postpaid:
		const want = "`prepaid: true` in this rule of %q, or `postpaid: true` if Envoy reports its costs after the response, " +
			"because a debt under %q lasts for good"
		return fieldError("rule", r.Descriptor.String(), want, domain, r.Policy)
	}
	return nil
}

// checkPermitRule is checkRule for a rule that names a concurrency limit.
func checkPermitRule(r *policy.Rule, domain string) error {
	switch {
	case r.ReserveFor == 0:
		const want = "reserveFor in this rule of %q, such as `reserveFor: 5m`, because %q is a concurrency limit"
		return fieldError("rule", r.Descriptor.String(), want, domain, r.Policy)
	case r.Plan != "" || r.Limit != 0 || r.Refunds:
		const want = "none of plan, limit and refunds in this rule of %q, because %q is a concurrency limit"
		return fieldError("rule", r.Descriptor.String(), want, domain, r.Policy)
	}
	return nil
}

// maxPolicyRecords bounds the table of policies, in which a deleted policy stays until its windows have
// ended. It leaves room to replace all policies several times within one window.
const maxPolicyRecords = 5 * policy.MaxPolicies

// policiesKeptForOperators is how many of policy.MaxPolicies a confined change may not take.
const policiesKeptForOperators = 100

// checkPolicyCount returns an error if there would be too many policies after c, which must include
// the changes of derived policies. A region's own policies and those that it inherits are counted
// separately, so that its own cannot keep it from copying the root's. inherited says to which c belongs.
// Fallbacks are not counted, because the root has accepted their policies without them.
func (m *Machine) checkPolicyCount(c Policies, inherited bool) error {
	most := policy.MaxPolicies
	if c.IsConfined {
		most -= policiesKeptForOperators
	}
	if m.policies.Len()+len(c.Put) <= most {
		return nil
	}
	counts := func(p *policyState) bool {
		return p.isLive() && p.inherited == inherited && p.FallbackOf == ""
	}
	live, records := 0, m.policies.Len()
	for _, p := range cow.Sorted(m.policies) {
		if counts(p) {
			live++
		}
	}
	most = max(most, min(live, policy.MaxPolicies)) // A change that adds no policy is allowed.
	for _, name := range c.Delete {
		if counts(m.lookUpPolicy([]byte(name))) {
			live--
		}
	}
	for i := range c.Put {
		p := m.lookUpPolicy([]byte(c.Put[i].Name))
		if !counts(p) && c.Put[i].FallbackOf == "" {
			live++
		}
		if p == nil {
			records++
		}
	}
	switch {
	case live > most:
		return fmt.Errorf("put: %d policies in all, at most %d are allowed: %w", live, most, ErrExhausted)
	case records > maxPolicyRecords:
		return fmt.Errorf("put: %d policies, including the deleted ones whose windows have not ended; at most %d are allowed: %w",
			records, maxPolicyRecords, ErrExhausted)
	}
	return nil
}

// definitions has the definitions of the listed policies as they would be after a change.
type definitions struct {
	m *Machine
	// changed has the policies of the change, with nil for a deleted one.
	changed map[string]*policy.Policy
}

func (m *Machine) definitionsAfter(c Policies) definitions {
	changed := make(map[string]*policy.Policy, len(c.Put)+len(c.Delete))
	for _, name := range c.Delete {
		changed[name] = nil
	}
	for i := range c.Put {
		changed[c.Put[i].Name] = &c.Put[i]
	}
	return definitions{m, changed}
}

// lookUp returns the named definition, or nil.
func (d definitions) lookUp(name string) *policy.Policy {
	q, isChanged := d.changed[name]
	if p := d.m.lookUpPolicy([]byte(name)); !isChanged && p != nil && p.isListed() {
		return &p.Policy
	}
	return q
}

// changedAnd returns the sorted names of the changed policies, followed by the names of those that refer to each of them at present.
func (d definitions) changedAnd(referrersOf func(*policyState) []string) []string {
	names := slices.Sorted(maps.Keys(d.changed))
	for _, name := range slices.Clone(names) {
		if p := d.m.lookUpPolicy([]byte(name)); p != nil {
			names = append(names, referrersOf(p)...)
		}
	}
	return names
}

// checkBalances returns a FieldError if, after c, a policy of this cluster would name a balance that cannot pay for it. It checks only
// the pairs of which c changes a policy.
func (m *Machine) checkBalances(c Policies) error {
	after := m.definitionsAfter(c)
	for _, name := range after.changedAnd(func(p *policyState) []string { return p.drawers }) {
		p := after.lookUp(name)
		if p == nil || p.Then == "" || m.Inherits(name) {
			continue
		}
		if m.Inherits(p.Then) {
			return fieldError("then", p.Then, "a local balance in the local policy %q, because one command charges both", name)
		}
		if err := p.CheckBalance(after.lookUp(p.Then)); err != nil {
			return fieldError("then", p.Then, "a prepaid balance that can pay for policy %q: %v", name, err)
		}
	}
	return nil
}

// rebuildDrawers recomputes policyState.drawers.
func (m *Machine) rebuildDrawers() {
	byCount := make(map[uint32][]string)
	for name, p := range cow.All(m.policies) { // any order: the lists are sorted below
		if p.Then == "" || p.deleted || p.inherited {
			continue
		}
		if balance := m.lookUpPolicy([]byte(p.Then)); balance.isLive() {
			byCount[balance.id] = append(byCount[balance.id], name)
		}
	}
	for _, names := range byCount { // any order: each list is sorted separately
		slices.Sort(names)
	}
	isStale := func(p *policyState) bool { return !slices.Equal(p.drawers, byCount[p.id]) }
	cow.EditIf(m.policies, isStale, func(p *policyState) { p.drawers = byCount[p.id] })
}
