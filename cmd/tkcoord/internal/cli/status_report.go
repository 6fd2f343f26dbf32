package cli

import (
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// A statusReport is the output of tkcoord status. Facts about the cluster come from the node with
// the most recent view, and facts about a node come from that node. The JSON form is stable: fields
// may be added, but none is removed.
type statusReport struct {
	Cluster   string `json:"cluster"`
	ClusterID string `json:"cluster_id"`
	// problemKinds has the kind of each element of Problems, for tkcoord doctor.
	problemKinds map[string]problemKind
	// Generation is 1 for a new cluster, and increases with each recovery.
	Generation uint64 `json:"generation"`
	// Stale is true if no leader is known, so that the facts about the cluster may be out of date.
	Stale bool `json:"stale"`
	// Source is the node that the facts about the cluster come from.
	Source       string        `json:"source_node_id"`
	Leader       *leaderReport `json:"leader"` // null if no leader is known
	Term         uint64        `json:"term"`
	LastIndex    uint64        `json:"last_index"`
	CommitIndex  uint64        `json:"commit_index"`
	AppliedIndex uint64        `json:"applied_index"`
	// ClusterVersion is the newest log format in use, or 0 before the cluster is initialized.
	ClusterVersion uint32         `json:"cluster_version"`
	ClockMs        int64          `json:"clock_ms"`
	WallMs         int64          `json:"wall_ms"`
	MedianLagMs    *int64         `json:"median_lag_ms"` // null if the leader did not respond
	PolicyVersion  uint64         `json:"policy_version"`
	Edges          int64          `json:"edges"`
	Budgets        int64          `json:"budgets"`
	Members        []memberReport `json:"members"`
	Alarms         []alarmReport  `json:"alarms"`
	Problems       []string       `json:"problems"`
	// HeldPolicies is the number of policies that are on hold after a recovery, and Holds lists the
	// ten longest holds.
	HeldPolicies int64        `json:"held_policies,omitempty"`
	Holds        []holdReport `json:"holds,omitempty"`
}

type leaderReport struct {
	NodeID  string `json:"node_id"`
	Address string `json:"address"`
	Term    uint64 `json:"term"`
}

type memberReport struct {
	NodeID       string `json:"node_id"`
	Site         string `json:"site"`
	Role         string `json:"role"` // leader, voter, non-voter or replaced
	RaftAddress  string `json:"raft_address"`
	GRPCAddress  string `json:"grpc_address"`
	HTTPAddress  string `json:"http_address"`
	Version      string `json:"version"`
	LogVersion   uint32 `json:"log_version"`
	Gossip       string `json:"gossip"`
	Healthy      bool   `json:"healthy"`
	Lag          *int64 `json:"lag"` // log entries behind the leader; null if unknown
	WallOffsetMs int64  `json:"wall_offset_ms"`

	Error string      `json:"error"` // empty if the node responded
	Node  *nodeReport `json:"node"`  // null if the node did not respond
}

// A nodeReport is a node's own view of its state.
type nodeReport struct {
	Term             uint64 `json:"term"`
	RaftState        string `json:"raft_state"`
	LeaderID         string `json:"leader_node_id"` // the leader, according to this node
	LastIndex        uint64 `json:"last_index"`
	CommitIndex      uint64 `json:"commit_index"`
	AppliedIndex     uint64 `json:"applied_index"`
	ClockMs          int64  `json:"clock_ms"`
	WallMs           int64  `json:"wall_ms"`
	PolicyVersion    uint64 `json:"policy_version"`
	Elections        uint64 `json:"elections"` // since the node started
	Serving          bool   `json:"serving"`
	NotServingReason string `json:"not_serving_reason"`
}

type alarmReport struct {
	Kind       string `json:"kind"`
	NodeID     string `json:"node_id"`
	Detail     string `json:"detail"`
	RaisedAtMs int64  `json:"raised_at_ms"`
}

// newStatusReport combines the results of status requests. At least one result must have a
// response.
func newStatusReport(results []statusResult) *statusReport {
	s := freshestStatus(results)
	r := &statusReport{
		Cluster: s.Cluster, ClusterID: s.ClusterId, Generation: s.Generation, Stale: s.Stale, Source: s.NodeId, Term: s.Term,
		LastIndex: s.LastIndex, CommitIndex: s.CommitIndex, AppliedIndex: s.AppliedIndex,
		ClusterVersion: s.ClusterVersion, ClockMs: s.ClockMs, WallMs: s.WallMs, PolicyVersion: s.PolicyVersion, Edges: s.Edges,
		Budgets: s.Budgets, HeldPolicies: s.HeldPolicies, Holds: newHoldReports(s.Holds),
		Members: []memberReport{}, Alarms: []alarmReport{}, Problems: []string{},
	}
	if s.Leader != nil {
		r.Leader = &leaderReport{s.Leader.NodeId, s.Leader.Address, s.Leader.Term}
	}
	if claimsLeadership(s) {
		r.MedianLagMs = &s.MedianLagMs
	}
	for _, al := range s.Alarms {
		r.Alarms = append(r.Alarms, alarmReport{al.Kind, al.NodeId, al.Detail, al.RaisedAtMs})
	}
	for _, m := range s.Members {
		r.Members = append(r.Members, newMemberReport(m, results))
	}
	r.findProblems(results)
	return r
}

func newMemberReport(m *tkcoordv1.Member, results []statusResult) memberReport {
	r := memberReport{
		NodeID: m.NodeId, Site: m.Site, Role: memberRole(m), RaftAddress: m.RaftAddress, GRPCAddress: m.GrpcAddress,
		HTTPAddress: m.HttpAddress, Version: m.Version, LogVersion: m.LogVersion, Gossip: m.Gossip, Healthy: m.Healthy,
		WallOffsetMs: m.WallOffsetMs,
	}
	if m.Lag >= 0 {
		r.Lag = &m.Lag
	}
	if i := slices.IndexFunc(results, func(a statusResult) bool { return a.res != nil && a.res.NodeId == m.NodeId }); i >= 0 {
		r.Node = newNodeReport(results[i].res)
		return r
	}
	r.Error = "its address is not known"
	for _, a := range results {
		switch {
		case a.addr != m.GrpcAddress:
		case a.res != nil:
			r.Error = fmt.Sprintf("node %s answers at its address", a.res.NodeId)
		default:
			r.Error = a.err.Error()
		}
	}
	return r
}

func newNodeReport(s *tkcoordv1.StatusResponse) *nodeReport {
	return &nodeReport{
		Term: s.Term, RaftState: s.RaftState, LeaderID: s.Leader.GetNodeId(), LastIndex: s.LastIndex, CommitIndex: s.CommitIndex,
		AppliedIndex: s.AppliedIndex, ClockMs: s.ClockMs, WallMs: s.WallMs, PolicyVersion: s.PolicyVersion, Elections: s.Elections,
		Serving: s.Serving, NotServingReason: s.NotServingReason,
	}
}

// replacedRole is the role of a Raft server whose node lost its disk and has rejoined as a new
// server.
const replacedRole = "replaced"

func memberRole(m *tkcoordv1.Member) string {
	switch {
	case m.Leader:
		return "leader"
	case m.Replaced:
		return replacedRole
	case m.Voter:
		return "voter"
	default:
		return "non-voter"
	}
}
