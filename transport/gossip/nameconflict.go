package gossip

import (
	"errors"
	"fmt"
	"time"

	"github.com/tkcoord/tkcoord/transport/internal/ident"
)

// A nameConflict is a node of another cluster that has the name of ours. Both clusters grant
// the budgets of the same policies, so together they may grant more than the limit. Only
// people can end that.
type nameConflict struct {
	clusterID string
	address   string // of its gossip
	seen      time.Time
}

// errNameConflict: the other cluster is known by nothing but its id.
var errNameConflict = errors.New("it is of another cluster of the same name")

// These are of this cluster, before and after a recovery.
var (
	errOlderGeneration = errors.New("it is of this cluster as it was before a recovery")
	errNewerGeneration = errors.New("it is of this cluster as it is since a recovery")
)

// recordNameConflict notes one, see vet. mu is held.
func (g *Gossip) recordNameConflict(err error, info NodeInfo, address string) {
	if errors.Is(err, errNameConflict) || errors.Is(err, errOlderGeneration) {
		g.nameConflict = nameConflict{info.ClusterID, address, time.Now()}
		g.notify()
	}
}

// A namesake that was not met for nameConflictRejoins times Config.Rejoin is forgotten.
const nameConflictRejoins = 10

// NameConflict describes another cluster with the name of this one, if gossip met it
// lately. It returns "" if there is none.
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
