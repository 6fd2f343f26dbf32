package rpc

import (
	"context"
	"fmt"
	"slices"

	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
	"github.com/tkcoord/tkcoord/server/route"
)

// Region serves tkcoord.v1.Region, which the regions of this cluster call on their parent.
type Region struct {
	tkcoordv1.UnimplementedRegionServer
	*backend
}

// authorize returns nil if the caller may act for the region that who names, and the request is
// addressed to this cluster.
func (r *Region) authorize(ctx context.Context, who *tkcoordv1.RegionIdentity) error {
	if who == nil {
		return rpcerr.Status(&fsm.FieldError{Field: "identity", Value: "none", Want: "the region that calls"}, "", r.log)
	}
	if c := incoming.CallerOf(ctx); c.Via != "" && c.Name != who.GetRegion() {
		return rpcerr.Forbidden(fmt.Sprintf("%s may not act for region %s", c.Name, wire.Quote(who.GetRegion())))
	}
	if r.router.AwaitsJoining() {
		// Until this cluster has joined its own parent, the caller would mistake it for the root.
		return rpcerr.Status(fmt.Errorf("%w: it has not joined its own parent yet", rpcerr.ErrNotServing), "", r.log)
	}
	return r.router.CheckClusterID(who.GetParentId())
}

// authorizeJoined is like authorize, but also requires that the region has joined this cluster by
// making an exchange. A region that has been removed is refused unless alsoRemoved is true.
func (r *Region) authorizeJoined(ctx context.Context, who *tkcoordv1.RegionIdentity, alsoRemoved bool) error {
	if err := r.authorize(ctx, who); err != nil {
		return err
	}
	known := false
	r.node.Replica().Query(func(m *fsm.Machine) {
		known = slices.ContainsFunc(m.Regions(), func(x fsm.RegionState) bool {
			if x.Removed && !alsoRemoved {
				return false
			}
			isSameCluster := x.ClusterID == who.GetClusterId() && x.Generation == who.GetGeneration()
			return isSameCluster && x.Name == who.GetRegion()
		})
	})
	if !known {
		err := fmt.Errorf("%w: region %s has not joined this cluster, or was removed: see tkcoord region add",
			fsm.ErrRegion, wire.Quote(who.GetRegion()))
		return rpcerr.Status(err, "", r.log)
	}
	return nil
}

// Exchange applies a region's reports and its requests for credits and shares; see region.proto.
func (r *Region) Exchange(ctx context.Context, req *tkcoordv1.RegionExchangeRequest) (*tkcoordv1.RegionExchangeResponse, error) {
	if err := r.authorize(ctx, req.Identity); err != nil {
		return nil, err
	}
	res, err := r.services.Edges.ExchangeWithRegion(ctx, req)
	if err != nil {
		return nil, err
	}
	if at := route.LeaderOf(r.node).GetAddress(); at != "" {
		incoming.SetHeader(ctx, reason.LeaderHeader, at)
	}
	return res, nil
}

// Policies returns those policies of the root cluster that the calling region may use.
func (r *Region) Policies(ctx context.Context, req *tkcoordv1.RegionPoliciesRequest) (*tkcoordv1.RegionPoliciesResponse, error) {
	// A removed region is served too, because its exchanges continue until it has returned its keys.
	if err := r.authorizeJoined(ctx, req.Identity, true); err != nil {
		return nil, err
	}
	return r.services.PoliciesOfRegion(req.Identity.GetRegion()), nil
}

// Ping succeeds if this node serves the calling region, and names the leader.
func (r *Region) Ping(ctx context.Context, req *tkcoordv1.RegionPingRequest) (*tkcoordv1.RegionPingResponse, error) {
	if err := r.authorizeJoined(ctx, req.Identity, true); err != nil {
		return nil, err
	}
	node := r.node
	if err := node.Serving(); err != nil {
		return nil, rpcerr.Status(fmt.Errorf("%w: %w", rpcerr.ErrNotServing, err), "", r.log)
	}
	return &tkcoordv1.RegionPingResponse{LeaderAddress: route.LeaderOf(node).GetAddress()}, nil
}

// Watch streams the same updates to a region as Edge.Watch streams to an edge.
func (r *Region) Watch(req *tkcoordv1.RegionWatchRequest, stream grpc.ServerStreamingServer[tkcoordv1.RegionWatchResponse]) error {
	if err := r.authorizeJoined(stream.Context(), req.Identity, true); err != nil {
		return err
	}
	mayUse := func(policy string) bool {
		e := r.catalog.Lookup(policy)
		isInherited := e != nil && e.IsInherited
		isVisible := isInherited || !r.router.InRegion() // The local policies of a region are not visible to its own regions.
		return isVisible && r.guard.AccessOf(req.Identity.GetRegion()).Policies.Contains(policy)
	}
	holder := fsm.RegionEdgeID(req.Identity.GetRegion())
	return r.services.Edges.Watch(stream.Context(), holder, mayUse, func(update *tkcoordv1.WatchResponse) error {
		return stream.Send(&tkcoordv1.RegionWatchResponse{Update: update})
	})
}
