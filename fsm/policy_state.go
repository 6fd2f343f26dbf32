package fsm

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A policyState is a policy together with its counters and its other replicated state.
type policyState struct {
	policy.Policy
	// message is the encoding of Policy or, for a derived policy, of the policy from which it is derived. It is
	// empty in a machine that has loaded an Image; see storedMessage.
	message policyMessage

	// id, recordsID, statesID and concurrency.id come from one counter, so no two of them are equal, except that
	// the policies of a pool have the same id.

	// id prefixes the table keys of the policy's budgets. A policy name keeps its id for as long as
	// any of those budgets has a record, unless it joins or leaves a pool; see ledger_shared.go.
	id uint32
	// countOwner is the name of the policy that owns id, or "" if that is this policy.
	countOwner string
	// leasableFrom is the lowest version of the budgets that the policy may lease.
	leasableFrom versionStamp
	// pooledUntil is the time until which the policy's sketch may hold what other policies have counted in a pool that the
	// policy has left, or 0.
	pooledUntil clock.Millis
	// sharedSketchedUntil is the time until which the policy's sketch may hold the usage of keys that have shared records, because it has
	// counted them before the policy got its present source of plans. It may be 0.
	sharedSketchedUntil clock.Millis
	// leasesAwaitedUntil is the time, on the cluster clock, until which credits that were leased before the policy began to count at
	// the owner may come back, or 0; see charge_transition.go.
	leasesAwaitedUntil clock.Millis
	// recordsID prefixes the table keys of the policy's key records and penalties. It is 0 until the policy
	// gets its first.
	recordsID uint32
	// statesID prefixes the table keys of the policy's per-key state records, which are rate
	// states or accounts. It is 0 if the policy is deleted or keeps no per-key state.
	statesID uint32
	// notBefore is the earliest start of a new window, on the cluster clock, so that the windows of
	// a budget never overlap or start at the same instant. It is the latest of these times: the
	// last change that restarted the windows (see restartsWindows), state.policyRemovedAt when the
	// policy was created, the latest end of a window that the sweep removed (a key without a record
	// may have had a window until then), the last change of its count's owner, and the end of a recovery hold. A recovery first resets it
	// to the new cluster clock.
	notBefore clock.Millis
	// countingSince is when the policy was created, or when a change last made it forget its usage. Earlier charges are in no
	// open window.
	countingSince clock.Millis
	// heldAt is when the policy's most recent recovery hold began, on the cluster clock. A recovery
	// sets it even if the policy needs no hold. While the cluster clock is earlier than notBefore,
	// only windows that began before heldAt may grant credits; see isOnHold.
	heldAt clock.Millis
	// reopened is true if an operator has reopened the policy since the last recovery; see Reopen.
	reopened bool
	// isRestoring is true while the keys of a reopened policy get back their recovered rate states. That is done
	// for the keys in the first restoredShards shards, and the others are still on hold; see Machine.restoreUsage.
	isRestoring    bool
	restoredShards int
	// shardKey is state.shardKey. It is set together with exhaustedAt.
	shardKey cow.ShardKey
	// rootHold is the recovery hold that an inherited policy has at the root, if any.
	rootHold Hold
	// handover continues the windows across changes of the time zone; see policy_calendar.go.
	handover escrow.Handover
	// revocations lists the most recent revocations of the policy's windows, oldest first. It is never modified
	// in place.
	revocations []revocation
	// releasedBefore is higher than the versions of the assumptions that a ReleaseAssumed has released, and not higher than later ones.
	releasedBefore versionStamp
	// gaps says when the policy may have missed usage; see policy_gaps.go.
	gaps usageGaps
	// shadowSince is when shadow mode began under a calendar period, and fallbackRemovedAt is when the policy last lost its fallback.
	// Each is 0 if it does not apply.
	shadowSince, fallbackRemovedAt clock.Millis
	// paidLevel is 0 unless the policy draws on the reserve for plans and payments. The policy then has that many bytes in the common
	// part of the maximum state size, and all further ones in the reserve; see bounds_paid.go.
	paidLevel int
	// inexactUntil is the time, on the cluster clock, until which an earlier lack of room may still deny keys that have records, or 0.
	inexactUntil clock.Millis
	// deleted is true if the policy was deleted. Its record stays until its budgets and other state
	// are gone; see Machine.canRemovePolicy.
	deleted bool
	// recordsKeptUntil is when a deleted policy loses its key records and penalties, on the cluster clock.
	// It is 0 unless the policy is deleted.
	recordsKeptUntil clock.Millis
	// recordsFrom and penaltiesFrom are the lowest versions of valid key records and penalties. Those with
	// a lower version were dropped, and wait for the sweep.
	recordsFrom, penaltiesFrom versionStamp
	// concurrency is the state of the limit of a policy of kind policy.Concurrency. If the policy
	// is deleted or changes its kind, the state stays, retired, while it is still in use. All other
	// policies have none.
	concurrency *concurrencyLimit
	Counters    counters
	// ruleOutcomes has an element for each Envoy rule whose reservations under the policy have recently ended, with the latest at the end.
	// It is never modified in place.
	ruleOutcomes []ruleOutcomes
	policyTopology
	policyDelegation

	// The remaining fields are not in snapshots. Machine.preparePolicy derives them from Policy and
	// the cluster's recovery.

	// hasLedgers is true if each key counts against a ledger of its own. It is false for fair shares,
	// although they record their leases in ledgers.
	hasLedgers bool
	// servesLeases is true if holders can lease the policy's credits. It caches
	// Serves(policy.Lease).
	servesLeases bool
	// learnedLeasing is a copy of Policy.Leasing if edges adapt their batch sizes, and nil otherwise.
	// Lease responses share it, so it must never be modified.
	learnedLeasing *policy.Leasing
	// rate is the strategy of a policy that the rate engine decides, and nil for other policies.
	rate      strategy.Strategy
	planRates planRates
	// usageAfterRecovery is the usage of a key that had exhausted the policy's own limit at
	// exhaustedAt, on the cluster clock, or zero if the cluster was never recovered or the policy
	// was reopened; see rateEngine.lostUsage.
	usageAfterRecovery strategy.Summary
	exhaustedAt        clock.Millis
	// recoveredAt is Recovery.At, at which the windows that the recovery has carried over start.
	recoveredAt clock.Millis
	// windows lists the names of the policy's derived policies; see policy_derived.go.
	windows [][]byte
	// plans and patterns are the tables of Policy.Plans and Policy.Patterns.
	plans, patterns *policy.SizeTable
	// definitionBytes is the result of sizeInForce for Policy.
	definitionBytes int

	// members lists the sorted names of the policies of the policy's pool, including its own, or is nil if
	// the pool is not shared. It is never modified in place.
	members []string
	// drawers lists the sorted names of this cluster's policies that draw on the policy's count; see policy.Policy.Then. It is never
	// modified in place.
	drawers []string
	// dependents lists the sorted names of the policies that take their plans from this one; see policy_plans.go. It is never modified in
	// place.
	dependents []string
	// longestReserveFor is the longest policy.Rule.ReserveFor of the rules that name the policy, if this cluster grants its permits, or
	// else 0.
	longestReserveFor clock.Millis
	// keyRecords is the number of valid key records. The key engine derives it from its table.
	keyRecords int
	// references and pauses count the valid references and pauses in the same way.
	references, pauses int
	// pendingKeys is the number of keys that have pending units. The rate engine derives it from its table.
	pendingKeys int
	// statelessKeys, which is derived too, is how many of the pendingKeys have no rate state. They count against maxKeys,
	// because they get a state when their units are charged.
	statelessKeys int
}

// policyTable describes the table of policies, which is keyed by name.
var policyTable = tableSpec[policyState]{
	name: "policy", record: recordPolicy, shards: policyShards, clone: (*policyState).cloneConcurrency,
	table:    func(s *state) **cow.Table[policyState] { return &s.policies },
	append:   func(b []byte, _ string, p *policyState) []byte { return appendPolicyState(b, p) },
	read:     (*loader).policy,
	validate: (*Machine).checkPolicy,
	image:    images[policyState](func(img *Image) []PolicyImage { return img.Policies }),
	hooks: hooks{
		ignoredByIdle: true, survivesRecovery: true,
		rebuild: func(m *Machine) {
			m.bounds.recountPolicies()
			m.rebuildMembers()
			m.rebuildDrawers()
			m.rebuildDependents()
			m.rebuildLongestReserveFor()
			m.mayBeReopening = m.recovery.At != 0
		},
		check: func(m *Machine) error { return errors.Join(m.checkPools(), m.checkMessages()) },
	},
}

// preparePolicy computes the fields of p that are derived from p.Policy. It fails only if the
// policy is invalid.
func (m *Machine) preparePolicy(p *policyState) error {
	p.hasLedgers = p.HasLedgers()
	p.servesLeases, p.learnedLeasing = p.Serves(policy.Lease), nil
	p.plans, p.patterns, p.definitionBytes = p.Plans.Table(), p.Patterns.Table(), sizeInForce(&p.Policy)
	if p.Leasing.Sizing != policy.FixedSizes {
		p.learnedLeasing = new(p.Leasing)
	}
	if !p.Kind.Known() {
		return fmt.Errorf("kind %d is unknown", p.Kind)
	}
	countsUsage := p.hasLedgers || m.stateRuleOf(&p.Policy) != nil
	needsNoCounts := p.Kind == policy.Domain || (p.Kind == policy.Concurrency && p.Strategy == "")
	if !countsUsage && !needsNoCounts {
		return fmt.Errorf("a policy of kind %v needs a strategy with parameters, and has %q", p.Kind, p.Strategy)
	}
	if err := m.prepareEngines(p); err != nil {
		return err
	}
	m.setUsageAfterRecovery(p)
	p.prepareWindows()
	return nil
}

// cloneConcurrency turns a shallow copy of a policyState into a deep one, by cloning its
// concurrency limit.
func (p *policyState) cloneConcurrency() {
	if p.concurrency != nil {
		p.concurrency = p.concurrency.clone()
	}
}

// ids returns all IDs that the policy owns: id, recordsID, statesID and the concurrency limit's ID, as far as it has them.
func (p *policyState) ids() []uint32 {
	var ids []uint32
	if p.countOwner == "" {
		ids = append(ids, p.id)
	}
	if p.recordsID != 0 {
		ids = append(ids, p.recordsID)
	}
	if p.statesID != 0 {
		ids = append(ids, p.statesID)
	}
	if p.concurrency != nil {
		ids = append(ids, p.concurrency.id)
	}
	return ids
}

// newID returns an unused ID, and records that the named policy owns it.
func (m *Machine) newID(name string) uint32 {
	id := m.nextPolicy
	m.nextPolicy++
	m.names[id] = name
	return id
}

// owner returns the policy that owns an ID, or nil. The caller must not modify the policy.
func (m *Machine) owner(id uint32) *policyState {
	name, owned := m.names[id]
	if !owned {
		return nil
	}
	return m.lookUpPolicy([]byte(name))
}

// checkServes returns an error unless p, the policy with the given name, exists and serves op. p may be nil.
func checkServes(p *policyState, name []byte, op policy.Operation) error {
	switch {
	case p == nil || !p.isListed():
		return unknownPolicy(name)
	case !p.Serves(op):
		return p.unsupportedError(op)
	}
	return nil
}

// lookUpPolicy returns the policy with the given name for reading, or nil. The result may be a deleted policy.
func (s *state) lookUpPolicy(name []byte) *policyState { return cow.Get(s.policies, name) }

// editPolicy is like lookUpPolicy, for writing. The result is valid until a policy is added or removed, or the
// machine is frozen.
func (s *state) editPolicy(name []byte) *policyState { return cow.Edit(s.policies, name) }

// policyFor returns the named policy, for writing. It fails if the policy does not exist or does
// not serve op. In a region, the policy may be inherited from the root, and the caller must handle
// that case.
func (m *Machine) policyFor(name []byte, op policy.Operation) (*policyState, error) {
	p := m.editPolicy(name)
	if err := checkServes(p, name, op); err != nil {
		return nil, err
	}
	return p, nil
}

// localPolicy is like policyFor, but returns ErrForward for a policy that is inherited from the
// root. Use it for commands that count only in this cluster. Such a command must never run under an
// inherited policy, because every region would then admit the whole limit.
func (m *Machine) localPolicy(name []byte, op policy.Operation) (*policyState, error) {
	p, err := m.policyFor(name, op)
	if err == nil && p.inherited {
		return nil, p.forwardError()
	}
	return p, err
}

func (p *policyState) forwardError() error { return fmt.Errorf("policy: %q: %w", p.Name, ErrForward) }

func unknownPolicy(name []byte) error {
	return fmt.Errorf("policy: %q: %w", name, ErrUnknownPolicy)
}

// unsupportedError returns the error for an operation that the policy does not serve.
func (p *policyState) unsupportedError(op policy.Operation) error {
	return fmt.Errorf("policy: %q: %v is %w", p.Name, op, ErrUnsupported)
}

// The optional fields of a policy's record.
const (
	tagPolicyTopology fieldTag = iota + 1
	tagPolicyPooledUntil
	tagPolicyDelegation
	tagPolicyLeasesAwaitedUntil
	tagPolicyRuleOutcomes
	tagPolicySharedSketchedUntil
)

// These are the optional fields of a policy's record that concern assumed and missing usage.
const (
	tagPolicyAssumed fieldTag = iota + 30
	tagPolicyReleasedBefore
	tagPolicyGaps
	tagPolicyShadowSince
	tagPolicyFallbackRemovedAt
	tagPolicyCountingSince
)

// These are the optional fields of a policy's record that concern the maximum state size.
const (
	tagPolicyPaidLevel fieldTag = iota + 40
	tagPolicyInexactUntil
)

func appendPolicyState(b []byte, p *policyState) []byte {
	b = appendPolicy(appendString(b, derivedNameOf(&p.Policy)), p.storedMessage())
	b = binary.AppendUvarint(b, uint64(p.id))
	b = binary.AppendUvarint(b, uint64(p.statesID))
	b = binary.AppendUvarint(b, uint64(p.notBefore))
	b = binary.AppendUvarint(b, uint64(p.heldAt))
	b = appendHold(appendBool(b, p.reopened), &p.rootHold)
	b = appendNumbers(appendNumbers(appendString(b, p.countOwner), p.leasableFrom), p.recordsID)
	b = appendNumbers(appendNumbers(appendBool(b, p.deleted), p.recordsKeptUntil), p.recordsFrom, p.penaltiesFrom)
	b = appendCounters(appendStructs(b, p.revocations, appendRevocation), &p.Counters)
	b = appendNumbers(appendBool(b, p.isRestoring), p.restoredShards)
	if p.Cadence.Kind.IsCalendar() {
		b = appendHandover(b, &p.handover)
	}
	b = appendPolicyTopology(appendConcurrencyLimit(b, p.concurrency), tagPolicyTopology, &p.policyTopology)
	b = appendPolicyDelegation(appendNumberField(b, tagPolicyPooledUntil, p.pooledUntil), tagPolicyDelegation, &p.policyDelegation)
	b = appendNumberField(b, tagPolicyLeasesAwaitedUntil, p.leasesAwaitedUntil)
	b = appendRuleOutcomes(b, tagPolicyRuleOutcomes, p.ruleOutcomes)
	b = appendNumberField(b, tagPolicySharedSketchedUntil, p.sharedSketchedUntil)
	b = appendNumberField(appendAssumedSums(b, tagPolicyAssumed, &p.Counters.assumed), tagPolicyReleasedBefore, p.releasedBefore)
	b = appendNumberField(appendGaps(b, tagPolicyGaps, p.gaps), tagPolicyShadowSince, p.shadowSince)
	b = appendNumberField(appendNumberField(b, tagPolicyFallbackRemovedAt, p.fallbackRemovedAt), tagPolicyCountingSince, p.countingSince)
	return appendNumberField(appendNumberField(b, tagPolicyPaidLevel, p.paidLevel), tagPolicyInexactUntil, p.inexactUntil)
}

func (l *loader) policy(r *reader) ([]byte, *policyState) {
	definition, message := r.policy(r.policyName())
	p := &policyState{
		Policy:       definition,
		message:      message,
		id:           r.id(),
		statesID:     r.id(),
		notBefore:    r.millis(),
		heldAt:       r.millis(),
		reopened:     r.bool(),
		rootHold:     r.hold(),
		countOwner:   r.policyName(),
		leasableFrom: r.versionStamp(),
		recordsID:    r.id(),
		deleted:      r.bool(),

		recordsKeptUntil: r.millis(),
		recordsFrom:      r.versionStamp(),
		penaltiesFrom:    r.versionStamp(),
		revocations:      readStructs(r, maxRevocations, (*reader).revocation),
		Counters:         r.counters(),
		isRestoring:      r.bool(),
		restoredShards:   int(r.count(budgetShards - 1)),
	}
	if p.Cadence.Kind.IsCalendar() {
		p.handover = r.handover()
	}
	if err := l.m.preparePolicy(p); r.err == nil && err != nil {
		r.fail(fmt.Sprintf("policy %q: %v", p.Name, err))
	}
	p.concurrency = r.concurrencyLimit(p.Concurrency)
	p.policyTopology = r.policyTopology(tagPolicyTopology)
	p.pooledUntil = clock.Millis(r.numberField(tagPolicyPooledUntil, uint64(clock.MaxInstant)))
	p.policyDelegation = r.policyDelegation(tagPolicyDelegation)
	p.leasesAwaitedUntil = clock.Millis(r.numberField(tagPolicyLeasesAwaitedUntil, uint64(clock.MaxInstant)))
	p.ruleOutcomes = r.ruleOutcomes(tagPolicyRuleOutcomes)
	p.sharedSketchedUntil = clock.Millis(r.numberField(tagPolicySharedSketchedUntil, uint64(clock.MaxInstant)))
	p.Counters.assumed = r.assumedSums(tagPolicyAssumed)
	p.releasedBefore, p.gaps = versionStamp(r.numberField(tagPolicyReleasedBefore, math.MaxUint32)), r.gaps(tagPolicyGaps)
	p.shadowSince = clock.Millis(r.numberField(tagPolicyShadowSince, uint64(clock.MaxInstant)))
	p.fallbackRemovedAt = clock.Millis(r.numberField(tagPolicyFallbackRemovedAt, uint64(clock.MaxInstant)))
	p.countingSince = clock.Millis(r.numberField(tagPolicyCountingSince, uint64(clock.MaxInstant)))
	p.paidLevel = int(r.numberField(tagPolicyPaidLevel, math.MaxInt))
	p.inexactUntil = clock.Millis(r.numberField(tagPolicyInexactUntil, uint64(clock.MaxInstant)))
	if r.err != nil {
		return nil, nil
	}
	l.m.setUsageAfterRecovery(p) // It depends on homesAwaitedAt.
	for _, id := range p.ids() {
		if l.m.names[id] != "" {
			r.fail(fmt.Sprintf("policy %q: id %d appears twice", p.Name, id))
		}
		l.m.names[id] = p.Name
	}
	return []byte(p.Name), p
}

// storedMessage returns p.message. A policy from an Image has none, because the model checker would spend its
// time on encoding them, and is encoded here. Its machine is no replica, so any encoding will do.
func (p *policyState) storedMessage() policyMessage {
	if p.message == "" {
		return mustMarshal(&p.Policy)
	}
	return p.message
}

// checkMessages returns an error if a policy differs from its message. A snapshot would then restore another
// policy, although the digests were equal.
func (m *Machine) checkMessages() error {
	for name, p := range cow.Sorted(m.policies) {
		if p.message == "" {
			continue
		}
		if err := p.message.checkDecodesTo(&p.Policy); err != nil {
			return fmt.Errorf("policy %q: %w", name, err)
		}
	}
	return nil
}

// checkPolicy returns an error if a policy's record is invalid or inconsistent with the rest of the
// state.
func (m *Machine) checkPolicy(name string, p *policyState) error {
	for _, id := range p.ids() {
		if id == 0 || id >= m.nextPolicy {
			return fmt.Errorf("policy %q: id %d was never assigned", name, id)
		}
		if m.names[id] != name || p.Name != name {
			return fmt.Errorf("policy %q has id %d, which means %q", name, id, m.names[id])
		}
	}
	needsStates, needsLimit := !p.deleted && m.stateRuleOf(&p.Policy) != nil, !p.deleted && p.Kind == policy.Concurrency
	hasLimit := p.concurrency != nil && !p.concurrency.retired
	switch {
	case p.heldAt > m.now, p.notBefore > m.now && m.recovery.At == 0:
		return fmt.Errorf("policy %q: windows may not begin before %d, and now is %d", name, p.notBefore, m.now)
	case (p.statesID != 0) != needsStates, hasLimit != needsLimit:
		return fmt.Errorf("policy %q of kind %v, deleted %v, has states %d and concurrency limit %+v",
			name, p.Kind, p.deleted, p.statesID, p.concurrency)
	}
	if l := p.concurrency; l != nil && l.retired && l.unused() {
		return fmt.Errorf("policy %q keeps a concurrency limit without slots and tickets", name)
	}
	if hasLimit {
		limit := p.concurrency.limiter.Estimate()
		if limit < int64(p.Concurrency.MinLimit) || limit > int64(p.Concurrency.MaxLimit) {
			return fmt.Errorf("policy %q: limit %d is outside [%d, %d]", name, limit, p.Concurrency.MinLimit, p.Concurrency.MaxLimit)
		}
	}
	if err := m.preparePolicy(&policyState{Policy: p.Policy}); err != nil {
		return fmt.Errorf("policy %q: %w", name, err)
	}
	return nil
}
