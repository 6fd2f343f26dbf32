package gossip

import (
	"context"
	"errors"
	"fmt"
	"net"
	"time"

	"github.com/tkcoord/tkcoord/transport/internal/ident"
)

// A nameConflict records a node of another cluster that has the same name as this one, which may be
// this cluster as it was before a recovery. Both clusters grant the budgets of the same policies,
// so together they may exceed the limits. Only an operator can resolve the conflict.
type nameConflict struct {
	clusterID string
	address   string // the node's gossip address
	seen      time.Time
}

// errNameConflict means that a node belongs to a cluster with the same name but another id.
var errNameConflict = errors.New("it belongs to another cluster of the same name")

// These errors mean that a node has this cluster's id but another generation, because the cluster
// was recovered without that node or without this one.
var (
	errOlderGeneration = errors.New("it belongs to this cluster as it was before a recovery")
	errNewerGeneration = errors.New("it belongs to this cluster as it is since a recovery")
)

// A foreignNode is a node that, according to gossip, belongs to another cluster with the same name.
// Gossip goes on describing a node for a while after it has died, so the node may not exist.
type foreignNode struct {
	id, clusterID string
	address       string // the node's gossip address
}

// suspectNameConflict has Run probe the node n if err, the result of NodeInfo.CheckPeer for n, shows
// a name conflict. If the queue is full, n is dropped: a lasting conflict is seen again. g.mu must
// be held.
func (g *Gossip) suspectNameConflict(err error, n foreignNode) {
	if !errors.Is(err, errNameConflict) && !errors.Is(err, errOlderGeneration) {
		return
	}
	g.foreignAddress = n.address
	select {
	case g.foreignNodes <- n:
	default:
	}
}

// confirmNameConflicts probes the suspected nodes until ctx ends.
func (g *Gossip) confirmNameConflicts(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case n := <-g.foreignNodes:
			g.confirmNameConflict(ctx, n)
		}
	}
}

// confirmNameConflict records a name conflict if n responds. A node that was emptied and runs at the
// same address has a new id, and ignores probes for the old one.
func (g *Gossip) confirmNameConflict(ctx context.Context, n foreignNode) {
	address, err := net.ResolveUDPAddr("udp", n.address)
	if err != nil || !g.responds(ctx, n.id, address) {
		return
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	g.nameConflict = nameConflict{n.clusterID, n.address, time.Now()}
	g.notify()
}

// A name conflict is forgotten when it has not been seen for nameConflictRejoins times
// Config.Rejoin.
const nameConflictRejoins = 10

// NameConflict describes another cluster with the same name as this one, if a node of such a
// cluster has recently responded. Otherwise it returns "".
func (g *Gossip) NameConflict() string {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.nameConflict.clusterID == "" || time.Since(g.nameConflict.seen) > nameConflictRejoins*g.cfg.Rejoin {
		return ""
	}
	if ident.Supersedes(g.info.ClusterID, g.nameConflict.clusterID) {
		return fmt.Sprintf("this one as it was before a recovery, at %s", g.nameConflict.address)
	}
	return fmt.Sprintf("%s at %s", g.nameConflict.clusterID, g.nameConflict.address)
}

// TakeSuccessor returns a node that has claimed since the previous call to belong to a later generation of this
// cluster, or nil. The claim is not authenticated.
func (g *Gossip) TakeSuccessor() *Peer {
	g.mu.Lock()
	defer g.mu.Unlock()
	p := g.successor
	g.successor = nil
	return p
}
