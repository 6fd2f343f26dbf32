package membership

import (
	"fmt"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/transport/gossip"
	"github.com/tkcoord/tkcoord/transport/internal/hraft"
)

// maxServers bounds the number of servers, including non-voters, because the leader sends every
// entry to each of them. Further nodes are not added automatically.
const maxServers = 15

// A clusterView is the input from which the leader plans membership changes: the Raft configuration
// and the nodes in the Directory.
type clusterView struct {
	conf        raft.Configuration
	peers       []gossip.Peer
	clusterID   string
	unreachable func(raft.ServerID) bool // the server does not respond to Raft's heartbeats
	expelled    func(raft.ServerID) bool // an operator has removed the server
	// returned reports whether a former server has been back in gossip for long enough that it
	// would have reported a removal by an operator.
	returned func(raft.ServerID) bool
	// checkGrowth is Config.CheckGrowth. It may be nil.
	checkGrowth func(gossip.Peer) error
}

// A serverChange is one change that brings the Raft configuration closer to the nodes that exist.
// The zero value means no change.
type serverChange struct {
	kind   changeKind
	server raft.Server
	// why is the reason for the change, for the log.
	why string
}

type changeKind int

const (
	noChange changeKind = iota
	addServer
	moveServer
	dropServer
)

func (k changeKind) String() string { return [...]string{"none", "add", "move", "drop"}[k] }

// nextChange returns the next change to make. obstacles are log messages that explain why other nodes
// cannot be added or moved.
func (v clusterView) nextChange() (c serverChange, obstacles []string) {
	if c := v.planReplacement(); c.kind != noChange {
		return c, nil
	}
	for _, p := range v.peers {
		if !p.Present() || p.RaftAddress == "" {
			continue
		}
		var obstacle string
		if s, ok := hraft.FindServer(v.conf, raft.ServerID(p.ID)); ok {
			c, obstacle = v.planMove(s, p)
		} else {
			obstacle = v.unknownClusterObstacle(p)
			if obstacle == "" && v.mayJoin(p) {
				c, obstacle = v.planJoin(p)
			}
		}
		if c.kind != noChange {
			return c, obstacles
		}
		if obstacle != "" {
			obstacles = append(obstacles, obstacle)
		}
	}
	return serverChange{}, obstacles
}

// planMove returns the change that is needed if server s now advertises another address than the
// one in the configuration, or the obstacle to that change. If the new address belongs to a server
// that is gone, the change replaces that server first.
func (v clusterView) planMove(s raft.Server, p gossip.Peer) (serverChange, string) {
	to := raft.ServerAddress(p.RaftAddress)
	if s.Address == to {
		return serverChange{}, ""
	}
	if other, ok := v.serverAt(to); ok {
		if v.isGone(other.ID) {
			return replace(other, s.ID), ""
		}
		return serverChange{}, fmt.Sprintf("server %s moved to %s, which is server %s's address", s.ID, to, other.ID)
	}
	why := fmt.Sprintf("it moved from %s", s.Address)
	s.Address = to
	return serverChange{moveServer, s, why}, ""
}

// unknownClusterObstacle returns a log message if p cannot be added because it has Raft state but
// does not know to which cluster that state belongs. It returns "" otherwise, and for a node that
// was removed.
func (v clusterView) unknownClusterObstacle(p gossip.Peer) string {
	if p.HasState && p.ClusterID == "" && !p.Removed {
		return fmt.Sprintf("node %s is not added: it holds raft state and does not know of which cluster; "+
			"clear its data directory if it shall join", p.ID)
	}
	return ""
}

// mayJoin reports whether a node outside the configuration should be added. That is true of a new
// node, and of a former server that was removed because it was dead. It is false if an operator
// removed the node, which either the node reports or this leader remembers.
func (v clusterView) mayJoin(p gossip.Peer) bool {
	id := raft.ServerID(p.ID)
	ours := v.clusterID != "" && (p.ClusterID == v.clusterID || p.ClusterID == "")
	return ours && !p.Removed && !p.Leaving && !v.expelled(id) && (!p.HasState || v.returned(id))
}

// planJoin returns the next change needed to add the new node p, or the obstacle to adding it. If
// an existing server has p's address, then either that server lost its disk and restarted as p, or
// gossip is wrong.
func (v clusterView) planJoin(p gossip.Peer) (serverChange, string) {
	s := raft.Server{Suffrage: raft.Nonvoter, ID: raft.ServerID(p.ID), Address: raft.ServerAddress(p.RaftAddress)}
	other, taken := v.serverAt(s.Address)
	if duplicate, ok := v.duplicateName(p); ok {
		return serverChange{}, fmt.Sprintf("node %s is not added: %s is in the cluster and runs at %s: give one of them another --node-id",
			s.ID, duplicate.ID, duplicate.Address)
	}
	switch {
	case taken && v.present(other.ID):
		return serverChange{}, fmt.Sprintf("node %s is not added: server %s has its raft address %s", s.ID, other.ID, s.Address)
	case taken && !v.unreachable(other.ID):
		return serverChange{},
			fmt.Sprintf("node %s is not added: server %s still answers at its raft address %s", s.ID, other.ID, s.Address)
	case taken:
		return replace(other, s.ID), ""
	case len(v.conf.Servers) >= maxServers:
		return serverChange{}, fmt.Sprintf("node %s is not added: there are %d servers already", s.ID, maxServers)
	}
	if obstacle := v.growthObstacle(p); obstacle != "" {
		return serverChange{}, obstacle
	}
	return serverChange{addServer, s, "it is new"}, ""
}

// growthObstacle says why Config.CheckGrowth refuses the new node p, or returns "". A cluster that has several voters is not
// asked, because it may need p to replace one.
func (v clusterView) growthObstacle(p gossip.Peer) string {
	if !v.hasOneVoter() || v.checkGrowth == nil {
		return ""
	}
	if err := v.checkGrowth(p); err != nil {
		return fmt.Sprintf("node %s is not added: %v", p.ID, err)
	}
	return ""
}

func (v clusterView) hasOneVoter() bool {
	voters := 0
	for _, s := range v.conf.Servers {
		if s.Suffrage == raft.Voter {
			voters++
		}
	}
	return voters == 1
}

// duplicateName returns a server that has the same node name as the new node p and is running at
// another address. A server with that name that is gone, or that had p's address, is not a
// duplicate: it is p before p lost its disk.
func (v clusterView) duplicateName(p gossip.Peer) (gossip.Peer, bool) {
	for _, o := range v.peers {
		_, server := hraft.FindServer(v.conf, raft.ServerID(o.ID))
		if server && o.DuplicatesNameOf(p) {
			return o, true
		}
	}
	return gossip.Peer{}, false
}

// serverAt returns the server that has address a in the configuration.
func (v clusterView) serverAt(a raft.ServerAddress) (raft.Server, bool) {
	for _, s := range v.conf.Servers {
		if s.Address == a {
			return s, true
		}
	}
	return raft.Server{}, false
}

// isGone reports whether a server is both absent from gossip and unresponsive to Raft.
func (v clusterView) isGone(id raft.ServerID) bool { return !v.present(id) && v.unreachable(id) }

func (v clusterView) present(id raft.ServerID) bool {
	for _, p := range v.peers {
		if p.ID == string(id) {
			return p.Present()
		}
	}
	return false
}
