package service

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/policy/policyproto"
	"github.com/tkcoord/tkcoord/server/catalog"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
)

// SendPolicies passes the response to Edge.Policies to send, in parts of about policyPageBytes; see edge.proto. The error is a status
// error.
func (e *Edges) SendPolicies(
	ctx context.Context, req *tkcoordv1.EdgePoliciesRequest, send func(*tkcoordv1.EdgePoliciesResponse) error,
) error {
	caller := incoming.CallerOf(ctx)
	if err := caller.CheckEdgeProcess(); err != nil { // This also applies at a lenient node.
		return rpcerr.Forbidden(err.Error())
	}
	if err := e.router.CheckServing(req.ClusterId); err != nil {
		return err
	}
	if err := cmp.Or(e.node.CheckJoined(), e.node.CheckRootPolicies()); err != nil { // The replica may still lack policies.
		return e.router.Status(fmt.Errorf("%w: %w", rpcerr.ErrNotServing, err))
	}
	// NB: Read the epoch first. If it changes meanwhile, the edge's next request gets all policies.
	epoch := e.policyEpoch(&caller)
	e.catalog.Refresh()
	snapshot := e.catalog.Current()
	part := &tkcoordv1.EdgePoliciesResponse{Epoch: epoch, Version: snapshot.Version}
	var names []string
	if slices.Equal(req.Epoch, epoch) {
		names, part.IsIncremental = e.listChangesSince(req.Version, snapshot)
		part.Version = max(part.Version, req.Version)
	}
	if !part.IsIncremental {
		for _, entry := range snapshot.All {
			names = append(names, entry.Name)
		}
	}
	size := 0
	for _, name := range names {
		if !caller.MayUse(name) {
			continue
		}
		if size >= policyPageBytes {
			if err := send(part); err != nil {
				return err
			}
			part, size = &tkcoordv1.EdgePoliciesResponse{Epoch: epoch, Version: part.Version, IsIncremental: part.IsIncremental}, 0
		}
		entry := snapshot.ByName[name]
		if entry == nil {
			part.Deleted, size = append(part.Deleted, name), size+len(name)
			continue
		}
		encoded, err := policyproto.Marshal(entry.Policy)
		if err != nil {
			return e.router.Status(err)
		}
		part.Policies = append(part.Policies, &tkcoordv1.EdgePolicy{Name: name, Policy: encoded, Inherited: entry.IsInherited})
		size += len(encoded)
	}
	return send(part)
}

// policyEpoch returns the value of EdgePoliciesResponse.epoch for a caller.
func (e *Edges) policyEpoch(caller *incoming.Caller) []byte {
	notice := e.node.Replica().Notice()
	epoch := incoming.Hash(append([]string{notice.ClusterID, fmt.Sprint(notice.Recovery.Generation)}, caller.Policies...)...)
	return epoch[:]
}

// listChangesSince returns the names of the policies that may differ between a version and the snapshot. isKnown is false if the
// replica no longer knows them.
func (e *Edges) listChangesSince(version uint64, snapshot *catalog.Snapshot) (names []string, isKnown bool) {
	if version >= snapshot.Version { // This node may be behind the one that the edge has asked before.
		return nil, true
	}
	_, names, isKnown = e.node.Replica().ChangedSince(version)
	return names, isKnown
}
