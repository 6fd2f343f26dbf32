package gossip

import (
	"errors"
	"fmt"
	"time"

	"github.com/tkcoord/tkcoord/transport/internal/ident"
)

// A namesake is a node of another cluster that has the name of ours. Both clusters grant
// the budgets of the same policies, so together they may grant more than the limit. Only
// people can end that.
type namesake struct {
	clusterID string
	address   string // of its gossip
	seen      time.Time
}

// errNamesake: the other cluster is known by nothing but its id.
var errNamesake = errors.New("it is of another cluster of the same name")

// These are of this cluster, before and after a recovery.
var (
	errEarlier = errors.New("it is of this cluster as it was before a recovery")
	errLater   = errors.New("it is of this cluster as it is since a recovery")
)

// meetNamesake notes one, see vet. mu is held.
func (g *Gossip) meetNamesake(err error, info NodeInfo, address string) {
	if errors.Is(err, errNamesake) || errors.Is(err, errEarlier) {
		g.namesake = namesake{info.ClusterID, address, time.Now()}
		g.notify()
	}
}

// A namesake that was not met for namesakeFor times Config.Rejoin is forgotten.
const namesakeFor = 10

// Namesake describes another cluster with the name of this one, if gossip met it
// lately. It returns "" if there is none.
func (g *Gossip) Namesake() string {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.namesake.clusterID == "" || time.Since(g.namesake.seen) > namesakeFor*g.cfg.Rejoin {
		return ""
	}
	if ident.Supersedes(g.info.ClusterID, g.namesake.clusterID) {
		return fmt.Sprintf("this one as it was before a recovery, at %s", g.namesake.address)
	}
	return fmt.Sprintf("%s at %s", g.namesake.clusterID, g.namesake.address)
}
