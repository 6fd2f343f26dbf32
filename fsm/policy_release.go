package fsm

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/escrow"
)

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
	// Sketch is true if the keys beyond maxKeys get back their estimates too, which Keys and Units do not include.
	Sketch bool
}

func (ReleaseAssumed) kind() Kind { return KindReleaseAssumed }

// Validate returns an error if the name of the policy is out of range.
func (c ReleaseAssumed) Validate() error { return checkPolicyName(c.Policy) }

func (c ReleaseAssumed) append(b []byte) []byte { return appendString(b, c.Policy) }

var releaseAssumedCommand = allowAudited(newCommandSpec(KindReleaseAssumed, func(r *reader) ReleaseAssumed {
	return ReleaseAssumed{r.policyName()}
}, asCommand, (*Machine).releaseAssumed))

// PlanRelease returns the result that c would have as of the view's last entry. It visits no keys.
func (v *View) PlanRelease(c ReleaseAssumed) (Released, error) {
	m := v.readOnlyMachine()
	m.sketches.recountPages()
	return m.planRelease(c)
}

func (m *Machine) planRelease(c ReleaseAssumed) (all Released, _ error) {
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
	released, err := m.planRelease(c)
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
			m.journal.addPolicyLine(JournalRelease, &limit.Policy)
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
