package membership

import (
	"slices"
	"strings"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/transport/gossip"
)

func TestReconcileNext(t *testing.T) {
	server := func(id string) raft.Server {
		return raft.Server{ID: raft.ServerID(id), Address: raft.ServerAddress("at-" + id)}
	}
	peer := func(id string, change func(*gossip.Peer)) gossip.Peer {
		p := gossip.Peer{ID: id, NodeInfo: gossip.NodeInfo{RaftAddress: "at-" + id, ClusterID: "ours", HasState: true}}
		if change != nil {
			change(&p)
		}
		return p
	}
	fresh := func(id string, change func(*gossip.Peer)) gossip.Peer {
		p := gossip.Peer{ID: id, NodeInfo: gossip.NodeInfo{RaftAddress: "at-" + id}}
		if change != nil {
			change(&p)
		}
		return p
	}
	spare := server("c")
	spare.Suffrage = raft.Nonvoter
	for _, tc := range []struct {
		name        string
		servers     []raft.Server // default a, b
		peers       []gossip.Peer // beside a
		noClusterID bool          // this cluster's id is not known
		lost        string        // ids that do not answer
		expelled    string
		returned    string
		want        string // kind, id, address, suffrage
		obstacle    string
	}{
		{name: "nothing to do", peers: []gossip.Peer{peer("b", nil)}},
		{name: "a server is unknown to gossip"},
		{name: "new node", peers: []gossip.Peer{fresh("d", nil)}, want: "add d at-d Nonvoter"},
		{
			name: "new node with the name of one that runs", servers: []raft.Server{server("a"), server("b/1")},
			peers: []gossip.Peer{peer("b/1", nil), fresh("b/2", nil)}, obstacle: "b/1 is in the cluster and runs at",
		},
		{
			name: "new node with the name of one that is gone", servers: []raft.Server{server("a"), server("b/1")}, peers: []gossip.Peer{
				peer("b/1", func(p *gossip.Peer) { p.State = gossip.Dead }), fresh("b/2", nil),
			}, want: "add b/2 at-b/2 Nonvoter",
		},
		{name: "new node before the cluster has its id", noClusterID: true, peers: []gossip.Peer{fresh("d", nil)}},
		{
			name: "suspect new node", peers: []gossip.Peer{
				fresh("d", func(p *gossip.Peer) { p.State = gossip.Suspect }),
			}, want: "add d at-d Nonvoter",
		},
		{name: "dead new node", peers: []gossip.Peer{fresh("d", func(p *gossip.Peer) { p.State = gossip.Dead })}},
		{name: "new node that shuts down", peers: []gossip.Peer{fresh("d", func(p *gossip.Peer) { p.Leaving = true })}},
		{name: "new node without address", peers: []gossip.Peer{fresh("d", func(p *gossip.Peer) { p.RaftAddress = "" })}},
		{name: "known before, and dead then", peers: []gossip.Peer{peer("d", nil)}, returned: "d", want: "add d at-d Nonvoter"},
		{name: "known before, and may yet say that it was removed", peers: []gossip.Peer{peer("d", nil)}},
		{name: "removed", peers: []gossip.Peer{peer("d", func(p *gossip.Peer) { p.Removed = true })}, returned: "d"},
		{name: "removed, and does not know", peers: []gossip.Peer{peer("d", nil)}, returned: "d", expelled: "d"},
		{name: "of another cluster", peers: []gossip.Peer{peer("d", func(p *gossip.Peer) { p.ClusterID = "theirs" })}},
		{
			name: "of nobody knows which", peers: []gossip.Peer{peer("d", func(p *gossip.Peer) { p.ClusterID = "" })},
			obstacle: "does not know of which cluster",
		},
		{name: "voter moved", peers: []gossip.Peer{peer("b", func(p *gossip.Peer) { p.RaftAddress = "new" })}, want: "move b new Voter"},
		{
			name: "non-voter moved", servers: []raft.Server{server("a"), spare},
			peers: []gossip.Peer{peer("c", func(p *gossip.Peer) { p.RaftAddress = "new" })}, want: "move c new Nonvoter",
		},
		{name: "dead voter was elsewhere", peers: []gossip.Peer{peer("b", func(p *gossip.Peer) {
			p.RaftAddress, p.State = "new", gossip.Dead
		})}},
		{
			name: "moved to another's address", peers: []gossip.Peer{peer("b", func(p *gossip.Peer) { p.RaftAddress = "at-a" })},
			obstacle: "b moved to at-a, which is server a's",
		},
		{
			name: "took over an address", peers: []gossip.Peer{
				peer("b", func(p *gossip.Peer) { p.State = gossip.Dead }), fresh("d", func(p *gossip.Peer) { p.RaftAddress = "at-b" }),
			}, lost: "b", want: "move b replaced-by:d Voter",
		},
		{
			name:  "took over the address of one unknown to gossip",
			peers: []gossip.Peer{fresh("d", func(p *gossip.Peer) { p.RaftAddress = "at-b" })}, lost: "b",
			want: "move b replaced-by:d Voter",
		},
		{
			name:  "claims the address of one that answers",
			peers: []gossip.Peer{fresh("d", func(p *gossip.Peer) { p.RaftAddress = "at-b" })}, obstacle: "b still answers",
		},
		{
			name: "claims the address of one that gossips", peers: []gossip.Peer{
				peer("b", nil), fresh("d", func(p *gossip.Peer) { p.RaftAddress = "at-b" }),
			}, lost: "b", obstacle: "server b has its raft address",
		},
		{
			name: "an obstacle does not hold up others", peers: []gossip.Peer{
				fresh("d", func(p *gossip.Peer) { p.RaftAddress = "at-a" }), fresh("e", nil),
			}, obstacle: "server a has its raft address", want: "add e at-e Nonvoter",
		},
		{
			name: "moves come to pass before the address is taken", peers: []gossip.Peer{
				peer("b", func(p *gossip.Peer) { p.RaftAddress = "new" }), fresh("d", func(p *gossip.Peer) { p.RaftAddress = "at-b" }),
			}, want: "move b new Voter",
		},
	} {
		t.Run(tc.name, func(t *testing.T) {
			in := func(list string) func(raft.ServerID) bool {
				return func(id raft.ServerID) bool { return slices.Contains(strings.Fields(list), string(id)) }
			}
			v := clusterView{
				conf:  raft.Configuration{Servers: []raft.Server{server("a"), server("b")}},
				peers: append([]gossip.Peer{peer("a", nil)}, tc.peers...), clusterID: "ours",
				unreachable: in(tc.lost), expelled: in(tc.expelled), returned: in(tc.returned),
			}
			if tc.servers != nil {
				v.conf.Servers = tc.servers
			}
			if tc.noClusterID {
				v.clusterID = ""
			}
			c, obstacles := v.nextChange()
			got := ""
			if c.kind != noChange {
				got = strings.Join([]string{
					c.kind.String(), string(c.server.ID), string(c.server.Address), c.server.Suffrage.String(),
				}, " ")
			}
			if got != tc.want || (len(obstacles) > 0) != (tc.obstacle != "") ||
				tc.obstacle != "" && !strings.Contains(obstacles[0], tc.obstacle) {
				t.Errorf("next() = %q, obstacles %q, want %q, %q", got, obstacles, tc.want, tc.obstacle)
			}
		})
	}
}

func TestReconcileBound(t *testing.T) {
	v := clusterView{clusterID: "ours", expelled: func(raft.ServerID) bool { return false }}
	for i := range maxServers {
		id := string(rune('a' + i))
		v.conf.Servers = append(v.conf.Servers, raft.Server{ID: raft.ServerID(id), Address: raft.ServerAddress(id)})
	}
	v.peers = []gossip.Peer{{ID: "z", NodeInfo: gossip.NodeInfo{RaftAddress: "z"}}}
	c, obstacles := v.nextChange()
	if c.kind != noChange || len(obstacles) != 1 || !strings.Contains(obstacles[0], "15 servers already") {
		t.Errorf("next() = %v, %q", c, obstacles)
	}
}
