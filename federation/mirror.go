package federation

import (
	"fmt"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
)

// Outdated reports whether the parent has newer policies than the region.
func (l *Leader) Outdated() (is bool) {
	l.log.Query(func(m *fsm.Machine) { is = l.failing == 0 && l.offered > m.Parent().MirroredVersion })
	return is
}

// Mirror makes the region have these valid policies of the root, and no others. version is the parent's.
// A large change takes several log entries.
func (l *Leader) Mirror(version uint64, all []policy.Policy) error {
	if version < l.offered {
		return fmt.Errorf("the node of the parent has version %d of the policies, and its leader %d", version, l.offered)
	}
	var have []fsm.PolicyStatus
	l.log.Query(func(m *fsm.Machine) { _, have = m.Policies() })
	var next fsm.Mirror
	bytes := 0
	for _, c := range changes(have, all) {
		size := len(fsm.Encode(c))
		if bytes > 0 && bytes+size > maxBytes {
			if err := l.log.Commit(next); err != nil {
				return err
			}
			next, bytes = fsm.Mirror{}, 0
		}
		next.Change.Put, next.Change.Delete, bytes = append(next.Change.Put, c.Put...), append(next.Change.Delete, c.Delete...), bytes+size
	}
	next.Version, l.beat = version, longestBeat
	return l.log.Commit(next)
}

// changes returns one change for each policy that differs.
func changes(have []fsm.PolicyStatus, want []policy.Policy) (all []fsm.Policies) {
	missing := make(map[string]*policy.Policy, len(want))
	for i := range want {
		missing[want[i].Name] = &want[i]
	}
	for i := range have {
		switch p, q := &have[i], missing[have[i].Name]; {
		case !p.Inherited:
		case q == nil:
			all = append(all, fsm.Policies{Delete: []string{p.Name}})
		case *q == p.Policy:
			delete(missing, p.Name)
		}
	}
	for i := range want {
		if missing[want[i].Name] != nil {
			all = append(all, fsm.Policies{Put: want[i : i+1]})
		}
	}
	return all
}
