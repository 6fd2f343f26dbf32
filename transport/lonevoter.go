package transport

import (
	"context"

	"github.com/hashicorp/raft"
)

// A lone voter is the only voter of its cluster. No other node decides requests while it restarts, so
// it skips the two waits of a starting cluster: Raft's timeout before the election, and the repeated
// measurements before the clock step. Neither wait is needed for the guarantees; see "A lone voter"
// in docs/proofs/leases.md.

// IsLoneVoter reports whether this node is the only voter in its latest Raft configuration.
func (n *Node) IsLoneVoter() bool {
	isVoter := false
	for _, s := range n.members.Configuration().Servers {
		if s.Suffrage != raft.Voter {
			continue
		}
		if s.ID != n.id {
			return false
		}
		isVoter = true
	}
	return isVoter
}

// electLoneVoter makes a lone voter that has just started the leader. It does nothing on other nodes,
// and always returns nil.
func (n *Node) electLoneVoter(ctx context.Context) error {
	// NB: An election would depose this node if it already leads. A new node is elected by its bootstrap,
	// which may be running now, and any node may have been elected after Raft's own timeout.
	if !n.IsNew() && n.IsLoneVoter() && n.raft.State() == raft.Follower {
		n.startElection(ctx)
	}
	return nil
}

// isAfterOwnDowntime reports whether this node is a lone voter that has not made up for its downtime yet.
func (n *Node) isAfterOwnDowntime() bool { return n.IsClockBehind() && n.IsLoneVoter() }
