package rpc_test

import (
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/server/rpc"
	"github.com/tkcoord/tkcoord/transport"
)

// The tests inside package rpc run against whole nodes, but they cannot import package server,
// which imports rpc. This external test package can, and hands them the constructor.
func init() { rpc.OpenWholeNode = openWholeNode }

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
