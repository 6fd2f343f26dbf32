package rpc

import (
	"context"
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/policyproto"
	"github.com/tkcoord/tkcoord/internal/wire"
	"github.com/tkcoord/tkcoord/transport"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
)

// Region serves tkcoord.v1.Region, which the regions of this cluster call on their parent.
type Region struct {
	tkcoordv1.UnimplementedRegionServer
	edges     *Edge
	fleetGate *secretGate
}

// authorize returns nil if the caller may act for the region that who names, and the request is
// addressed to this cluster.
func (r *Region) authorize(ctx context.Context, who *tkcoordv1.RegionIdentity) error {
	d := r.edges.dispatcher
	if who == nil {
		return toStatus(&fsm.FieldError{Field: "identity", Value: "none", Want: "the region that calls"}, "", d.log)
	}
	if c := CallerOf(ctx); c.Via != "" && c.Name != who.GetRegion() {
		return wire.Error(codes.PermissionDenied, fmt.Sprintf("%s may not act for region %s", c.Name, quoted(who.GetRegion())),
			reason.Forbidden, nil)
	}
	if d.inRegion() && d.parentState().Owner == "" {
		// Until this cluster has joined its own parent, the caller would mistake it for the root.
		return toStatus(fmt.Errorf("%w: it has not joined its own parent yet", errNotServing), "", d.log)
	}
	return d.checkClusterID(who.GetParentId())
}

// authorizeJoined is like authorize, but also requires that the region has joined this cluster by
// making an exchange. A region that has been removed is refused unless alsoRemoved is true.
func (r *Region) authorizeJoined(ctx context.Context, who *tkcoordv1.RegionIdentity, alsoRemoved bool) error {
	if err := r.authorize(ctx, who); err != nil {
		return err
	}
	known := false
	r.edges.dispatcher.node.Replica().Query(func(m *fsm.Machine) {
		known = slices.ContainsFunc(m.Regions(), func(x fsm.RegionState) bool {
			return x.Name == who.GetRegion() && x.ClusterID == who.GetClusterId() && x.Generation == who.GetGeneration() &&
				(alsoRemoved || !x.Removed)
		})
	})
	if !known {
		err := fmt.Errorf("%w: region %s has not joined this cluster, or was removed: see tkcoord region add",
			fsm.ErrRegion, quoted(who.GetRegion()))
		return toStatus(err, "", r.edges.log)
	}
	return nil
}

// Exchange applies a region's reports and its requests for credits and shares; see region.proto.
func (r *Region) Exchange(ctx context.Context, req *tkcoordv1.RegionExchangeRequest) (*tkcoordv1.RegionExchangeResponse, error) {
	if err := r.authorize(ctx, req.Identity); err != nil {
		return nil, err
	}
	res, err := r.edges.callLeader(ctx, req.Identity.GetParentId(), req)
	if err != nil {
		return nil, err
	}
	if at := wireLeader(r.edges.dispatcher.node).GetAddress(); at != "" {
		_ = grpc.SetHeader(ctx, metadata.Pairs(reason.LeaderHeader, at)) // The header is only a hint.
	}
	return res.(*tkcoordv1.RegionExchangeResponse), nil
}

func regionExchangeCommand(d *dispatcher, req *tkcoordv1.RegionExchangeRequest) (fsm.Command, error) {
	return wire.RegionExchangeCommand(req, d.cluster())
}

func regionExchangeResponse(
	d *dispatcher, req *tkcoordv1.RegionExchangeRequest, a *transport.Applied,
) (*tkcoordv1.RegionExchangeResponse, error) {
	d.localities.put(req.Identity.GetRegion(), req.RecentRequests)
	return wire.RegionExchangeResponse(req, wireApplied(a), d.cluster()), nil
}

// Policies returns those policies of the root cluster that the calling region may use.
func (r *Region) Policies(ctx context.Context, req *tkcoordv1.RegionPoliciesRequest) (*tkcoordv1.RegionPoliciesResponse, error) {
	// A removed region is served too, because its exchanges continue until it has returned its keys.
	if err := r.authorizeJoined(ctx, req.Identity, true); err != nil {
		return nil, err
	}
	d := r.edges.dispatcher
	d.catalog.refresh()
	current, root := d.catalog.current.Load(), d.parentState().Owner == ""
	res := &tkcoordv1.RegionPoliciesResponse{ClusterId: d.node.Replica().Notice().ClusterID, Version: current.version}
	// NB: A change of the region's access changes the version too, so the access must not be read before the catalog.
	isVisible := make(map[string]bool, len(current.all))
	d.node.Replica().Query(func(m *fsm.Machine) {
		for _, e := range current.all {
			isVisible[e.Name] = (root || e.inherited) && m.IsVisibleTo(req.Identity.GetRegion(), e.Name)
		}
	})
	for _, e := range current.all {
		if isVisible[e.Name] {
			res.Policies = append(res.Policies, policyproto.ToProto(e.Policy))
		}
	}
	res.Holds = slices.DeleteFunc(currentHolds(d.node, nil), func(h *tkcoordv1.RecoveryHold) bool { return !isVisible[h.Policy] })
	return res, nil
}

// Ping succeeds if this node serves the calling region, and names the leader.
func (r *Region) Ping(ctx context.Context, req *tkcoordv1.RegionPingRequest) (*tkcoordv1.RegionPingResponse, error) {
	if err := r.authorizeJoined(ctx, req.Identity, true); err != nil {
		return nil, err
	}
	node := r.edges.dispatcher.node
	if err := node.Serving(); err != nil {
		return nil, toStatus(fmt.Errorf("%w: %w", errNotServing, err), "", r.edges.log)
	}
	return &tkcoordv1.RegionPingResponse{LeaderAddress: wireLeader(node).GetAddress()}, nil
}

// Watch streams the same updates to a region as Edge.Watch streams to an edge.
func (r *Region) Watch(req *tkcoordv1.RegionWatchRequest, stream grpc.ServerStreamingServer[tkcoordv1.RegionWatchResponse]) error {
	if err := r.authorizeJoined(stream.Context(), req.Identity, true); err != nil {
		return err
	}
	d := r.edges.dispatcher
	mayUse := func(policy string) bool {
		e := d.catalog.find(policy)
		isInherited := e != nil && e.inherited
		isVisible := isInherited || !d.inRegion() // The local policies of a region are not visible to its own regions.
		return isVisible && d.accessOf(req.Identity.GetRegion()).Policies.Contains(policy)
	}
	return r.edges.watch(stream.Context(), fsm.RegionEdgeID(req.Identity.GetRegion()), mayUse, func(update *tkcoordv1.WatchResponse) error {
		return stream.Send(&tkcoordv1.RegionWatchResponse{Update: update})
	})
}
