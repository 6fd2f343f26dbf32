package federation

import (
	"fmt"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
)

// HasStalePolicies reports whether the parent is replying and has newer policies than the region.
func (l *Leader) HasStalePolicies() (outdated bool) {
	l.log.Query(func(m *fsm.Machine) { outdated = l.failingSince == 0 && l.parentVersion > m.Parent().MirroredVersion })
	return outdated
}

// Mirror replaces the policies that the region has inherited with the policies in all, which must
// be valid. version is the version of the parent's policies, and Mirror fails if it is older than
// the version in the parent's newest reply. A large change is split into several log entries.
func (l *Leader) Mirror(version uint64, all []policy.Policy) error {
	if version < l.parentVersion {
		return fmt.Errorf("the parent's node has policy version %d, but its leader has version %d", version, l.parentVersion)
	}
	var have []fsm.PolicyStatus
	l.log.Query(func(m *fsm.Machine) { _, have = m.Policies() })
	var next fsm.Mirror
	bytes := 0
	for _, c := range diffPolicies(have, all) {
		size := len(fsm.Encode(c))
		if bytes > 0 && bytes+size > maxRequestBytes {
			if err := l.log.Commit(next); err != nil {
				return err
			}
			next, bytes = fsm.Mirror{}, 0
		}
		next.Change.Put, next.Change.Delete, bytes = append(next.Change.Put, c.Put...), append(next.Change.Delete, c.Delete...), bytes+size
	}
	next.Version, l.heartbeat = version, maxHeartbeat
	return l.log.Commit(next)
}

// diffPolicies returns the changes that turn the inherited policies in have into want, one change
// for each policy that differs.
func diffPolicies(have []fsm.PolicyStatus, want []policy.Policy) (all []fsm.Policies) {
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
