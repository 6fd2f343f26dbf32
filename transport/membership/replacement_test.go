package membership

import (
	"slices"
	"strings"
	"testing"

	"github.com/hashicorp/raft"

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
		if got := testVoteView(rafttest.ParseConfiguration(tc.conf), present).awaitsVote(raft.ServerID(tc.id)); got != tc.want {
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
		if got := strings.Join(got, " "); got != tc.after || testVoteView(v.conf, v.present).awaitsVote("a/2") {
			t.Errorf("%s became %s, want %s and nobody who awaits a vote", tc.before, got, tc.after)
		}
	}
}

// testVoteView returns the voteView of servers without sites.
func testVoteView(conf raft.Configuration, isUp func(raft.ServerID) bool) voteView {
	return voteView{
		conf: conf, maxVoters: 5, isUp: func(s raft.Server) bool { return isUp(s.ID) },
		peer: func(string) (gossip.Peer, bool) { return gossip.Peer{}, true },
	}
}

// promote gives votes as the leader would.
func promote(v *clusterView, stable func(raft.ServerID) bool) {
	for _, id := range testVoteView(v.conf, stable).plan().Promote {
		i := slices.IndexFunc(v.conf.Servers, func(s raft.Server) bool { return string(s.ID) == id })
		v.conf.Servers[i].Suffrage = raft.Voter
	}
}
