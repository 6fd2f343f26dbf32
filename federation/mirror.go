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
// the version in the parent's newest reply. The change is atomic, unless the region has missed so
// many changes that they do not fit into one log entry together. holds are the recovery holds of
// the policies at the root.
func (l *Leader) Mirror(version uint64, all []policy.Policy, holds ...fsm.HeldPolicy) error {
	if version < l.parentVersion {
		return fmt.Errorf("the parent's node has policy version %d, but its leader has version %d", version, l.parentVersion)
	}
	var have []fsm.PolicyStatus
	l.log.Query(func(m *fsm.Machine) { _, have = m.Policies() })
	l.heartbeat = maxHeartbeat
	return l.commitMirror(fsm.Mirror{Change: diffPolicies(have, all), Version: version, Holds: holds})
}

// commitMirror commits c, in several parts if it is too large. Deletions go first, because they make room
// for the new policies.
func (l *Leader) commitMirror(c fsm.Mirror) error {
	if err := c.Validate(); err != nil {
		return err
	}
	put := c.Change.Put
	if len(put) < 2 || len(fsm.Encode(c)) <= fsm.MaxPolicyCommandBytes {
		return l.log.Commit(c)
	}
	if err := l.commitMirror(fsm.Mirror{Change: fsm.Policies{Put: put[:len(put)/2], Delete: c.Change.Delete}}); err != nil {
		return err
	}
	return l.commitMirror(fsm.Mirror{Change: fsm.Policies{Put: put[len(put)/2:]}, Version: c.Version, Holds: c.Holds})
}

// diffPolicies returns the change that turns the inherited policies in have into want.
func diffPolicies(have []fsm.PolicyStatus, want []policy.Policy) (change fsm.Policies) {
	missing := make(map[string]*policy.Policy, len(want))
	for i := range want {
		missing[want[i].Name] = &want[i]
	}
	for i := range have {
		switch p, q := &have[i], missing[have[i].Name]; {
		case !p.Inherited:
		case q == nil:
			change.Delete = append(change.Delete, p.Name)
		case q.Equal(p.Policy):
			delete(missing, p.Name)
		}
	}
	for i := range want {
		if missing[want[i].Name] != nil {
			change.Put = append(change.Put, want[i])
		}
	}
	return change
}
