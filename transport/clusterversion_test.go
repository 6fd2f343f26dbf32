package transport

import (
	"errors"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/fsm"
)

// One voter that runs an older release, or does not respond, prevents raising the cluster version.
func TestCommonFormat(t *testing.T) {
	const newest = fsm.NewestFormat
	old, unreachable := VoterFormat{ID: "b", Newest: newest - 1}, VoterFormat{ID: "c", Err: errDown}
	for _, tc := range []struct {
		name   string
		voters []VoterFormat
		common fsm.Format
		says   string // why the version cannot be raised to the newest; "" if it can
	}{
		{"all", []VoterFormat{{ID: "a", Newest: newest}, {ID: "b", Newest: newest + 1}}, newest, ""},
		{"an older one", []VoterFormat{{ID: "a", Newest: newest}, old}, newest - 1, "b reads log formats up to"},
		{"a silent one", []VoterFormat{{ID: "a", Newest: newest}, unreachable}, 0, "c does not answer"},
	} {
		r := ClusterVersionReport{Voters: tc.voters}
		common, _ := r.Common()
		err := r.checkAllRead(newest)
		if common != tc.common || (err == nil) != (tc.says == "") ||
			err != nil && !(errors.Is(err, ErrOldVoter) && strings.Contains(err.Error(), tc.says)) {
			t.Errorf("%s: common %d, %v; want %d and %q", tc.name, common, err, tc.common, tc.says)
		}
	}
}

// The cluster version is not raised unless every voter itself reports that it can read the format.
// The upgrade test covers the successful case.
func TestRaiseClusterVersion(t *testing.T) {
	t.Parallel() // it mostly waits
	c := newTestNodes(t, 3, nil)
	lead := c.ready()
	if _, err := lead.RaiseClusterVersion(t.Context(), fsm.NewestFormat+1, fsm.AuditNote{}); !errors.Is(err, ErrOldVoter) ||
		!strings.Contains(err.Error(), "upgrade it") {
		t.Errorf("to a format that nobody reads: %v", err)
	}
	if r, err := lead.RaiseClusterVersion(t.Context(), 0, fsm.AuditNote{}); err != nil || r.ClusterVersion != fsm.NewestFormat {
		t.Errorf("to the newest that all read: cluster version %d, %v; want %d, as bootstrapped", r.ClusterVersion, err, fsm.NewestFormat)
	}
	unreachable := c.followers(lead)[0]
	c.silence(unreachable, true)
	if _, err := lead.RaiseClusterVersion(t.Context(), 0, fsm.AuditNote{}); !errors.Is(err, ErrOldVoter) ||
		!strings.Contains(err.Error(), unreachable.cfg.ID+" does not answer") {
		t.Errorf("while a voter does not answer: %v", err)
	}
	if _, err := unreachable.RaiseClusterVersion(t.Context(), 0, fsm.AuditNote{}); !errors.Is(err, ErrNotLeader) {
		t.Errorf("at a follower: %v, want ErrNotLeader", err)
	}
}
