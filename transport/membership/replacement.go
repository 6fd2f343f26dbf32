package membership

import (
	"fmt"
	"slices"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/transport/gossip"
	"github.com/tkcoord/tkcoord/transport/internal/hraft"
	"github.com/tkcoord/tkcoord/transport/internal/ident"
)

// A node that lost its disk comes back as a new server, the heir of its old
// one. If the old server voted, it stays in the configuration until the heir
// votes. So the number of voters stays the same meanwhile. The steps are
//
//  1. the address of the old server is replaced by the id of its heir, since
//     raft allows each address only once;
//  2. the heir is added, gets the data, and becomes a voter;
//  3. the old server is removed.
//
// All of that stands in the configuration, so any leader can continue from any
// step, and each node can tell whether it will vote.

// awaitsReplacement reports whether a server was replaced and its heir does not vote yet. Then
// it stays, however long that takes: the heir may need time for a large state.
func awaitsReplacement(conf raft.Configuration, s raft.Server) bool {
	replacement, replaced := ident.Replacement(s)
	h, member := hraft.FindServer(conf, replacement)
	return replaced && member && h.Suffrage != raft.Voter
}

// replace is the first step for a voter. A server without a vote just leaves.
func replace(old raft.Server, by raft.ServerID) serverChange {
	why := fmt.Sprintf("node %s takes its place", by)
	if old.Suffrage != raft.Voter {
		return serverChange{dropServer, old, why}
	}
	old.Address = ident.ReplacedAddress(by)
	return serverChange{moveServer, old, why}
}

// planReplacement finds servers whose node is back as another one, at whatever address,
// and those whose heir votes by now.
func (v clusterView) planReplacement() serverChange {
	for _, s := range v.conf.Servers {
		replacement, replaced := ident.Replacement(s)
		if h, ok := hraft.FindServer(v.conf, replacement); replaced && ok {
			if h.Suffrage == raft.Voter && !v.present(s.ID) {
				return serverChange{dropServer, s, fmt.Sprintf("node %s votes in its place", replacement)}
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

// isReplacement reports whether a node is one of the same name as a server, and may be in
// the cluster.
func (v clusterView) isReplacement(p gossip.Peer, s raft.Server) bool {
	id := raft.ServerID(p.ID)
	_, member := hraft.FindServer(v.conf, id)
	return id != s.ID && ident.NodeName(id) == ident.NodeName(s.ID) && p.Present() && (member || v.mayJoin(p))
}

// voterSeats returns how many voters the cluster has or will have, and the heirs,
// with a vote or still without. A server that was replaced and its heir count as
// one. So no spare server gets the vote of an heir, and the number of voters stays
// as it was, even if it is even.
func voterSeats(conf raft.Configuration) (seats int, replacements []raft.ServerID) {
	for _, s := range hraft.Voters(conf) {
		replacement, replaced := ident.Replacement(s)
		if replaced {
			replacements = append(replacements, replacement)
		}
		if h, ok := hraft.FindServer(conf, replacement); !replaced || !ok || h.Suffrage != raft.Voter {
			seats++
		}
	}
	return seats, replacements
}

// awaitsVote reports whether a server will get a vote, or has one while the
// server that it replaced is still in the configuration: that dead one counts
// in each majority until it is removed. present tells which other servers are
// there.
func awaitsVote(conf raft.Configuration, id raft.ServerID, maxVoters int, present func(raft.ServerID) bool) bool {
	seats, replacements := voterSeats(conf)
	s, member := hraft.FindServer(conf, id)
	if !member || slices.Contains(replacements, id) {
		return true
	}
	if s.Suffrage == raft.Voter {
		return false
	}
	candidates := 0
	for _, o := range conf.Servers {
		if o.Suffrage != raft.Voter && !slices.Contains(replacements, o.ID) && (o.ID == id || present(o.ID)) {
			candidates++
		}
	}
	return promotions(seats, candidates, maxVoters) > 0
}
