package transport

import (
	"errors"
	"slices"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/placement"
	"github.com/tkcoord/tkcoord/transport/internal/hraft"
	"github.com/tkcoord/tkcoord/transport/membership"
)

// SiteSurvival says whether the cluster survives the loss of any one site, as this node sees its
// members. The leader notices a failed member within two seconds, and a follower only through
// gossip, which can take ten. SiteSurvival returns nil if the node knows no voter, or if it would
// report survival without knowing a leader.
//
// A node learns the site of a member from that member, and keeps it only in memory. So it may not
// know the site of a member that is down, which placement.Assess does not need.
func (n *Node) SiteSurvival() *tkcoordv1.SiteSurvival {
	members := n.Members()
	var nodes []placement.Node
	for _, m := range members {
		name := m.ID
		if slices.ContainsFunc(members, func(o MemberStatus) bool { return o.ID == m.ID && o.ServerID != m.ServerID }) {
			name = m.ServerID // The node has lost its disk, and has two servers.
		}
		isDown := !m.Healthy || n.isSilentToLeader(m.ServerID)
		nodes = append(nodes, placement.Node{
			Name: name, Site: m.Site, IsVoter: m.Voter, IsDown: isDown, IsReplaced: m.Replaced, NeverVotes: m.NeverVotes,
		})
	}
	if len(nodes) == 0 {
		return nil
	}
	s := placement.Assess(nodes, membership.DefaultConfig().MaxVoters)
	if _, hasLeader := n.Leader(); s.Survives && !hasLeader {
		return nil
	}
	if n.cfg.IsStandalone { // No node can join it.
		s.Advice = "to change that, grow it to three nodes at three sites, as docs/operators/growing.md describes"
	}
	return &tkcoordv1.SiteSurvival{Survives: s.Survives, CriticalSites: s.CriticalSites, Summary: s.Summary, Advice: s.Advice}
}

// isSilentToLeader reports whether this node is the leader, and the server has not responded to its latest heartbeat or to its
// latest request for stats. A heartbeat fails first if the server's process has exited, and the request if its network is lost.
func (n *Node) isSilentToLeader(serverID string) bool {
	if n.members.IsUnreachable(raft.ServerID(serverID)) {
		return true
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.silentServers[serverID]
}

// NeverVotes returns NodeConfig.NeverVotes.
func (n *Node) NeverVotes() bool { return n.cfg.NeverVotes }

// ErrAlreadyVotes means that a node has NodeConfig.NeverVotes, and is a voter of its cluster.
var ErrAlreadyVotes = errors.New("the node was started with --non-voter, but it is a voter")

// checkNeverVotes returns ErrAlreadyVotes if this node's latest Raft configuration contradicts
// NodeConfig.NeverVotes. A mistaken flag thus cannot take the vote of a node that has its data.
func (n *Node) checkNeverVotes() error {
	if !n.cfg.NeverVotes {
		return nil
	}
	if s, ok := hraft.FindServer(n.raft.GetConfiguration().Configuration(), n.id); ok && s.Suffrage == raft.Voter {
		return ErrAlreadyVotes
	}
	return nil
}
