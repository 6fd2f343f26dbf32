package nemesis

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/jepsen/check"
	"github.com/tkcoord/tkcoord/jepsen/host"
)

// siteLossTime is for how long a site is lost. The other regions have several seconds of it to show that they go on.
const siteLossTime = 10 * time.Second

// OverSites returns the nemeses for a root that is spread over the sites of its regions.
func OverSites() []Nemesis {
	return []Nemesis{{
		Name: check.DestroySite,
		Description: "crash everything at the site of the root's leader: nodes of the root, a region and its clients; " +
			"nobody intervenes until the site returns (needs --regions)",
		MayLoseLeader: true, Exclusive: true, Start: destroyLeadersSite,
	}}
}

func destroyLeadersSite(ctx context.Context, c *host.Cluster, _ *rand.Rand) (Fault, error) {
	leader, err := awaitLeader(ctx, c)
	if err != nil {
		return Fault{}, err
	}
	for _, site := range c.Sites() {
		if slices.Contains(site.Nodes, leader) {
			lost := slices.Concat(processes(site.Nodes, ofNode), processes(site.Edges, ofEdge))
			restart := func(context.Context) error { return startAll(lost) }
			return Fault{Targets: names(lost), Detail: "the site " + site.Name, Duration: siteLossTime, Stop: restart}, killAll(lost)
		}
	}
	return Fault{}, fmt.Errorf("%w: the root is not spread over sites", ErrSkipped)
}
