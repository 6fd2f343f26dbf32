package fsm

import (
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
)

// Mirror is the command that updates a region's copies of the root's policies. A policy of the root
// replaces a local policy with the same name, which raises AlarmPolicy.
type Mirror struct {
	Change Policies
	// Version is the version of the parent's policies if this command completes the copy. It is 0
	// if more Mirror commands follow.
	Version uint64
	// Holds are the recovery holds of the root's policies. They count only if Version is not 0. A
	// region reports them to operators, and decides nothing by them.
	Holds []HeldPolicy
}

// AlarmPolicy is the kind of the alarm that is raised when a policy of the root replaces a local
// policy of a region. Both the parent and the region raise it. An operator's next change of the
// cluster's policies clears it, and so does the first exchange between parent and region after
// policyAlarmTTL. A parent raises it again if it then finds the conflict in a region's report.
const AlarmPolicy = "policy"

// policyAlarmTTL is the age, in ms on the cluster clock, at which AlarmPolicy expires: one hour.
const policyAlarmTTL clock.Millis = 3_600_000

// expirePolicyAlarm clears AlarmPolicy if it was raised at least policyAlarmTTL ago.
func (e *regionEngine) expirePolicyAlarm() {
	if slices.ContainsFunc(e.m.alarms, func(a RaisedAlarm) bool { return a.Kind == AlarmPolicy && e.m.now-a.At >= policyAlarmTTL }) {
		e.m.applyAlarm(Alarm{Kind: AlarmPolicy, Clear: true})
	}
}

func (Mirror) kind() Kind { return KindMirror }

// Validate returns an error for the first field that is out of range.
func (c Mirror) Validate() error {
	if len(c.Holds) > policy.MaxPolicies || slices.ContainsFunc(c.Holds, func(h HeldPolicy) bool {
		return len(h.Policy) > policy.MaxNameLen || h.Until < 0 || h.Until > clock.MaxInstant
	}) {
		return fieldError("holds", fmt.Sprintf("%d of them", len(c.Holds)), "at most %d, with valid names and times", policy.MaxPolicies)
	}
	return c.Change.Validate()
}

func (c Mirror) append(b []byte) []byte {
	b = appendEndOfFields(c.Change.append(b))
	return appendStructs(appendNumbers(b, c.Version), c.Holds, func(b []byte, h *HeldPolicy) []byte {
		return appendHold(appendString(b, h.Policy), &h.Hold)
	})
}

func (r *reader) mirror() Mirror {
	change := r.policies()
	r.endOfFields()
	return Mirror{change, r.uvarint(), readStructs(r, policy.MaxPolicies, func(r *reader) HeldPolicy {
		return HeldPolicy{Policy: r.string(policy.MaxNameLen), Hold: r.hold()}
	})}
}

// mirrorHolds records the recovery holds of the root. A policy whose hold differs counts as
// changed, so that the region's own regions and edges learn of it.
func (e *regionEngine) mirrorHolds(all []HeldPolicy) {
	holds := make(map[string]Hold, len(all))
	for _, h := range all {
		holds[h.Policy] = h.Hold
	}
	var changed []string
	for name, p := range cow.Sorted(e.m.policies) {
		if p.inherited && p.rootHold != holds[name] {
			changed = append(changed, name)
		}
	}
	for _, name := range changed {
		e.m.editPolicy([]byte(name)).rootHold = holds[name]
	}
	if len(changed) > 0 {
		e.m.outcome.ChangedPolicies = append(e.m.outcome.ChangedPolicies, changed...)
		e.m.history.addVersion(1, nil, true)
	}
}

// mirrorPolicies executes a Mirror command. It ignores deletions of policies that the region has
// not inherited.
func (e *regionEngine) mirrorPolicies(c Mirror) Result {
	if e.parent.Owner == "" {
		return Result{Err: fmt.Errorf("%w: this cluster is not a region", ErrRegion)}
	}
	c.Change.Delete = slices.DeleteFunc(c.Change.Delete, func(name string) bool {
		return !e.m.Inherits(name) || !e.m.lookUpPolicy([]byte(name)).isListed()
	})
	if err := e.m.checkPolicies(c.Change, true); err != nil {
		return Result{Err: err}
	}
	var replaced []string
	for i := range c.Change.Put {
		q := &c.Change.Put[i]
		switch p := e.m.editPolicy([]byte(q.Name)); {
		case p == nil:
		case !p.inherited:
			// The totals that edges report refer to the ledgers of the replaced local policy, so
			// the edges must start new sessions.
			e.m.sessions.endAll()
			if !p.deleted {
				replaced = append(replaced, q.Name)
			}
		}
	}
	e.m.changePolicies(c.Change, true)
	if len(replaced) > 0 {
		e.m.applyAlarm(Alarm{Kind: AlarmPolicy,
			Detail: fmt.Sprintf("the root's policy has replaced the local policy %q of this region%s; %s",
				replaced[0], andMore(len(replaced)-1), replacedRisk)})
	}
	if c.Version != 0 {
		// The copy is complete. Earlier Mirror commands do not update the alarm, because a later
		// one may still replace undeclared policies.
		e.updateUndeclaredAlarm()
		e.hasRootPolicies = true
		e.mirrorHolds(c.Holds)
	}
	e.parent.MirroredVersion = c.Version
	return Result{Version: e.m.policyVersion}
}

// Inherits reports whether this cluster is a region that has a copy of the root's policy with this
// name.
func (m *Machine) Inherits(name string) bool {
	p := m.lookUpPolicy([]byte(name))
	return p.isInherited()
}

// leaveParent turns this region into a cluster without a parent. It drops the region's escrows,
// shares and delegated keys, and deletes all inherited policies.
func (e *regionEngine) leaveParent() Result {
	if e.parent.Owner == "" {
		return Result{Err: fmt.Errorf("%w: this cluster is not a region", ErrRegion)}
	}
	var all Policies
	for _, p := range cow.Sorted(e.m.policies) {
		if p.inherited && p.isListed() {
			all.Delete = append(all.Delete, p.Name)
		}
	}
	e.resetHolder(escrow.Holder{})
	e.m.homes.dropAll()
	e.parent, e.membership = region.ParentState{}, membership{seeksParent: true}
	e.m.applyAlarm(Alarm{Kind: AlarmDestroyed, Clear: true})
	e.updateUndeclaredAlarm()
	return e.m.changePolicies(all, true)
}
