package gossip

import (
	"context"
	"log/slog"
	"net"
	"slices"

	"github.com/hashicorp/memberlist"
)

// A duplicate is a node id that gossip has seen at two addresses. Either two nodes run with that
// id, or one node has restarted at a new address, as a Kubernetes pod does.
type duplicate struct {
	id                string
	existing, refused *net.UDPAddr
}

// duplicateProbes is how often an address of a duplicate is probed before it counts as unused.
const duplicateProbes = 5

// NotifyConflict implements memberlist.ConflictDelegate. memberlist keeps the existing address
// until it finds that address dead. If the queue is full, the conflict is dropped: memberlist
// reports a lasting conflict again.
func (d delegate) NotifyConflict(existing, other *memberlist.Node) {
	select {
	case d.duplicates <- duplicate{other.Name, udpAddress(existing), udpAddress(other)}:
	default:
	}
}

func udpAddress(n *memberlist.Node) *net.UDPAddr {
	return &net.UDPAddr{IP: slices.Clone(n.Addr), Port: int(n.Port)}
}

// reportDuplicates logs the duplicates until ctx ends. It logs an error only if a node with the id
// responds at both addresses. Raft distinguishes voters only by id, so two such nodes could vote
// twice in one term.
func (g *Gossip) reportDuplicates(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case d := <-g.duplicates:
			if g.responds(ctx, d.id, d.existing) && g.responds(ctx, d.id, d.refused) {
				g.limitedLog.Log(slog.LevelError, "conflict "+d.id+" "+d.refused.String(),
					"gossip: two nodes have one id, the second is refused: stop one of them, and never copy a data directory",
					"peer", d.id, "address", d.existing.String(), "refused", d.refused.String())
			} else if ctx.Err() == nil {
				g.limitedLog.Log(slog.LevelInfo, "moved "+d.id, "gossip: a node has changed its address",
					"peer", d.id, "addresses", d.existing.String()+","+d.refused.String())
			}
		}
	}
}

// responds reports whether a node with the id responds to a probe at the address.
func (g *Gossip) responds(ctx context.Context, id string, address net.Addr) bool {
	for i := 0; i < duplicateProbes && ctx.Err() == nil; i++ {
		if _, err := g.list.Ping(id, address); err == nil {
			return true
		}
	}
	return false
}
