package route

import (
	"context"
	"errors"
	"fmt"
	"math"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport"
)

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
		ServerID:     s.ServerId,
		IsStopping:   s.Stopping,
		NeverVotes:   s.NeverVotes,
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
		HasParent: res.HasParent, MemoryBytes: res.MemoryBytes, NeverVotes: res.NeverVotes,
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

func diskFromProto(d *tkcoordv1.DiskStatus) transport.DiskStatus {
	level := min(max(d.GetLevel(), 0), tkcoordv1.DiskLevel_DISK_LEVEL_FULL)
	return transport.DiskStatus{
		Level: transport.DiskLevel(level), Size: d.GetSizeBytes(), Available: d.GetAvailableBytes(), Needed: d.GetNeededBytes(),
	}
}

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
