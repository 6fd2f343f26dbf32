package fsm

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/fsm/internal/cow"
)

// A local policy belongs to a region instead of the root, and counts only that region's requests.
// Applied to n regions, it admits n times its limit, so an operator must declare that this is meant
// (Policies.Local). Regions report the names of their local policies to the parent, so that the
// root's operator is warned before applying a policy with such a name.

// AlarmUndeclared is the kind of the alarm that a region raises if it has policies from before it
// joined its parent that no operator has declared local. The alarm ends when each of those policies
// is declared local, deleted, or replaced by a policy of the root.
const AlarmUndeclared = "undeclared-policy"

// These constants bound the size of a LocalReport: the number of policies, and the total length of
// all policy and region names in bytes.
const (
	maxReportedPolicies = 1024
	maxReportedBytes    = 16 << 10
)

// A LocalPolicy names a policy that belongs to a region.
type LocalPolicy struct {
	// Region is the name of the region that has the policy. It is "" for the reporting region
	// itself, and otherwise names a region below it.
	Region string
	Name   string
}

// A LocalReport lists the local policies of a region and of the regions below it. It is immutable.
type LocalReport struct {
	// Policies has at most 1024 entries, whose names total at most 16 KiB.
	Policies []LocalPolicy
	// Omitted is the number of local policies that did not fit into Policies, or into the reports
	// of the regions below. It saturates at maxOmitted.
	Omitted uint64
}

// Equal reports whether two reports are the same.
func (r *LocalReport) Equal(other *LocalReport) bool {
	return r.Omitted == other.Omitted && slices.Equal(r.Policies, other.Policies)
}

// LocalReport returns the list of local policies that this region reports to its parent. It takes
// time proportional to the number of policies.
func (m *Machine) LocalReport() *LocalReport {
	report, bytes := &LocalReport{}, 0
	add := func(p LocalPolicy) {
		bytes += len(p.Region) + len(p.Name)
		if bytes > maxReportedBytes || len(report.Policies) == maxReportedPolicies {
			report.Omitted++
			return
		}
		report.Policies = append(report.Policies, p)
	}
	for _, p := range cow.Sorted(m.policies) {
		if !p.inherited && p.isListed() {
			add(LocalPolicy{Name: p.Name})
		}
	}
	slices.SortFunc(report.Policies, func(a, b LocalPolicy) int { return cmp.Compare(a.Name, b.Name) })
	for _, r := range m.regions.regions {
		for _, p := range r.Local.Policies {
			add(LocalPolicy{cmp.Or(p.Region, r.Name), p.Name})
		}
		report.Omitted += r.Local.Omitted
	}
	report.Omitted = min(report.Omitted, maxOmitted)
	return report
}

// maxOmitted bounds LocalReport.Omitted, so that sums over regions cannot overflow.
const maxOmitted = 1 << 32

// CheckScope returns an error that wraps ErrRegion if c would add or change a policy in a region
// without setting c.Local, or if c sets Local at a root that has regions. hasParent is true if the
// calling node is configured with a parent. The replicated state shows that only after the parent
// has accepted the cluster.
func (m *Machine) CheckScope(c Policies, hasParent bool) error {
	if hasParent || m.regions.parent.Owner != "" {
		return m.regions.checkDeclaredLocal(c)
	}
	if c.Local && len(c.Put) > 0 && len(m.regions.regions) > 0 {
		return fmt.Errorf("%w: this cluster is a root, so its policies hold in all of its regions and cannot be local", ErrRegion)
	}
	return nil
}

// checkDeclaredLocal returns an error if c adds or changes one of this region's own policies and
// does not set c.Local.
func (e *regionEngine) checkDeclaredLocal(c Policies) error {
	if c.Local {
		return nil
	}
	for i := range c.Put {
		q := &c.Put[i]
		p := e.m.lookUpPolicy([]byte(q.Name))
		changesOwnPolicy := p.isLive() && !p.inherited && !p.Policy.Equal(*q)
		if !p.isLive() || changesOwnPolicy {
			return fmt.Errorf("%w: this cluster is a region, so policy %q would count only the requests of this region, and each region "+
				"would admit its whole limit: apply it at the root, or declare it local (--local) if that is meant", ErrRegion, q.Name)
		}
	}
	return nil
}

// declareLocal marks a policy of this cluster as local, and reports whether that changed anything.
func (e *regionEngine) declareLocal(name string) bool {
	if p := e.m.lookUpPolicy([]byte(name)); p.inherited || p.local {
		return false
	}
	e.m.editPolicy([]byte(name)).local = true
	return true
}

// updatePolicyAlarms raises or clears the alarms about local policies, after an operator has changed
// the policies of this cluster.
func (e *regionEngine) updatePolicyAlarms() {
	e.updateUndeclaredAlarm()
	e.raiseReplacedAlarm(e.regions...)
}

// updateUndeclaredAlarm raises AlarmUndeclared if this cluster is a region and one of its own
// policies was not declared local. Otherwise it clears the alarm.
func (e *regionEngine) updateUndeclaredAlarm() {
	var names []string
	if e.parent.Owner != "" {
		for _, p := range cow.Sorted(e.m.policies) {
			if p.isUndeclared() {
				names = append(names, p.Name)
			}
		}
	}
	if len(names) == 0 {
		e.m.applyAlarm(Alarm{Kind: AlarmUndeclared, Clear: true})
		return
	}
	e.m.applyAlarm(Alarm{Kind: AlarmUndeclared,
		Detail: fmt.Sprintf("policy %q%s of this region is not shared with other regions, and was not "+
			"declared local: apply it at the root, apply it here with --local, or delete it", names[0], andMore(len(names)-1))})
}

// isUndeclared reports whether p is one of this cluster's own policies, and was not declared local.
func (p *policyState) isUndeclared() bool { return !p.inherited && p.isListed() && !p.local }

// raiseReplacedAlarm raises AlarmPolicy at a parent if one of these regions has reported a local policy
// with the name of a policy of the root.
func (e *regionEngine) raiseReplacedAlarm(regions ...RegionState) {
	var replaced []LocalPolicy
	for _, r := range regions {
		for _, l := range r.Local.Policies {
			p := e.m.lookUpPolicy([]byte(l.Name))
			isOfRoot := p.isLive() && (p.inherited || !e.hasParent())
			if isOfRoot && r.Access.mayUse(p) {
				replaced = append(replaced, LocalPolicy{cmp.Or(l.Region, r.Name), l.Name})
			}
		}
	}
	if len(replaced) > 0 {
		e.m.applyAlarm(Alarm{Kind: AlarmPolicy, Detail: fmt.Sprintf("the root's policy replaces the local policy %q of region %s%s; %s",
			replaced[0].Name, replaced[0].Region, andMore(len(replaced)-1), replacedRisk)})
	}
}

// replacedRisk is the last part of the detail text of AlarmPolicy. It states the consequence for
// the limit.
const replacedRisk = "what the region has admitted is not counted at the root, so the limit may be exceeded in the current window"

// andMore returns the suffix " (and n more)" for a message that names only the first element of a
// list. It returns "" if n is 0.
func andMore(n int) string {
	if n == 0 {
		return ""
	}
	return fmt.Sprintf(" (and %d more)", n)
}

func appendLocalReport(b []byte, r *LocalReport) []byte {
	b = appendStructs(b, r.Policies, func(b []byte, p *LocalPolicy) []byte { return appendString(appendString(b, p.Region), p.Name) })
	return appendNumbers(b, r.Omitted)
}

func (r *reader) localReport() LocalReport {
	bytes := 0
	policies := readStructs(r, maxReportedPolicies, func(r *reader) LocalPolicy {
		p := LocalPolicy{r.string(maxRegionName), r.policyName()}
		if p.Region != "" {
			r.failOn(checkRegionName(p.Region))
		}
		bytes += len(p.Region) + len(p.Name)
		return p
	})
	if bytes > maxReportedBytes {
		r.fail(fmt.Sprintf("%d bytes of names of local policies", bytes))
	}
	return LocalReport{policies, r.count(maxOmitted)}
}
