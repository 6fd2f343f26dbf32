package rpc_test

import (
	"slices"
	"testing"

	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/server/rpc"
	"github.com/tkcoord/tkcoord/transport"
)

// The tests inside package rpc run against whole nodes, but they cannot import package server,
// which imports rpc. This external test package can, and hands them the constructors.
func init() {
	rpc.OpenWholeNode = openWholeNode
	rpc.StartNodeWithoutQuorum = startNodeWithoutQuorum
}

func startNodeWithoutQuorum(t *testing.T, policies string) *rpc.Server {
	c := testcluster.NewCluster(t, policies, testcluster.WithNodes(3))
	leader := slices.Index(c.Nodes, c.Leader())
	c.Nodes[(leader+1)%3].Kill() // The follower goes first, so that no election can succeed.
	c.Nodes[leader].Kill()
	return c.Nodes[(leader+2)%3].Server().RPC()
}

func openWholeNode(node transport.NodeConfig, services rpc.Config) (rpc.WholeNode, error) {
	return server.Open(server.Config{
		Node:           node,
		GRPCAddress:    node.GRPCAddress,
		RaftAddress:    node.RaftAddress,
		GRPCTLS:        services.TLS,
		Callers:        services.Callers,
		Lenient:        services.Lenient,
		FleetSecrets:   services.FleetSecrets,
		MonitorSecrets: services.MonitorSecrets,
		Fail:           services.Fail,
		Limits:         server.Limits{RPC: services.Limits},
		Monitor:        services.Monitor,
	})
}
