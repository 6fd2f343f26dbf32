package httpapi

import (
	"context"
	"net/http"

	"github.com/danielgtaylor/huma/v2"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// Status describes a node, and the cluster as that node sees it.
type Status struct {
	Node              string   `json:"node" doc:"The name of this node."`
	Version           string   `json:"version" doc:"The version of the node's program."`
	Cluster           string   `json:"cluster" doc:"The name of the cluster."`
	ClusterID         string   `json:"cluster_id" doc:"Empty before the cluster is bootstrapped."`
	Serving           bool     `json:"serving" doc:"True if this node serves requests."`
	NotServingReason  string   `json:"not_serving_reason,omitempty" doc:"Why serving is false."`
	Leader            string   `json:"leader" doc:"Empty if the node knows no leader. Its view may then be out of date."`
	Term              uint64   `json:"term" doc:"The node's Raft term."`
	AppliedIndex      uint64   `json:"applied_index" doc:"The index of the last log entry that the node has applied."`
	PolicyVersion     uint64   `json:"policy_version" doc:"The version of the cluster's set of policies."`
	ClockMs           int64    `json:"clock_ms" doc:"The node's estimate of the cluster clock."`
	Edges             int64    `json:"edges" doc:"The number of sessions of edges."`
	ParentUnreachable bool     `json:"parent_unreachable,omitempty" doc:"True if the cluster is a region that cannot reach its parent."`
	Members           []Member `json:"members" doc:"The nodes of the cluster."`
	Alarms            []Alarm  `json:"alarms" doc:"The conditions that need an operator's attention."`
}

// A Member is one node of the cluster.
type Member struct {
	Node    string `json:"node" doc:"The name of the node."`
	Version string `json:"version" doc:"The version of the node's program."`
	Voter   bool   `json:"voter" doc:"True if the node is a Raft voter."`
	Leader  bool   `json:"leader" doc:"True if the node is the leader."`
	Healthy bool   `json:"healthy" doc:"True if the node is reachable and up to date."`
}

// An Alarm is a condition that needs an operator's attention.
type Alarm struct {
	Kind       string `json:"kind" doc:"The kind of alarm, such as clock-jump."`
	Node       string `json:"node" doc:"The node that the alarm is about."`
	Detail     string `json:"detail" doc:"What has happened, for people."`
	RaisedAtMs int64  `json:"raised_at_ms" doc:"When the alarm was raised."`
}

func addStatus(api huma.API) {
	register(api, operation{
		method: http.MethodGet, path: "/v1/status", id: "get-status", tag: "Cluster", rpc: tkcoordv1.Admin_Status_FullMethodName,
		summary: "Describe this node and its view of the cluster",
	}, getStatus)
}

func getStatus(ctx context.Context, _ *struct{}) (*response[Status], error) {
	s, err := call[tkcoordv1.StatusResponse](ctx, tkcoordv1.Admin_Status_FullMethodName, &tkcoordv1.StatusRequest{})
	if err != nil {
		return nil, err
	}
	return &response[Status]{Status{
		Node: s.NodeId, Version: s.Version, Cluster: s.Cluster, ClusterID: s.ClusterId, Serving: s.Serving,
		NotServingReason: s.NotServingReason, Leader: s.Leader.GetNodeId(), Term: s.Term, AppliedIndex: s.AppliedIndex,
		PolicyVersion: s.PolicyVersion, ClockMs: s.ClockMs, Edges: s.Edges, ParentUnreachable: s.ParentUnreachable,
		Members: convertAll(s.Members, func(m *tkcoordv1.Member) Member {
			return Member{Node: m.NodeId, Version: m.Version, Voter: m.Voter, Leader: m.Leader, Healthy: m.Healthy}
		}),
		Alarms: convertAll(s.Alarms, func(a *tkcoordv1.Alarm) Alarm {
			return Alarm{Kind: a.Kind, Node: a.NodeId, Detail: a.Detail, RaisedAtMs: a.RaisedAtMs}
		}),
	}}, nil
}
