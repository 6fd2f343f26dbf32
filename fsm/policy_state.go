package fsm

import (
	"encoding/binary"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// A policyState is a policy with its counters.
type policyState struct {
	policy.Policy
	// All ids differ, also those of different things.
	id       uint32 // of its budgets; the policy of a name keeps it while any of them has a record
	statesID uint32 // of its cells or meters; 0 if it has neither kind
	// New windows begin at since or later, so that windows of a budget never
	// overlap or begin at the same instant. It is when the cadence last changed
	// or, if later, when the last forgotten window ended: a budget without a
	// record may have had a window until then.
	notBefore clock.Millis
	heldAt    clock.Millis // until since nothing is given out, if that is later than now; see seal
	past      pastPool
	deleted   bool   // kept because windows with credits out are still running
	guard     *guard // nil unless Guarded
	Counters  counters
	policyTopology

	// Made from the Policy.
	hasLedgers         bool                // Policy.UsesLedger, and each key has one
	servesLeases       bool                // Serves(policy.Lease)
	adaptiveTier       *policy.Tier        // see LeaseResponse.Tier; never changed, since answers share it
	rate               strategy.Strategy   // of cells, nil without
	stateAfterRecovery strategy.State      // of a key without a cell, see wear
	weights            *policy.WeightTable // of the tenants of a Fair policy
}

// policyTable keeps the policies, by name.
var policyTable = tableSpec[policyState]{
	name: "policy", record: recordPolicy, shards: policyShards, clone: (*policyState).cloneGuard,
	table:    func(s *state) **cow.Table[policyState] { return &s.policies },
	append:   func(b []byte, _ string, p *policyState) []byte { return appendPolicyState(b, p) },
	read:     (*loader).policy,
	validate: (*Machine).checkPolicy,
	image:    images[policyState](func(img *Image) []PolicyImage { return img.Policies }),
	hooks:    hooks{ignoredByIdle: true},
}

// preparePolicy computes the fields that are made from the policy. It fails only for
// a policy that is not valid.
func (m *Machine) preparePolicy(p *policyState) error {
	p.hasLedgers, p.servesLeases, p.adaptiveTier = p.UsesLedger() && p.Kind != policy.Fair, p.Serves(policy.Lease), nil
	if p.Tier.Sizing != policy.FixedSizes {
		p.adaptiveTier = new(p.Tier)
	}
	if !p.Kind.Known() {
		return fmt.Errorf("kind %d is unknown", p.Kind)
	}
	if states := m.stateRuleOf(&p.Policy) != nil ||
		p.Pool != ""; !states && !p.hasLedgers && p.Kind != policy.Domain && (p.Kind != policy.Guarded || p.Strategy != "") {
		return fmt.Errorf("a policy of kind %v needs a strategy with parameters, and has %q", p.Kind, p.Strategy)
	}
	if err := m.prepareEngines(p); err != nil {
		return err
	}
	m.setStateAfterRecovery(p)
	return nil
}

// cloneGuard gives a copied policy a guard of its own.
func (p *policyState) cloneGuard() {
	if p.guard != nil {
		p.guard = p.guard.clone()
	}
}

// ids returns every id of the policy.
func (p *policyState) ids() []uint32 {
	ids := []uint32{p.id}
	if p.statesID != 0 {
		ids = append(ids, p.statesID)
	}
	if p.guard != nil {
		ids = append(ids, p.guard.id)
	}
	return ids
}

// newID hands out an id of something that a policy has.
func (m *Machine) newID(name string) uint32 {
	id := m.nextPolicy
	m.nextPolicy++
	m.names[id] = name
	return id
}

// owner returns the policy that has an id, for reading, or nil.
func (m *Machine) owner(id uint32) *policyState {
	name, owned := m.names[id]
	if !owned {
		return nil
	}
	return m.policies.Get([]byte(name))
}

// localPolicyForRead returns the policy of an operation that reads, for reading.
func (m *Machine) localPolicyForRead(name string, op policy.Operation) (*policyState, error) {
	p := m.policies.Get([]byte(name))
	switch {
	case p == nil || p.deleted:
		return nil, unknownPolicy([]byte(name))
	case !p.Serves(op):
		return nil, p.unsupportedError(op)
	case p.inherited:
		return nil, p.forwardError()
	}
	return p, nil
}

// policyFor returns the policy for an operation, for writing. It fails if there
// is none with that name, or it does not serve the operation.
func (m *Machine) policyFor(name []byte, op policy.Operation) (*policyState, error) {
	p := m.policies.Edit(name)
	switch {
	case p == nil || p.deleted:
		return nil, unknownPolicy(name)
	case !p.Serves(op):
		return nil, p.unsupportedError(op)
	}
	return p, nil
}

// localPolicy is policyFor for a command that counts in this cluster alone. That must never happen
// under a policy of the root: each region would admit the whole limit.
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

// unsupportedError says that an operation is not for the policy's kind.
func (p *policyState) unsupportedError(op policy.Operation) error {
	return fmt.Errorf("policy: %q is of kind %v: %v is %w", p.Name, p.Kind, op, ErrUnsupported)
}

func appendPolicyState(b []byte, p *policyState) []byte {
	b = appendPolicy(b, &p.Policy)
	b = binary.AppendUvarint(b, uint64(p.id))
	b = binary.AppendUvarint(b, uint64(p.statesID))
	b = binary.AppendUvarint(b, uint64(p.notBefore))
	b = binary.AppendUvarint(b, uint64(p.heldAt))
	b = binary.AppendUvarint(appendString(b, p.past.name), uint64(p.past.period))
	b = binary.AppendUvarint(b, uint64(p.past.end))
	b = appendBool(b, p.deleted)
	b = appendCounters(b, &p.Counters)
	return appendPolicyTopology(appendGuardState(b, p.guard), &p.policyTopology)
}

func (l *loader) policy(r *reader) ([]byte, *policyState) {
	p := &policyState{
		Policy:    r.policy(),
		id:        r.id(),
		statesID:  r.id(),
		notBefore: r.millis(),
		heldAt:    r.millis(),
		past:      pastPool{r.string(policy.MaxNameLen), r.millis(), r.millis()},
		deleted:   r.bool(),
		Counters:  r.counters(),
	}
	if err := l.m.preparePolicy(p); r.err == nil && err != nil {
		r.fail(fmt.Sprintf("policy %q: %v", p.Name, err))
	}
	p.guard = r.guardState(p.Guard)
	p.policyTopology = r.policyTopology()
	if r.err != nil {
		return nil, nil
	}
	for _, id := range p.ids() {
		if l.m.names[id] != "" {
			r.fail(fmt.Sprintf("policy %q: id %d is there twice", p.Name, id))
		}
		l.m.names[id] = p.Name
	}
	return []byte(p.Name), p
}

func (m *Machine) checkPolicy(name string, p *policyState) error {
	for _, id := range p.ids() {
		if id == 0 || id >= m.nextPolicy {
			return fmt.Errorf("policy %q: id %d was never handed out", name, id)
		}
		if m.names[id] != name || p.Name != name {
			return fmt.Errorf("policy %q has id %d, which means %q", name, id, m.names[id])
		}
	}
	hasStates, guarded := m.stateRuleOf(&p.Policy) != nil, p.Kind == policy.Guarded
	switch {
	case p.heldAt > m.now || p.notBefore > m.now && m.recovery.At == 0:
		return fmt.Errorf("policy %q: windows may not begin before %d, and now is %d", name, p.notBefore, m.now)
	case (p.statesID != 0) != (hasStates && !p.deleted) || (p.guard != nil && !p.guard.retired) != (guarded && !p.deleted):
		return fmt.Errorf("policy %q of kind %v, deleted %v, has states %d and guard %+v", name, p.Kind, p.deleted, p.statesID, p.guard)
	}
	if g := p.guard; g != nil && g.retired && g.unused() {
		return fmt.Errorf("policy %q keeps a guard without slots and tickets", name)
	}
	if g := p.guard; g != nil && !g.retired && (g.limiter.Estimate() < int64(p.Guard.MinLimit) ||
		g.limiter.Estimate() > int64(p.Guard.MaxLimit)) {
		return fmt.Errorf("policy %q: limit %d is outside [%d, %d]", name, g.limiter.Estimate(), p.Guard.MinLimit, p.Guard.MaxLimit)
	}
	if err := m.preparePolicy(&policyState{Policy: p.Policy}); err != nil {
		return fmt.Errorf("policy %q: %w", name, err)
	}
	return nil
}
