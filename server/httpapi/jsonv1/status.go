package jsonv1

import "github.com/tkcoord/tkcoord/api/tkcoordv1"

// Status describes a node, and the cluster as that node sees it.
type Status struct {
	Cluster        string `json:"cluster" doc:"The name of the cluster."`
	ClusterID      string `json:"cluster_id" doc:"Empty before the cluster is bootstrapped."`
	Generation     uint64 `json:"generation" doc:"It is 1 for a new cluster, and increases with each recovery."`
	ClusterVersion uint32 `json:"cluster_version" doc:"The newest log format in use, or 0 before the bootstrap."`
	Stale          bool   `json:"stale" doc:"True if the node knows no leader, so that its view may be out of date."`
	NodeStatus
	MedianLagMs *int64      `json:"median_lag_ms,omitempty" doc:"At the leader, the voters' median wall clock minus clock_ms."`
	Edges       int64       `json:"edges" doc:"The number of sessions of edges."`
	Budgets     int64       `json:"budgets" doc:"The number of budgets in the state machine."`
	State       *StateUsage `json:"state,omitempty" doc:"The size of the state. Absent before the bootstrap."`
	Members     []Member    `json:"members" doc:"The nodes of the cluster."`
	Alarms      []Alarm     `json:"alarms" doc:"The alarms that the cluster has raised. Each is also among the conditions."`

	SiteSurvival *SiteSurvival `json:"site_survival,omitempty" doc:"Whether the cluster survives the loss of any one site."`

	HeldPolicies int64          `json:"held_policies,omitempty" doc:"The number of policies that are on hold after a recovery."`
	Holds        []RecoveryHold `json:"holds,omitempty" doc:"The ten recovery holds that last longest."`
}

// A NodeStatus is a node's own view of its state.
type NodeStatus struct {
	NodeID        string  `json:"node_id" doc:"The name of the node."`
	Site          string  `json:"site" doc:"The label of the node's location. It may be empty."`
	Version       string  `json:"version" doc:"The version of the node's program."`
	Leader        *Leader `json:"leader,omitempty" doc:"Absent if the node knows no leader."`
	Term          uint64  `json:"term" doc:"The node's Raft term."`
	RaftState     string  `json:"raft_state" doc:"The node's role in Raft."`
	LastIndex     uint64  `json:"last_index" doc:"The index of the last entry in the node's log."`
	LastTerm      uint64  `json:"last_term" doc:"The term of that entry."`
	CommitIndex   uint64  `json:"commit_index" doc:"The highest index that the node knows to be committed."`
	AppliedIndex  uint64  `json:"applied_index" doc:"The index of the last log entry that the node has applied."`
	ClockMs       int64   `json:"clock_ms" doc:"The node's estimate of the cluster clock."`
	WallMs        int64   `json:"wall_ms" doc:"The node's wall clock."`
	PolicyVersion uint64  `json:"policy_version" doc:"The version of the cluster's set of policies."`
	Elections     uint64  `json:"elections" doc:"The number of leader changes that the node has seen since it started."`

	MemoryBytes int64 `json:"memory_bytes" doc:"The memory that the node may use, or 0 if that is unknown."`

	Ready           bool        `json:"ready" doc:"True if the node should be sent traffic, as /readyz reports it."`
	Deciding        bool        `json:"deciding" doc:"True if the node can get requests decided."`
	Conditions      []Condition `json:"conditions" doc:"What needs attention at the node, and in the cluster as the node sees it."`
	ParentAddresses []string    `json:"parent_addresses,omitempty" doc:"The addresses that the node was given with --parent."`
}

// SiteSurvival says whether a cluster keeps a quorum if all nodes with the same --site are lost.
type SiteSurvival struct {
	Survives      bool     `json:"survives" doc:"True if the healthy voters outside each site are a quorum."`
	CriticalSites []string `json:"critical_sites" doc:"The sites whose loss is known to stop the cluster."`
	Summary       string   `json:"summary" doc:"The result, for people. Its wording may change."`
	Advice        string   `json:"advice" doc:"What to change, for people. It is empty if survives is true."`
}

// StateUsage describes the size of the state.
type StateUsage struct {
	MaxBytes              int64       `json:"max_bytes" doc:"The most memory that the policies and all their records may take."`
	UsedBytes             int64       `json:"used_bytes" doc:"The estimated memory that they take."`
	PolicyGuaranteedBytes int64       `json:"policy_guaranteed_bytes" doc:"What each policy may take, whatever the other policies have."`
	LargestUsers          []StateUser `json:"largest_users" doc:"The three largest policies and the three largest callers, largest first."`

	PaidReserveBytes   int64 `json:"paid_reserve_bytes" doc:"The size of the reserve for plans and payments."`
	PaidUsedBytes      int64 `json:"paid_used_bytes" doc:"How much of that reserve is used."`
	ClusterMemoryBytes int64 `json:"cluster_memory_bytes" doc:"The memory that each of several nodes needs for the present state."`
}

// A StateUser is a policy or a caller that has records in the state.
type StateUser struct {
	Kind      string `json:"kind" enum:"policy,caller" doc:"Whether the user is a policy or a caller."`
	Name      string `json:"name" doc:"The name of the policy or the caller."`
	UsedBytes int64  `json:"used_bytes" doc:"The estimated memory of its records."`
	RoomBytes int64  `json:"room_bytes" doc:"How much more a policy may take for new keys, or a caller for its most frequent records."`
}

// StateUsageOf converts s, and returns nil if s is nil.
func StateUsageOf(s *tkcoordv1.StateUsage) *StateUsage {
	if s == nil {
		return nil
	}
	out := &StateUsage{
		MaxBytes: s.MaxBytes, UsedBytes: s.UsedBytes, PolicyGuaranteedBytes: s.PolicyGuaranteedBytes, LargestUsers: []StateUser{},
		PaidReserveBytes: s.PaidReserveBytes, PaidUsedBytes: s.PaidUsedBytes, ClusterMemoryBytes: s.ClusterMemoryBytes,
	}
	for _, u := range s.LargestUsers {
		out.LargestUsers = append(out.LargestUsers, StateUser{u.Kind, u.Name, u.UsedBytes, u.RoomBytes})
	}
	return out
}

// A Leader identifies the leader of a cluster.
type Leader struct {
	NodeID  string `json:"node_id" doc:"The name of the node."`
	Address string `json:"address" doc:"The node's gRPC address."`
	Term    uint64 `json:"term" doc:"The Raft term in which the node leads."`
}

// A Condition is one reason why a node or its cluster needs attention.
type Condition struct {
	Cause   string `json:"cause" example:"no-leader" doc:"The kind of condition, for programs."`
	NodeID  string `json:"node_id" doc:"The node that the condition is about. Empty if it is about the cluster."`
	Summary string `json:"summary" doc:"What is wrong, for people. Its wording may change."`
	Advice  string `json:"advice" doc:"What to do, for people. It may be empty."`
	Warning bool   `json:"warning" doc:"True if the condition does not affect the service, or is expected to end by itself."`
}

// A Member is one node of the cluster.
type Member struct {
	NodeID       string `json:"node_id" doc:"The name of the node."`
	ServerID     string `json:"server_id" doc:"The Raft server ID. A node that loses its disk gets a new one."`
	Site         string `json:"site" doc:"The label of the node's location. It may be empty."`
	Role         string `json:"role" enum:"leader,voter,non-voter,replaced" doc:"It is replaced if the node runs under a new server ID."`
	RaftAddress  string `json:"raft_address" doc:"The address at which the node serves Raft."`
	GRPCAddress  string `json:"grpc_address" doc:"The address at which the node serves gRPC."`
	HTTPAddress  string `json:"http_address" doc:"The address at which the node serves metrics and health checks."`
	Version      string `json:"version" doc:"The version of the node's program."`
	LogVersion   uint32 `json:"log_version" doc:"The newest log format that the node can read."`
	Gossip       string `json:"gossip" enum:"alive,suspect,dead,left,unknown" doc:"The node's state in gossip."`
	Healthy      bool   `json:"healthy" doc:"True if the node is reachable and up to date."`
	SlowDisk     bool   `json:"slow_disk" doc:"True if the node's writes to its log stay slow."`
	NeverVotes   bool   `json:"never_votes" doc:"True if the node is known to have been started with --non-voter."`
	Lag          *int64 `json:"lag,omitempty" doc:"By how many log entries the node is behind the leader. Absent if unknown."`
	WallOffsetMs int64  `json:"wall_offset_ms" doc:"The node's wall clock minus the cluster clock."`
}

// These are the values of Member.Role.
const (
	RoleLeader   = "leader"
	RoleVoter    = "voter"
	RoleNonVoter = "non-voter"
	// RoleReplaced is the role of a Raft server whose node lost its disk and has rejoined as a new server.
	RoleReplaced = "replaced"
)

// An Alarm is a condition that needs an operator's attention.
type Alarm struct {
	Kind       string `json:"kind" doc:"The kind of alarm, such as digest or clock."`
	NodeID     string `json:"node_id" doc:"The node that the alarm is about."`
	Detail     string `json:"detail" doc:"What has happened, for people."`
	RaisedAtMs int64  `json:"raised_at_ms" doc:"When the alarm was raised."`
}

// StatusOf converts s, which must not be nil.
func StatusOf(s *tkcoordv1.StatusResponse) Status {
	out := Status{
		Cluster: s.Cluster, ClusterID: s.ClusterId, Generation: s.Generation, ClusterVersion: s.ClusterVersion, Stale: s.Stale,
		NodeStatus: NodeStatusOf(s), Edges: s.Edges, Budgets: s.Budgets, Members: MembersOf(s.Members), Alarms: []Alarm{},
		HeldPolicies: s.HeldPolicies, Holds: RecoveryHoldsOf(s.Holds), State: StateUsageOf(s.State),
	}
	if s.Leader != nil && s.Leader.NodeId == s.NodeId {
		out.MedianLagMs = new(s.MedianLagMs)
	}
	if x := s.SiteSurvival; x != nil {
		out.SiteSurvival = &SiteSurvival{x.Survives, append([]string{}, x.CriticalSites...), x.Summary, x.Advice}
	}
	for _, a := range s.Alarms {
		out.Alarms = append(out.Alarms, Alarm{Kind: a.Kind, NodeID: a.NodeId, Detail: a.Detail, RaisedAtMs: a.RaisedAtMs})
	}
	return out
}

// NodeStatusOf converts the part of s that describes the responding node itself. s must not be nil.
func NodeStatusOf(s *tkcoordv1.StatusResponse) NodeStatus {
	return NodeStatus{
		NodeID: s.NodeId, Site: s.Site, Version: s.Version, Leader: OptionalLeader(s.Leader), Term: s.Term, RaftState: s.RaftState,
		LastIndex: s.LastIndex, LastTerm: s.LastTerm, CommitIndex: s.CommitIndex, AppliedIndex: s.AppliedIndex,
		ClockMs: s.ClockMs, WallMs: s.WallMs, PolicyVersion: s.PolicyVersion, Elections: s.Elections, MemoryBytes: s.MemoryBytes,
		Ready: s.Ready, Deciding: s.Deciding, Conditions: ConditionsOf(s.Conditions), ParentAddresses: s.ParentAddresses,
	}
}

// ConditionsOf converts conditions. The result is never nil.
func ConditionsOf(conditions []*tkcoordv1.Condition) []Condition {
	all := make([]Condition, len(conditions))
	for i, c := range conditions {
		all[i] = Condition{Cause: c.Cause, NodeID: c.NodeId, Summary: c.Summary, Advice: c.Advice, Warning: c.Warning}
	}
	return all
}

// OptionalLeader converts l, and returns nil if l is nil.
func OptionalLeader(l *tkcoordv1.Leader) *Leader {
	if l == nil {
		return nil
	}
	return &Leader{NodeID: l.NodeId, Address: l.Address, Term: l.Term}
}

// MembersOf converts members. The result is never nil.
func MembersOf(members []*tkcoordv1.Member) []Member {
	all := make([]Member, len(members))
	for i, m := range members {
		all[i] = Member{
			NodeID: m.NodeId, ServerID: m.ServerId, Site: m.Site, Role: RoleOf(m), RaftAddress: m.RaftAddress, GRPCAddress: m.GrpcAddress,
			HTTPAddress: m.HttpAddress, Version: m.Version, LogVersion: m.LogVersion, Gossip: m.Gossip, Healthy: m.Healthy,
			SlowDisk: m.SlowDisk, WallOffsetMs: m.WallOffsetMs, NeverVotes: m.NeverVotes,
		}
		if m.Lag >= 0 {
			all[i].Lag = new(m.Lag)
		}
	}
	return all
}

// RoleOf returns the value of Member.Role for m.
func RoleOf(m *tkcoordv1.Member) string {
	switch {
	case m.Leader:
		return RoleLeader
	case m.Replaced:
		return RoleReplaced
	case m.Voter:
		return RoleVoter
	default:
		return RoleNonVoter
	}
}
