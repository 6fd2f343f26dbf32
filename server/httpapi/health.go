package httpapi

import (
	"context"
	"net/http"

	"google.golang.org/grpc/health/grpc_health_v1"
)

// stateHeader carries Health.State in the responses of all operations but forward authentication, so that a client
// notices a change of the leader without polling.
const stateHeader = "Tkcoord-Node-State"

// Health tells a client whether to send its requests to this node.
type Health struct {
	State string `json:"state" enum:"leader,follower,draining,unavailable" doc:"Prefer nodes in this order. Only the last cannot decide."`
}

func (s *Server) addHealth(api *router) {
	register(api, operation{
		method: http.MethodGet, path: "/v1/health", id: "get-health", tag: "Cluster", rpc: grpc_health_v1.Health_Check_FullMethodName,
		summary: "Find out whether this node is ready, and whether it is the leader", description: "The node answers by itself, at once.",
	}, func(context.Context, *struct{}) (*response[Health], error) {
		return &response[Health]{Health{State: s.cfg.Backend.NodeState()}}, nil
	})
}
