package gossip

import (
	"errors"
	"fmt"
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

// recordNameConflict records a name conflict if err, the result of NodeInfo.CheckPeer for info,
// shows one. g.mu must be held.
func (g *Gossip) recordNameConflict(err error, info NodeInfo, address string) {
	if errors.Is(err, errNameConflict) || errors.Is(err, errOlderGeneration) {
		g.nameConflict = nameConflict{info.ClusterID, address, time.Now()}
		g.notify()
	}
}

// A name conflict is forgotten when it has not been seen for nameConflictRejoins times
// Config.Rejoin.
const nameConflictRejoins = 10

// NameConflict describes another cluster with the same name as this one, if gossip has recently
// seen such a cluster. Otherwise it returns "".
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
