package cli

import (
	"log/slog"

	"github.com/tkcoord/tkcoord/server/rpc"
	"github.com/tkcoord/tkcoord/server/tier"
	"github.com/tkcoord/tkcoord/transport"
)

// openTier lets a node decide two-tier and federated checks from credits of its
// own. It talks to the cluster through its own doors.
func openTier(node *transport.Node, server *rpc.Server, clocks transport.Clocks, log *slog.Logger) (*tier.Tier, error) {
	c := tier.DefaultConfig()
	c.Authority, c.Stack, c.Clock = server.CheckStrict, server.CheckStack, node.ClusterTime
	c.Edge.EdgeID, c.Exchange = tierPrefix+node.ID(), server.Exchange
	c.Edge.Monotonic, c.Edge.Logger = clocks.Monotonic, log
	t, err := tier.New(c)
	if err != nil {
		return nil, err
	}
	server.UseTier(t)
	return t, nil
}

// tierPrefix begins the edge_id of a node. Edges of clients must not use it:
// they would be taken for the node, and both would start over again and again.
const tierPrefix = "node:"

// closeTier gives back what the node holds, while there is a leader to take it.
func (p *process) closeTier() {
	if err := p.tier.Close(); err != nil {
		p.log.Warn("some credits of this node were not given back", "err", err)
	}
}
