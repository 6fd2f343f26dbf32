package membership

import (
	"slices"
	"strings"
	"testing"

	"github.com/hashicorp/raft"
	autopilot "github.com/hashicorp/raft-autopilot"

	"github.com/tkcoord/tkcoord/transport/gossip"
	"github.com/tkcoord/tkcoord/transport/internal/rafttest"
)

// The disk of node a is replaced, once or twice: whatever state of the configuration a
// leader finds, it takes the next step, and there are never fewer voters than before.
func TestReplacedSteps(t *testing.T) {
	for _, tc := range []struct{ name, conf, here, want string }{
		{"the new server has the old one's address", "a/1@A b@B c@C", "a/2@A b@B c@C", "move a/1 replaced-by:a/2"},
		{"it has another address", "a/1@A b@B c@C", "a/2@X b@B c@C", "move a/1 replaced-by:a/2"},
		{"both run: duplicate node name", "a/1@A b@B c@C", "a/1@A a/2@X b@B c@C", ""},
		{"the old one made room", "a/1@replaced-by:a/2 b@B c@C", "a/2@A b@B c@C", "add a/2 A"},
		{"the new one is added", "a/1@replaced-by:a/2 b@B c@C (a/2@A)", "a/2@A b@B c@C", ""},
		{"the new one votes", "a/1@replaced-by:a/2 b@B c@C a/2@A", "a/2@A b@B c@C", "drop a/1 replaced-by:a/2"},
		{"the new one votes, and is down", "a/1@replaced-by:a/2 b@B c@C a/2@A", "b@B c@C", "drop a/1 replaced-by:a/2"},
		{"the new one lost its disk, too", "a/1@replaced-by:a/2 b@B c@C (a/2@A)", "a/3@A b@B c@C", "drop a/2 A"},
		{"and has left", "a/1@replaced-by:a/2 b@B c@C", "a/3@A b@B c@C", "move a/1 replaced-by:a/3"},
		{"the old disk is back", "a/1@replaced-by:a/2 b@B c@C (a/2@A)", "a/1@A b@B c@C", "drop a/2 A"},
		{"and alone", "a/1@replaced-by:a/2 b@B c@C", "a/1@A b@B c@C", "move a/1 A"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			v := clusterView{conf: rafttest.ParseConfiguration(tc.conf), clusterID: "ours"}
			for _, s := range rafttest.ParseConfiguration(tc.here).Servers {
				v.peers = append(v.peers, gossip.Peer{ID: string(s.ID), NodeInfo: gossip.NodeInfo{RaftAddress: string(s.Address)}})
			}
			v.unreachable = func(id raft.ServerID) bool { return !v.present(id) }
			v.expelled = func(raft.ServerID) bool { return false }
			got := ""
			if c, _ := v.nextChange(); c.kind != noChange {
				got = strings.Join([]string{c.kind.String(), string(c.server.ID), string(c.server.Address)}, " ")
			}
			if got != tc.want {
				t.Errorf("next() = %q, want %q", got, tc.want)
			}
		})
	}
}

// A server that has been dead for long is removed, unless its replacement does not vote yet.
func TestAwaitsReplacement(t *testing.T) {
	for conf, want := range map[string]bool{
		"a/1@A b@B c@C":                         false,
		"a/1@replaced-by:a/2 b@B c@C":           false, // the replacement is gone too
		"a/1@replaced-by:a/2 b@B c@C (a/2@A)":   true,
		"a/1@replaced-by:a/2 b@B c@C a/2@A":     false,
		"(a/1@replaced-by:a/2) b@B c@C (a/2@A)": true,
	} {
		if c := rafttest.ParseConfiguration(conf); awaitsReplacement(c, c.Servers[0]) != want {
			t.Errorf("%s: want %v", conf, want)
		}
	}
}

func TestAwaitsVote(t *testing.T) {
	for _, tc := range []struct {
		conf, here, id string
		want           bool
	}{
		{"a b c", "a b c d", "a", false},
		{"a b c", "a b c d", "d", true}, // not added yet
		{"a b c (d)", "a b c d", "d", false},
		{"a b c (d) (e)", "a b c d e", "d", true},
		{"a b c (d) (e)", "a b c d", "d", false}, // e is gone, and four voters would be an even number
		{"a (b)", "a b", "b", false},
		{"a b c d e (f) (g)", "a b c d e f g", "f", false}, // five are enough
		{"a/1@replaced-by:a/2 b c (a/2)", "a/2 b c", "a/2", true},
		{"a/1@replaced-by:a/2 b c a/2", "a/2 b c", "a/2", true}, // two of its four voters may not go
		{"b c a/2", "a/2 b c", "a/2", false},
	} {
		present := func(id raft.ServerID) bool { return slices.Contains(strings.Fields(tc.here), string(id)) }
		if got := awaitsVote(rafttest.ParseConfiguration(tc.conf), raft.ServerID(tc.id), 5, present); got != tc.want {
			t.Errorf("%s with %s here: %s awaits a vote: %v, want %v", tc.conf, tc.here, tc.id, got, tc.want)
		}
	}
}

// For any number of servers, a node that lost its disk gets its seat as a voter back, even if
// spares have been ready for longer. No other server's vote changes.
func TestReplacedTakesItsPlace(t *testing.T) {
	for _, tc := range []struct{ before, after string }{
		{"a/1@A b@B c@C", "a/2 b c"},
		{"a/1@A b@B c@C (d@D)", "a/2 b c (d)"},
		{"a/1@A b@B c@C d@D", "a/2 b c d"}, // bootstrapped with four
		{"a/1@A b@B c@C d@D e@E (f@F) (g@G)", "a/2 b c d e (f) (g)"},
	} {
		v := clusterView{
			conf: rafttest.ParseConfiguration(tc.before), clusterID: "ours", expelled: func(raft.ServerID) bool { return false },
		}
		v.unreachable = func(id raft.ServerID) bool { return !v.present(id) }
		for _, s := range v.conf.Servers {
			id := strings.Replace(string(s.ID), "a/1", "a/2", 1)
			v.peers = append(v.peers, gossip.Peer{ID: id, NodeInfo: gossip.NodeInfo{RaftAddress: string(s.Address)}})
		}
		for round := range 5 {
			for c, _ := v.nextChange(); c.kind != noChange; c, _ = v.nextChange() {
				v.conf.Servers = slices.DeleteFunc(v.conf.Servers, func(s raft.Server) bool { return s.ID == c.server.ID })
				if c.kind != dropServer {
					v.conf.Servers = append(v.conf.Servers, c.server)
				}
			}
			promote(&v, func(id raft.ServerID) bool { return v.present(id) && (id != "a/2" || round > 2) })
		}
		var got []string
		for _, s := range v.conf.Servers {
			if s.Suffrage == raft.Voter {
				got = append(got, string(s.ID))
			} else {
				got = append(got, "("+string(s.ID)+")")
			}
		}
		slices.SortFunc(got, func(a, b string) int { return strings.Compare(strings.Trim(a, "()"), strings.Trim(b, "()")) })
		if got := strings.Join(got, " "); got != tc.after || awaitsVote(v.conf, "a/2", 5, v.present) {
			t.Errorf("%s became %s, want %s and nobody who awaits a vote", tc.before, got, tc.after)
		}
	}
}

// promote gives votes as the promoter says.
func promote(v *clusterView, stable func(raft.ServerID) bool) {
	state := &autopilot.State{Servers: map[raft.ServerID]*autopilot.ServerState{}}
	for _, s := range v.conf.Servers {
		as := autopilot.RaftVoter
		if s.Suffrage != raft.Voter {
			as = autopilot.RaftNonVoter
		}
		state.Servers[s.ID] = &autopilot.ServerState{
			State: as, Server: autopilot.Server{ID: s.ID, Address: s.Address}, Health: autopilot.ServerHealth{Healthy: stable(s.ID)},
		}
	}
	for _, id := range (promoter{maxVoters: 5}).CalculatePromotionsAndDemotions(&autopilot.Config{}, state).Promotions {
		i := slices.IndexFunc(v.conf.Servers, func(s raft.Server) bool { return s.ID == id })
		v.conf.Servers[i].Suffrage = raft.Voter
	}
}
