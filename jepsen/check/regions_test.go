package check

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/jepsen/raftlog"
	"github.com/tkcoord/tkcoord/policy"
)

// TestRegionVerdicts: the root grants 30 of 100 to a region, in two windows with the faults between them.
func TestRegionVerdicts(t *testing.T) {
	for _, tt := range []struct {
		name                    string
		root, us, late, usAgain escrow.Credits // admitted; late is of the first window, after its end
		want                    string
	}{
		{"all of it", 70, 30, 0, 1, ""},
		{"more than the limit", 71, 30, 0, 1, "F1"},
		{"more than the escrow", 1, 31, 0, 1, "F2"},
		{"too late", 1, 29, 1, 1, "F2"},
		{"never again", 1, 30, 0, 0, "F3"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			f, err := policy.Parse("test", []byte("version: 2\npolicies: {hot: {strategy: fixedWindow, limit: 100, period: 1s, "+
				"leasing: {}, fleetLeases: true, failOpen: false}}"))
			if err != nil {
				t.Fatal(err)
			}
			s := newStage(t, f.Policies...)
			s.entry(fsm.ChangeRegion{Action: fsm.AddRegion, Name: "us"})
			grant := func() escrow.Millis {
				x := fsm.Exchange{
					EdgeID: "us", Incarnation: 7, Seq: s.index, Leases: []fsm.LeaseRequest{leaseRequest(hot, 0, 0, 0, 30, 30)},
				}
				return s.entry(&fsm.RegionExchange{Exchange: x, ClusterID: "u", OwnGeneration: 1}).Results[0].Leases[0].Window.Start
			}
			first := grant()
			s.admit("e1", hot, first, tt.root)
			s.admit("us-e1", hot, first, tt.us)
			s.pass(time.Second)
			s.meta.Phases.Faults, s.meta.Phases.Healed = s.at, s.at
			second := grant()
			s.pass(time.Millisecond)
			for w, units := range map[escrow.Millis]escrow.Credits{first: tt.late, second: tt.usAgain} {
				if units > 0 {
					s.admit("us-e1", hot, w, units)
				}
			}
			s.finish()
			s.meta.Regions = []Meta{{Name: "us"}}
			names, text := failing(t, newTopologyCase(s.meta, s.order, []*raftlog.Log{&s.log, {}}, nil, nil))
			names = slices.DeleteFunc(names, func(name string) bool { return name[0] != 'F' })
			if got, _, _ := strings.Cut(strings.Join(names, ""), " "); got != tt.want || len(names) > 1 {
				t.Errorf("%v fail, want %q:\n%s", names, tt.want, text)
			}
		})
	}
}

// One decision, even a denial, shows that a region's calls under a policy have had enough time.
func TestFindUndecidedPolicies(t *testing.T) {
	const healed = 10
	root := new(Case)
	for _, c := range []struct {
		client, policy string
		at             history.Time
		outcome        history.Outcome
	}{
		{"us-e1", "slow", healed - 1, history.OK},
		{"us-e1", "slow", healed, history.Info},
		{"eu-e1", "slow", healed, history.OK},
		{"us-e1", "decided", healed, history.OK},
		{"us-e1", "decided", healed + 1, history.Info},
	} {
		call := history.Call{Kind: history.KindPublic, At: c.at, Public: &history.Public{Policy: c.policy}}
		root.ops = append(root.ops, &history.Op{Client: c.client, Call: call, Outcome: c.outcome})
	}
	got := findUndecidedPolicies(root, &Case{Meta: Meta{Name: "us"}}, healed)
	if !got["slow"] || got["decided"] || got["unused"] {
		t.Errorf("got %v, want only the policy slow", got)
	}
}
