package server

import "github.com/tkcoord/tkcoord/server/nodelease"

// nodeEdgePrefix starts the edge IDs under which a node leases credits. Clients must not use this
// prefix, because two edges with the same ID keep replacing each other's session.
const nodeEdgePrefix = "node:"

// openLeaseHolder lets the node pay for RLS checks, and for checks under policies with a leasing block,
// from credits that it leases itself. The holder calls the node's services directly, and they
// forward to the leader if necessary.
func (s *Server) openLeaseHolder() (err error) {
	cfg := nodelease.DefaultConfig()
	cfg.WatchNotices = s.services.Edges.WatchNotices
	cfg.Clock = s.node.ClusterTime
	cfg.Edge.EdgeID = nodeEdgePrefix + s.node.ID()
	cfg.Exchange = s.services.Edges.Exchange
	cfg.Edge.Monotonic = s.cfg.Node.Clocks.Monotonic
	cfg.Edge.Logger = s.log
	s.leaseHolder, err = nodelease.New(cfg)
	if err != nil {
		return err
	}
	if !s.cfg.TakesNoLeases {
		s.services.Decider().UseCredits(s.leaseHolder)
	}
	return nil
}
