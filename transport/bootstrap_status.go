package transport

import (
	"fmt"
	"strings"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/health"
	"github.com/tkcoord/tkcoord/transport/internal/ident"
)

// errBlank means that this node has no data, and knows of no node that has.
var errBlank = fmt.Errorf("%w; %s", errNotInitialized, health.NoClusterAdvice)

// CheckInitialized returns nil once this node has applied the cluster's fsm.Bootstrap command.
// Until then, it returns an error that explains what the node is waiting for and what an operator
// can do. After a restart, the node may need a leader before it can apply the command again.
func (n *Node) CheckInitialized() error {
	initialized := false
	n.replica.Query(func(m *fsm.Machine) { initialized = m.ClusterID() != "" })
	if initialized {
		return nil
	}
	return n.notInitializedError()
}

// notInitializedError explains why this node has not applied the fsm.Bootstrap command yet, and
// what an operator can do.
func (n *Node) notInitializedError() error {
	members := strings.Join(n.namesOf(n.members.Configuration()), ", ")
	if n.wasInitialized { // NB: the message must not suggest bootstrapping again or clearing the disk
		return fmt.Errorf("%w: a majority of %s must run", errNoLeader, members)
	}
	if n.members.HasState() {
		if members == "" { // A node that joins learns the leader's term first.
			return fmt.Errorf("%w: waiting for a leader to send the list of members", errNotInitialized)
		}
		return fmt.Errorf("%w: its cluster is not initialized: a majority of %s must run", errNotInitialized, members)
	}
	all := n.gossip.Load().Members()
	for _, p := range all {
		if self, _ := n.gossip.Load().Peer(string(n.id)); p.DuplicatesNameOf(self) {
			return fmt.Errorf("%w: another node named %s runs at %s: start this one with another --node-id",
				errNotInitialized, n.cfg.ID, p.Address)
		}
	}
	absent := "" // a node that is not running, and was in a cluster
	for _, p := range all {
		switch name, inCluster := ident.NodeName(raft.ServerID(p.ID)), p.HasState || p.ClusterID != ""; {
		case p.ID == string(n.id):
		case inCluster && p.Present():
			return fmt.Errorf("%w: waiting to be added to the cluster of node %s, which needs a leader", errNotInitialized, name)
		case inCluster:
			absent = name
		}
	}
	if absent != "" { // NB: a bootstrap would grant every budget again.
		return fmt.Errorf("%w: waiting for the cluster of node %s, which is not running: "+
			"start or recover it, see docs/operators/recovery.md", errNotInitialized, absent)
	}
	return errBlank
}

func (n *Node) namesOf(conf raft.Configuration) (names []string) {
	for _, s := range conf.Servers {
		names = append(names, ident.NodeName(s.ID))
	}
	return names
}
