package membership

import (
	"fmt"
	"slices"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/transport/gossip"
	"github.com/tkcoord/tkcoord/transport/internal/hraft"
	"github.com/tkcoord/tkcoord/transport/internal/ident"
)

// A node that has lost its disk rejoins as a new server, which is the replacement of its old
// server. If the old server was a voter, it stays in the configuration until the replacement votes,
// so that the number of voters does not drop. The steps are:
//
//  1. The old server's address is changed to a marker with the replacement's id (see
//     ident.ReplacedAddress), because Raft allows each address only once.
//  2. The replacement is added, catches up, and becomes a voter.
//  3. The old server is removed.
//
// The Raft configuration records the progress, so any leader can continue from any step, and each
// node can tell whether it will become a voter.

// awaitsReplacement reports whether s was replaced by a server that is in the configuration but
// does not vote yet. Such a server is not removed as dead, however long that takes, because the
// replacement may need a long time to copy a large state.
func awaitsReplacement(conf raft.Configuration, s raft.Server) bool {
	replacement, replaced := ident.Replacement(s)
	h, member := hraft.FindServer(conf, replacement)
	return replaced && member && h.Suffrage != raft.Voter
}

// replace returns step 1 of replacing the server old. If old is not a voter, it is simply removed.
func replace(old raft.Server, by raft.ServerID) serverChange {
	why := fmt.Sprintf("node %s takes its place", by)
	if old.Suffrage != raft.Voter {
		return serverChange{dropServer, old, why}
	}
	old.Address = ident.ReplacedAddress(by)
	return serverChange{moveServer, old, why}
}

// planReplacement returns the next step of a replacement, if there is one. That is step 1 for a
// server whose node has rejoined as a new server at any address, or step 3 for a server whose
// replacement now votes or never will.
func (v clusterView) planReplacement() serverChange {
	for _, s := range v.conf.Servers {
		replacement, replaced := ident.Replacement(s)
		if h, ok := hraft.FindServer(v.conf, replacement); replaced && ok {
			if h.Suffrage == raft.Voter && !v.present(s.ID) {
				return serverChange{dropServer, s, fmt.Sprintf("node %s votes in its place", replacement)}
			}
			if v.neverVotes(replacement) && !v.present(s.ID) {
				return serverChange{dropServer, s, fmt.Sprintf("node %s replaces it, and has --non-voter", replacement)}
			}
			continue
		}
		if i := slices.IndexFunc(v.peers, func(p gossip.Peer) bool { return v.isReplacement(p, s) }); i >= 0 && v.isGone(s.ID) {
			if id := raft.ServerID(v.peers[i].ID); id != replacement {
				return replace(s, id)
			}
		}
	}
	return serverChange{}
}

// isReplacement reports whether p is another incarnation of the node of server s, is present in
// gossip, and is in the cluster or may join it.
func (v clusterView) isReplacement(p gossip.Peer, s raft.Server) bool {
	id := raft.ServerID(p.ID)
	_, member := hraft.FindServer(v.conf, id)
	return id != s.ID && ident.NodeName(id) == ident.NodeName(s.ID) && p.Present() && (member || v.mayJoin(p))
}

// neverVotes reports whether the node of a server was started with --non-voter.
func (v clusterView) neverVotes(id raft.ServerID) bool {
	return slices.ContainsFunc(v.peers, func(p gossip.Peer) bool { return p.ID == string(id) && p.NeverVotes })
}

// replacementsIn returns the ids of the replacements of voters, whether or not they vote yet.
func replacementsIn(conf raft.Configuration) (ids []raft.ServerID) {
	for _, s := range hraft.Voters(conf) {
		if replacement, replaced := ident.Replacement(s); replaced {
			ids = append(ids, replacement)
		}
	}
	return ids
}
