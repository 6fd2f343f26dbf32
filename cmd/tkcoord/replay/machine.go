package replay

import (
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/cmd/tkcoord/replay/trafficlog"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
	"github.com/tkcoord/tkcoord/server/envoy/descriptor"
)

// A machine decides requests under one set of policies.
type machine struct {
	state *fsm.Machine
	batch fsm.Batch
	// policies holds the policies by name, and domains holds the rules by Envoy domain.
	policies map[string]*policy.Policy
	domains  map[string]*descriptor.Table
	counters descriptor.Counters
	// ignoresUnknown is true for the old policies. A policy that the change adds has limited nobody so
	// far, whereas a request under a policy that the change deletes fails.
	ignoresUnknown bool
	// skippedRecords counts the key records that the state machine has refused.
	skippedRecords int

	// sweptAt is the time of the latest sweep, unswept is the number of requests since then, and
	// sweepEvery is how many requests pay for a sweep.
	sweptAt             clock.Millis
	unswept, sweepEvery int

	reservations openReservations

	// These describe the current request, and are reused to avoid allocations.
	matches []*descriptor.Match
	parts   []fsm.Part
	outcome outcome
}

// A verdict says how a request or one of its parts was decided. A higher verdict is a worse one.
type verdict uint8

const (
	allowed verdict = iota
	deniedInShadow
	denied
)

// An outcome is the result of a request in one run.
type outcome struct {
	verdict
	// parts is empty if no policy limits the request.
	parts []partOutcome
	// err is not nil if the request has failed, which counts as a denial.
	err error
}

type partOutcome struct {
	policyKey
	verdict
	// reason is the reason of a denial, such as LIMIT, or reasonError.
	reason string
}

// reasonError stands for the reason of a request that has failed.
const reasonError = "ERROR"

type policyKey struct{ policy, key string }

// newMachines returns the machines with the old and the new policies. Both have the key records.
func newMachines(cfg Config) (before, after *machine, _ error) {
	var old, wanted []policy.Policy
	var change fsm.Policies
	for _, c := range cfg.Changes {
		if c.Kind != policy.Add {
			old = append(old, c.Old)
		}
		if c.Kind != policy.Delete {
			wanted = append(wanted, c.New)
		}
		switch c.Kind {
		case policy.Add, policy.Update:
			change.Put = append(change.Put, c.New)
		case policy.Delete:
			change.Delete = append(change.Delete, c.Name)
		}
	}
	before, after = newMachine(old), newMachine(wanted)
	before.ignoresUnknown = true
	if err := before.bootstrap(old, cfg.Records); err != nil {
		return nil, nil, fmt.Errorf("set up the old policies: %w", err)
	}
	// The new policies are applied as a change, so that they treat the records exactly as a cluster would.
	err := after.bootstrap(old, cfg.Records)
	if err == nil {
		err = after.apply(0, change).Err
	}
	if err != nil {
		return nil, nil, fmt.Errorf("set up the new policies: %w", err)
	}
	return before, after, nil
}

// newMachine returns a machine that is not bootstrapped yet, for requests under the given policies.
func newMachine(policies []policy.Policy) *machine {
	m := &machine{
		state: fsm.NewUnreplicated(), policies: make(map[string]*policy.Policy), domains: make(map[string]*descriptor.Table),
		sweepEvery: 4096,
	}
	for i := range policies {
		p := &policies[i]
		m.policies[p.Name] = p
		if p.Serves(policy.Charge) { // The sweep affects decisions only by making room below MaxKeys.
			m.sweepEvery = min(m.sweepEvery, p.KeyBound()/8)
		}
	}
	m.counters = descriptor.NewCounters(m.policies)
	for _, p := range m.policies {
		if p.Kind == policy.Domain {
			m.domains[p.EnvoyDomain()] = descriptor.NewTable(p.EnvoyDomain(), m.policies)
		}
	}
	return m
}

// bootstrap gives the state machine its first policies and their key records, at the beginning of time.
func (m *machine) bootstrap(policies []policy.Policy, records map[string][]fsm.KeyChange) error {
	// The secret seeds the sketches. It is fixed, so that a replay can be repeated.
	first := fsm.Bootstrap{ClusterID: "replay", Secret: fsm.Secret{1}, Settings: fsm.DefaultSettings(), Policies: policies}
	if err := m.apply(0, first).Err; err != nil {
		return err
	}
	for i := range policies {
		for changes := range slices.Chunk(records[policies[i].Name], fsm.MaxKeyChanges) {
			if m.setKeys(policies[i].Name, changes...) {
				continue
			}
			for _, c := range changes {
				if !m.setKeys(policies[i].Name, c) {
					m.skippedRecords++
					m.setSuitableParts(policies[i].Name, c)
				}
			}
		}
	}
	return nil
}

// setSuitableParts sets each part of a record that the policy accepts. A record can outlive the plan, the strategy or the
// window for which it was made, and its other parts still apply.
func (m *machine) setSuitableParts(policyName string, c fsm.KeyChange) {
	c.Record.BlockNote = ""
	for _, part := range fsm.RecordParts() {
		if part.Fields&fsm.FieldWindows == 0 {
			c.Fields = part.Fields
			m.setKeys(policyName, c)
		}
	}
	for _, w := range c.Record.Windows {
		c.Fields, c.Record.Windows = fsm.FieldWindows, []fsm.WindowException{w}
		m.setKeys(policyName, c)
	}
}

func (m *machine) setKeys(policyName string, changes ...fsm.KeyChange) (ok bool) {
	return m.apply(0, &fsm.SetKeys{Policy: policyName, Changes: changes}).Err == nil
}

// apply executes one command at the time at, in Unix ms, or at the machine's time if that is later.
func (m *machine) apply(at clock.Millis, c fsm.Command) *fsm.Result {
	if err := c.Validate(); err != nil {
		return &fsm.Result{Err: err}
	}
	m.batch.Reset()
	m.batch.Add(c)
	out, err := m.state.Apply(m.state.Index()+1, m.batch.Finish(at, 1), true)
	if err != nil {
		return &fsm.Result{Err: err}
	}
	return &out.Results[0]
}

// sweep removes the records of idle keys, as the leader of a cluster does in the background.
func (m *machine) sweep(now clock.Millis) {
	m.unswept++
	if m.unswept >= m.sweepEvery && now >= m.sweptAt+1000 {
		m.apply(now, fsm.Sweep{})
		m.sweptAt, m.unswept = now, 0
	}
}

// decide decides a request. For a request with a domain, match must have been called. The result is
// valid until the next call.
func (m *machine) decide(req *trafficlog.Request) *outcome {
	m.sweep(req.At)
	m.outcome, m.parts = outcome{parts: m.outcome.parts[:0]}, m.parts[:0]
	if req.Domain != "" {
		m.decideMatches(req)
		return &m.outcome
	}
	for i := range req.Parts {
		if p := &req.Parts[i]; m.limits(p) {
			m.parts = append(m.parts, fsm.Part{
				Policy: p.Policy, Key: p.Key, Cost: p.Cost, Requested: policy.Requested{Plan: p.Plan},
				Alternative: req.AnyOf, Estimate: req.Op == trafficlog.Reserve && !p.Final, Crossing: req.Op == trafficlog.Meter,
			})
		}
	}
	charge := &fsm.Charge{Parts: m.parts}
	switch {
	case len(m.parts) == 0, req.AnyOf && len(m.parts) < len(req.Parts):
	case req.Op == trafficlog.Reserve:
		m.record(charge, m.reserve(req, charge))
	default:
		m.record(charge, m.apply(req.At, charge))
	}
	return &m.outcome
}

// limits reports whether a part is given to the state machine.
func (m *machine) limits(p *trafficlog.Part) bool {
	return !m.ignoresUnknown || m.policies[p.Policy] != nil
}

// record adds the result of c to m.outcome.
func (m *machine) record(c *fsm.Charge, res *fsm.Result) {
	if res.Err != nil {
		m.recordError(c.Parts, res.Err)
		return
	}
	for i, p := range c.Parts {
		d := &res.Decisions[i]
		m.outcome.parts = append(m.outcome.parts, partOutcome{policyKey{p.Policy, p.Key}, verdictOf(d), d.Reason.String()})
	}
	m.outcome.verdict = max(m.outcome.verdict, verdictOf(new(c.Join(res.Decisions).Decision())))
}

// recordError records that a charge with the given parts has failed. It blames the parts whose
// policies do not exist, or else all of them.
func (m *machine) recordError(parts []fsm.Part, err error) {
	isUnknown := func(p fsm.Part) bool { return m.policies[p.Policy] == nil }
	blamesAll := !slices.ContainsFunc(parts, isUnknown)
	for _, p := range parts {
		part := partOutcome{policyKey: policyKey{p.Policy, p.Key}}
		if blamesAll || isUnknown(p) {
			part.verdict, part.reason = denied, reasonError
		}
		m.outcome.parts = append(m.outcome.parts, part)
	}
	m.outcome.verdict, m.outcome.err = denied, err
}

func verdictOf(d *strategy.Decision) verdict {
	switch {
	case !d.Allowed:
		return denied
	case d.Shadowed():
		return deniedInShadow
	}
	return allowed
}
