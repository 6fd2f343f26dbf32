package rpc

import (
	"cmp"
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/transport"
)

// Node serves tkcoord.v1.Node, through which the nodes of a cluster talk to
// each other.
type Node struct {
	tkcoordv1.UnimplementedNodeServer
	*backend
}

// Stats returns this node's log position and wall clock, and the newest log format that it can
// read.
func (n *Node) Stats(context.Context, *tkcoordv1.StatsRequest) (*tkcoordv1.StatsResponse, error) {
	s := n.node.Status()
	return &tkcoordv1.StatsResponse{
		NodeId:       s.ID,
		ServerId:     n.node.OwnServerID(),
		Term:         s.LastTerm,
		LastIndex:    s.LastIndex,
		AppliedIndex: s.AppliedIndex,
		WallMs:       int64(s.Wall),
		ClockMs:      int64(s.Clock),
		ReferenceMs:  int64(s.Reference),
		NewestFormat: uint32(fsm.NewestFormat),
		NameConflict: s.NameConflict,
		Disk:         s.Disk.Proto(),
		DiskSpeed:    transport.SpeedProto(s.Speed),
		Stopping:     n.node.IsStopping(),
		NeverVotes:   n.node.NeverVotes(),

		RecentRequests: n.services.RecentRequests(), MissingJournalLines: n.services.MissingJournalLines(),

		FileDigests: n.services.DigestFiles(), CertificateFingerprint: n.node.TLS().Fingerprint(),
	}, nil
}

// Tick makes the leader write a log entry, for a follower that is catching up. The follower should not
// be ready before the leader decides requests, so Tick waits for the cluster clock as they do.
func (n *Node) Tick(ctx context.Context, _ *tkcoordv1.TickRequest) (*tkcoordv1.TickResponse, error) {
	n.node.AwaitLeading(ctx)
	if err := cmp.Or(ctx.Err(), n.node.AwaitClock(ctx)); err != nil {
		return nil, status.FromContextError(err).Err()
	}
	return &tkcoordv1.TickResponse{LastIndex: n.node.Tick()}, nil
}

// StateDigest returns the digest of this node's state at a log index.
func (n *Node) StateDigest(_ context.Context, req *tkcoordv1.StateDigestRequest) (*tkcoordv1.StateDigestResponse, error) {
	d, ok := n.node.Replica().DigestAt(req.Index)
	if !ok {
		return nil, status.Errorf(codes.NotFound, "no digest at index %d", req.Index)
	}
	return &tkcoordv1.StateDigestResponse{Digest: d}, nil
}

// LeaderGone reports whether this node can confirm that the given leader has exited or is silent.
func (n *Node) LeaderGone(ctx context.Context, req *tkcoordv1.LeaderGoneRequest) (*tkcoordv1.LeaderGoneResponse, error) {
	b := n.node.LeaderGone(ctx, req.ServerId, req.Term, transport.Candidate{
		ID:        req.Candidate,
		LastTerm:  req.LastTerm,
		LastIndex: req.LastIndex,
	})
	return &tkcoordv1.LeaderGoneResponse{Gone: b.Gone, CandidateGoesFirst: b.Yielded}, nil
}

// PrepareBootstrap handles the first phase of a bootstrap, in which the initiator asks this node for its
// promise to join the new cluster.
func (n *Node) PrepareBootstrap(_ context.Context, req *tkcoordv1.PrepareBootstrapRequest) (*tkcoordv1.PrepareBootstrapResponse, error) {
	p := n.node.PrepareBootstrap(transport.PrepareRequest{
		ClusterID:       req.ClusterId,
		Initiator:       req.Initiator,
		GossipAddresses: req.JoinAddresses,
		Release:         req.Release,
	})
	res := &tkcoordv1.PrepareBootstrapResponse{
		ServerId: p.ServerID, Cluster: p.Cluster, GrpcAddress: p.GRPCAddress, RaftAddress: p.RaftAddress,
		GossipAddress: p.GossipAddress, WallMs: int64(p.Wall), LogVersion: p.LogVersion, Refusal: p.Refusal, ClusterId: p.ClusterID,
		Members:   p.Members,
		HasParent: p.HasParent, MemoryBytes: p.MemoryBytes, NeverVotes: p.NeverVotes,
	}
	for _, s := range p.Visible {
		res.GossipPeers = append(res.GossipPeers, &tkcoordv1.GossipPeer{ServerId: s.ServerID, GrpcAddress: s.GRPCAddress})
	}
	return res, nil
}

// StageBootstrap stages the first log entry of a new cluster on this node.
func (n *Node) StageBootstrap(_ context.Context, req *tkcoordv1.StageBootstrapRequest) (*tkcoordv1.StageBootstrapResponse, error) {
	if err := n.node.StageBootstrap(req.Entry); err != nil {
		return nil, status.Error(codes.FailedPrecondition, err.Error())
	}
	return &tkcoordv1.StageBootstrapResponse{}, nil
}

// AwaitApplied returns once this node has applied a log entry.
func (n *Node) AwaitApplied(ctx context.Context, req *tkcoordv1.AwaitAppliedRequest) (*tkcoordv1.AwaitAppliedResponse, error) {
	if err := n.node.Replica().AwaitApplied(ctx, req.Index); err != nil {
		return nil, status.FromContextError(err).Err()
	}
	return &tkcoordv1.AwaitAppliedResponse{}, nil
}

// AppendAudit commits an audit record on behalf of another node.
func (n *Node) AppendAudit(ctx context.Context, req *tkcoordv1.AppendAuditRequest) (*tkcoordv1.AppendAuditResponse, error) {
	number, err := n.services.Auditor().CommitAsLeader(ctx, wire.NoteFromProto(req.Record))
	if err != nil {
		return nil, n.router.Status(err)
	}
	return &tkcoordv1.AppendAuditResponse{Number: number}, nil
}
