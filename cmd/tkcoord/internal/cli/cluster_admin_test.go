package cli

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/health"
	"github.com/tkcoord/tkcoord/internal/placement"
	"github.com/tkcoord/tkcoord/internal/testing/fakecluster"
	"github.com/tkcoord/tkcoord/transport"
)

func (n *testNode) Status(context.Context, *tkcoordv1.StatusRequest) (*tkcoordv1.StatusResponse, error) {
	c := n.cluster
	c.mu.Lock()
	defer c.mu.Unlock()
	state := c.fake.Machine()
	budgets, edges := state.Sizes()
	res := &tkcoordv1.StatusResponse{
		NodeId: n.id, Cluster: "demo", ClusterId: state.ClusterID(), Site: "eu-1", Version: "v0.1.0", Term: 3, RaftState: "Follower",
		LastIndex: state.Index(), CommitIndex: state.Index(), AppliedIndex: state.Index(),
		ClockMs: int64(state.Now()), WallMs: int64(c.now) + 12,
		PolicyVersion: state.PolicyVersion(), Elections: 1, Edges: int64(edges), Budgets: int64(budgets),
		ClusterVersion: uint32(state.ClusterVersion()), State: wire.StateUsageToProto(state.StateUsage()), MemoryBytes: 32 << 30,
	}
	res.Generation, res.Stale = state.Generation(), c.leader < 0
	if c.leader >= 0 {
		res.Leader = &tkcoordv1.Leader{NodeId: c.nodes[c.leader].id, Address: c.nodes[c.leader].addr, Term: 3}
	}
	if c.leader == n.at {
		res.RaftState, res.MedianLagMs = "Leader", 7
	}
	for _, a := range state.Alarms() {
		res.Alarms = append(res.Alarms, wire.AlarmToProto(a))
	}
	facts := health.Facts{Node: n.id, Alarms: res.Alarms, IsBlank: state.ClusterID() == "", HasSlowDisk: n.hasSlowDisk}
	if c.leader < 0 {
		facts.Unavailable, facts.LeaderlessFor = errors.New("no leader is known"), time.Minute
	}
	report := health.Derive(&facts)
	res.Ready, res.Deciding, res.Conditions = report.IsReady(), report.IsDeciding(), report
	for i, m := range c.nodes {
		lag := int64(-1)
		if c.leader == n.at {
			lag = int64(i)
		}
		res.Members = append(res.Members, &tkcoordv1.Member{
			NodeId: m.id, Site: "eu-1", RaftAddress: "10.0.0.1:7701", GrpcAddress: m.addr, HttpAddress: "10.0.0.1:7703",
			Version: "v0.1.0",
			Voter:   i < 3, Leader: i == c.leader, Gossip: "alive", Lag: lag, WallOffsetMs: 12, Healthy: true,
			LogVersion: uint32(fsm.NewestFormat),
			ServerId:   fmt.Sprintf("%s/%d", m.id, i+1),
		})
	}
	if c.twice != "" { // its disk was replaced, and the new server does not vote yet
		res.Members = append(res.Members, &tkcoordv1.Member{
			NodeId: c.twice, ServerId: c.twice + "/0", Site: "eu-1", Voter: true, Replaced: true, Gossip: "left", Lag: -1,
		})
	}
	var placed []placement.Node
	for _, m := range res.Members {
		placed = append(placed, placement.Node{Name: m.NodeId, Site: m.Site, IsVoter: m.Voter, IsDown: !m.Healthy, IsReplaced: m.Replaced})
	}
	s := placement.Assess(placed, 5)
	res.SiteSurvival = &tkcoordv1.SiteSurvival{Survives: s.Survives, CriticalSites: s.CriticalSites, Summary: s.Summary, Advice: s.Advice}
	return res, nil
}

func (n *testNode) CheckSafeToStop(_ context.Context, req *tkcoordv1.CheckSafeToStopRequest) (*tkcoordv1.CheckSafeToStopResponse, error) {
	c := n.cluster
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.twice != "" {
		return &tkcoordv1.CheckSafeToStopResponse{Reason: "not now: " + c.twice + " does not vote yet"}, nil
	}
	return &tkcoordv1.CheckSafeToStopResponse{Safe: true}, nil
}

func (n *testNode) GetPolicies(_ context.Context, req *tkcoordv1.GetPoliciesRequest) (*tkcoordv1.GetPoliciesResponse, error) {
	if err := n.acceptCall("GetPolicies"); err != nil && !req.Stale {
		return nil, err
	}
	n.cluster.mu.Lock()
	defer n.cluster.mu.Unlock()
	version, all := n.cluster.fake.Machine().Policies()
	res, err := wire.GetPoliciesResponse(req, version, all)
	if err != nil {
		return nil, fakecluster.Status(err)
	}
	return res, nil
}

func (n *testNode) ApplyPolicies(_ context.Context, req *tkcoordv1.ApplyPoliciesRequest) (*tkcoordv1.ApplyPoliciesResponse, error) {
	if err := n.acceptCall("ApplyPolicies"); err != nil {
		return nil, err
	}
	put, err := wire.PoliciesFromProto("put", req.Put)
	if err != nil {
		return nil, fakecluster.Status(err)
	}
	res, err := n.cluster.apply(fsm.Policies{Put: put, Delete: req.Delete, ExpectVersion: req.ExpectVersion})
	if err != nil {
		return nil, fakecluster.Status(err)
	}
	return &tkcoordv1.ApplyPoliciesResponse{Version: res.Version}, nil
}

func (n *testNode) PreviewPolicies(_ context.Context, req *tkcoordv1.PreviewPoliciesRequest) (*tkcoordv1.PreviewPoliciesResponse, error) {
	put, err := wire.PoliciesFromProto("put", req.Put)
	if err != nil {
		return nil, fakecluster.Status(err)
	}
	n.cluster.mu.Lock()
	defer n.cluster.mu.Unlock()
	view := n.cluster.fake.Machine().Freeze()
	defer view.Release()
	return wire.PreviewPoliciesResponse(view.PreviewPolicies(fsm.Policies{Put: put, Delete: req.Delete})), nil
}

func (n *testNode) TransferLeadership(
	ctx context.Context, req *tkcoordv1.TransferLeadershipRequest,
) (*tkcoordv1.TransferLeadershipResponse, error) {
	if err := n.acceptCall("TransferLeadership"); err != nil {
		return nil, err
	}
	c := n.cluster
	c.mu.Lock()
	defer c.mu.Unlock()
	to := (c.leader + 1) % len(c.nodes)
	if req.NodeId != "" {
		to = slices.IndexFunc(c.nodes, func(n *testNode) bool { return n.id == req.NodeId })
	}
	if to < 0 {
		return nil, status.Errorf(codes.NotFound, "node %q: no such member", req.NodeId)
	}
	c.leader = to
	if deadline, _ := ctx.Deadline(); n.afterTransfer != nil {
		n.afterTransfer(time.Until(deadline))
	}
	if n.omitsNewLeader {
		return &tkcoordv1.TransferLeadershipResponse{}, nil
	}
	return &tkcoordv1.TransferLeadershipResponse{Leader: &tkcoordv1.Leader{NodeId: c.nodes[to].id, Address: c.nodes[to].addr, Term: 4}}, nil
}

func (n *testNode) RemoveMember(_ context.Context, req *tkcoordv1.RemoveMemberRequest) (*tkcoordv1.RemoveMemberResponse, error) {
	if err := n.acceptCall("RemoveMember"); err != nil {
		return nil, err
	}
	c := n.cluster
	c.mu.Lock()
	defer c.mu.Unlock()
	at := slices.IndexFunc(c.nodes, func(n *testNode) bool { return n.id == req.NodeId })
	if at < 0 {
		return nil, status.Errorf(codes.NotFound, "node %q: no such member", req.NodeId)
	}
	c.nodes = slices.Delete(slices.Clone(c.nodes), at, at+1)
	return &tkcoordv1.RemoveMemberResponse{}, nil
}

func (n *testNode) Digest(context.Context, *tkcoordv1.DigestRequest) (*tkcoordv1.DigestResponse, error) {
	if err := n.acceptCall("Digest"); err != nil {
		return nil, err
	}
	c := n.cluster
	c.mu.Lock()
	defer c.mu.Unlock()
	digest := c.fake.Machine().Freeze().Digest()
	res := &tkcoordv1.DigestResponse{Index: c.fake.Index(), Equal: c.odd < 0 && !c.hashesSlowly}
	for i, m := range c.nodes {
		d := &tkcoordv1.NodeDigest{NodeId: m.id, Digest: digest}
		switch {
		case c.hashesSlowly:
			d.Digest, d.Error = "", "no digest in time"
		case i == c.odd:
			d.Digest = "deadbeef"
		case i == 2:
			d.Digest, d.Error = "", "connection refused"
		}
		res.Nodes = append(res.Nodes, d)
	}
	return res, nil
}

func (n *testNode) GetClusterVersion(context.Context, *tkcoordv1.GetClusterVersionRequest) (*tkcoordv1.GetClusterVersionResponse, error) {
	return &tkcoordv1.GetClusterVersionResponse{
		ClusterVersion: 2, MaxClusterVersion: 3, Voters: []*tkcoordv1.VoterFormat{
			{NodeId: "n1", NewestFormat: 3}, {NodeId: "n2", NewestFormat: 3},
		},
	}, nil
}

func (n *testNode) RaiseClusterVersion(
	_ context.Context, req *tkcoordv1.RaiseClusterVersionRequest,
) (*tkcoordv1.RaiseClusterVersionResponse, error) {
	if err := n.acceptCall("RaiseClusterVersion"); err != nil {
		return nil, err
	}
	if req.To > 3 {
		err := fmt.Errorf("%w: n1 reads log formats up to 3: upgrade it", transport.ErrOldVoter)
		return nil, wire.Error(codes.FailedPrecondition, err.Error(), reason.ClusterVersion, nil)
	}
	return &tkcoordv1.RaiseClusterVersionResponse{ClusterVersion: 3}, nil
}

func (n *testNode) SaveSnapshot(*tkcoordv1.SaveSnapshotRequest, grpc.ServerStreamingServer[tkcoordv1.SaveSnapshotResponse]) error {
	if err := n.acceptCall("SaveSnapshot"); err != nil {
		return err
	}
	return status.Error(codes.Unimplemented, "a stand-in has no snapshots")
}
