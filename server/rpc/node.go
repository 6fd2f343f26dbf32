package rpc

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"strings"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/transport"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// Node serves tkcoord.v1.Node, through which the nodes of a cluster talk to
// each other.
type Node struct {
	tkcoordv1.UnimplementedNodeServer
	node    *transport.Node
	audit   *Auditor
	decider *decide.Decider
	// digestFiles is Server.digestFiles.
	digestFiles func() map[string][]byte
}

// Stats returns this node's log position and wall clock, and the newest log format that it can
// read.
func (n *Node) Stats(_ context.Context, req *tkcoordv1.StatsRequest) (*tkcoordv1.StatsResponse, error) {
	s := n.node.Status()
	var samples *tkcoordv1.RequestSamples
	if req.GetTakeSamples() {
		samples = n.decider.TakeSamples()
	}
	return &tkcoordv1.StatsResponse{
		NodeId:       s.ID,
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

		RecentRequests: recentRequestsOf(n.decider), Samples: samples,

		FileDigests: n.digestFiles(), CertificateFingerprint: n.node.TLS().Fingerprint(),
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

func diskFromProto(d *tkcoordv1.DiskStatus) transport.DiskStatus {
	level := min(max(d.GetLevel(), 0), tkcoordv1.DiskLevel_DISK_LEVEL_FULL)
	return transport.DiskStatus{
		Level: transport.DiskLevel(level), Size: d.GetSizeBytes(), Available: d.GetAvailableBytes(), Needed: d.GetNeededBytes(),
	}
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
		HasParent: p.HasParent, MemoryBytes: p.MemoryBytes,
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

// Peers implements transport.Peers by calling the Node service of other nodes over the Forwarder's
// connections.
type Peers struct{ Forwarder *Forwarder }

// Stats implements transport.Peers.
func (p Peers) Stats(ctx context.Context, address string) (transport.PeerStats, error) {
	conn, err := p.Forwarder.ConnTo(address)
	if err != nil {
		return transport.PeerStats{}, err
	}
	s, err := tkcoordv1.NewNodeClient(conn).Stats(ctx, &tkcoordv1.StatsRequest{})
	if err != nil {
		return transport.PeerStats{}, fmt.Errorf("stats of %s: %w", address, err)
	}
	return transport.PeerStats{
		ID:           s.NodeId,
		IsStopping:   s.Stopping,
		LastTerm:     s.Term,
		LastIndex:    s.LastIndex,
		AppliedIndex: s.AppliedIndex,
		Wall:         clock.Millis(s.WallMs),
		Clock:        clock.Millis(s.ClockMs),
		Reference:    clock.Millis(s.ReferenceMs),
		Newest:       fsm.Format(min(s.NewestFormat, math.MaxUint8)),
		NameConflict: s.NameConflict,
		Disk:         diskFromProto(s.Disk),
		Speed:        transport.SpeedFromProto(s.DiskSpeed),
	}, nil
}

// Tick implements transport.Peers.
func (p Peers) Tick(ctx context.Context, address string) (uint64, error) {
	conn, err := p.Forwarder.ConnTo(address)
	if err != nil {
		return 0, err
	}
	res, err := tkcoordv1.NewNodeClient(conn).Tick(ctx, &tkcoordv1.TickRequest{})
	if status.Code(err) == codes.Unavailable {
		return 0, fmt.Errorf("%w to %s: %w", transport.ErrPeerUnreachable, address, simplifyDialError(err))
	}
	if err != nil {
		return 0, fmt.Errorf("request a tick from %s: %w", address, err)
	}
	return res.LastIndex, nil
}

// Digest implements transport.Peers. It returns "" if the peer has no digest for the index yet.
func (p Peers) Digest(ctx context.Context, address string, index uint64) (string, error) {
	conn, err := p.Forwarder.ConnTo(address)
	if err != nil {
		return "", err
	}
	d, err := tkcoordv1.NewNodeClient(conn).StateDigest(ctx, &tkcoordv1.StateDigestRequest{Index: index})
	if status.Code(err) == codes.NotFound {
		return "", nil
	}
	if err != nil {
		return "", fmt.Errorf("digest of %s: %w", address, err)
	}
	return d.Digest, nil
}

// LeaderGone implements transport.Peers.
func (p Peers) LeaderGone(ctx context.Context, address, id string, term uint64, c transport.Candidate) (transport.LeaderGoneReply, error) {
	conn, err := p.Forwarder.ConnTo(address)
	if err != nil {
		return transport.LeaderGoneReply{}, err
	}
	b, err := tkcoordv1.NewNodeClient(conn).LeaderGone(ctx, &tkcoordv1.LeaderGoneRequest{
		ServerId:  id,
		Term:      term,
		Candidate: c.ID,
		LastTerm:  c.LastTerm,
		LastIndex: c.LastIndex,
	})
	if err != nil {
		return transport.LeaderGoneReply{}, fmt.Errorf("ask %s whether the leader is gone: %w", address, err)
	}
	return transport.LeaderGoneReply{Gone: b.Gone, Yielded: b.CandidateGoesFirst}, nil
}

// Disconnect implements transport.Peers.
func (p Peers) Disconnect(address string) { p.Forwarder.disconnect(address) }

// simplifyDialError reduces the error of an unreachable node to its cause, such as "connection
// refused", without gRPC's prefixes.
func simplifyDialError(err error) error {
	text := status.Convert(err).Message()
	if _, dial, failed := strings.Cut(text, "Error while dialing: "); failed {
		parts := strings.Split(strings.TrimSuffix(dial, `"`), ": ")
		return errors.New(parts[len(parts)-1])
	}
	// These messages mean that the peer speaks another protocol, or that only one side uses TLS.
	for _, sign := range []string{"ALPN", "server preface", "first record does not look like"} {
		if strings.Contains(text, sign) {
			return errors.New("what listens there is no node's --grpc, usually port 7700, or only one of both uses TLS")
		}
	}
	return errors.New(text)
}

// PrepareBootstrap implements transport.Peers.
func (p Peers) PrepareBootstrap(ctx context.Context, address string, req transport.PrepareRequest) (transport.Promise, error) {
	conn, err := p.Forwarder.ConnTo(address)
	if err != nil {
		return transport.Promise{}, err
	}
	res, err := tkcoordv1.NewNodeClient(conn).PrepareBootstrap(ctx, &tkcoordv1.PrepareBootstrapRequest{
		ClusterId:     req.ClusterID,
		Initiator:     req.Initiator,
		JoinAddresses: req.GossipAddresses,
		Release:       req.Release,
	})
	if err != nil {
		return transport.Promise{}, simplifyDialError(err)
	}
	a := transport.Promise{
		ServerID: res.ServerId, Cluster: res.Cluster, GRPCAddress: res.GrpcAddress, RaftAddress: res.RaftAddress,
		GossipAddress: res.GossipAddress, Wall: clock.Millis(res.WallMs), LogVersion: res.LogVersion, Refusal: res.Refusal,
		ClusterID: res.ClusterId, Members: res.Members,
		HasParent: res.HasParent, MemoryBytes: res.MemoryBytes,
	}
	for _, s := range res.GossipPeers {
		a.Visible = append(a.Visible, transport.VisibleNode{ServerID: s.ServerId, GRPCAddress: s.GrpcAddress})
	}
	return a, nil
}

// StageBootstrap implements transport.Peers.
func (p Peers) StageBootstrap(ctx context.Context, address string, entry []byte) error {
	conn, err := p.Forwarder.ConnTo(address)
	if err != nil {
		return err
	}
	_, err = tkcoordv1.NewNodeClient(conn).StageBootstrap(ctx, &tkcoordv1.StageBootstrapRequest{Entry: entry})
	if err != nil {
		return errors.New(status.Convert(err).Message())
	}
	return nil
}
