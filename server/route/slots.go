package route

import (
	"cmp"
	"context"
	"crypto/rand"
	"fmt"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
	"github.com/tkcoord/tkcoord/server/catalog"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
	"github.com/tkcoord/tkcoord/transport"
)

// These are the operations on the slots of a concurrency limit.
var (
	Admit = define(5, throttlekitv1.RateLimiter_Admit_FullMethodName, &Operation[*throttlekitv1.AdmitRequest, *throttlekitv1.AdmitResponse]{
		needs: new(policy.Admit), toCommand: admitCommand, toResponse: admitResponse, isUselessAfterDeadline: true,
		allowInShadow: admitInShadow, adaptFromParent: markParentSlot,
	})
	Release = define(6, throttlekitv1.RateLimiter_Release_FullMethodName,
		&Operation[*throttlekitv1.ReleaseRequest, *throttlekitv1.ReleaseResponse]{
			toCommand: releaseCommand, toResponse: releaseResponse, isConfinedByLeader: true, dispatchInRegion: releaseInRegion,
		})
	Heartbeat = define(7, throttlekitv1.RateLimiter_Heartbeat_FullMethodName,
		&Operation[*throttlekitv1.HeartbeatRequest, *throttlekitv1.HeartbeatResponse]{
			toCommand: heartbeatCommand, toResponse: heartbeatResponse, isConfinedByLeader: true, dispatchInRegion: heartbeatInRegion,
			countKeys: func(req *throttlekitv1.HeartbeatRequest) int { return len(req.LeaseIds) },
		})
)

func admitCommand(_ *Router, _ *Call, req *throttlekitv1.AdmitRequest) (fsm.Command, error) {
	cmd := wire.AdmitCommand(req)
	_, _ = rand.Read(cmd.Nonce[:]) // Read never fails.
	return cmd, nil
}

func admitResponse(_ *Router, _ *throttlekitv1.AdmitRequest, a *transport.Applied) (*throttlekitv1.AdmitResponse, error) {
	return wire.AdmitResponse(&a.Result), nil
}

func admitInShadow(_ *Router, e *catalog.Entry) *throttlekitv1.AdmitResponse {
	undecided := decide.UndecidedInShadow(e.ReportedLimit, strategy.ReasonUnavailable)
	return &throttlekitv1.AdmitResponse{Decision: wire.DecisionToProto(&undecided)}
}

// parentSlotPrefix marks the lease ID of a slot that the parent cluster granted.
const parentSlotPrefix = "up."

func markParentSlot(res *throttlekitv1.AdmitResponse, _ time.Duration) {
	if res.LeaseId != "" {
		res.LeaseId = parentSlotPrefix + res.LeaseId
	}
}

// releaseCommand refuses the release of a slot under a policy to which the call is not confined.
func releaseCommand(r *Router, c *Call, req *throttlekitv1.ReleaseRequest) (fsm.Command, error) {
	own, err := r.confineSlots(c, []string{req.LeaseId})
	switch {
	case err != nil:
		return nil, err
	case len(own) == 0:
		return nil, rpcerr.Forbidden(fmt.Sprintf("lease_id: the slot belongs to a policy that the caller may not use; it may use %v",
			c.policies))
	}
	return wire.ReleaseCommand(req), nil
}

func releaseResponse(*Router, *throttlekitv1.ReleaseRequest, *transport.Applied) (*throttlekitv1.ReleaseResponse, error) {
	return &throttlekitv1.ReleaseResponse{}, nil
}

func releaseInRegion(ctx context.Context, r *Router, c *MessageCall[*throttlekitv1.ReleaseRequest, *throttlekitv1.ReleaseResponse]) error {
	id, isOfParent := strings.CutPrefix(c.In.LeaseId, parentSlotPrefix)
	if !isOfParent {
		return c.dispatchByPolicy(ctx, r)
	}
	c.In.LeaseId = id
	return c.forwardToParent(ctx, r)
}

// heartbeatCommand leaves out the slots under policies to which the call is not confined. They are reported as reclaimed.
func heartbeatCommand(r *Router, c *Call, req *throttlekitv1.HeartbeatRequest) (fsm.Command, error) {
	cmd, err := wire.HeartbeatCommand(req)
	if err != nil {
		return nil, err
	}
	cmd.LeaseIDs, err = r.confineSlots(c, cmd.LeaseIDs)
	return cmd, err
}

func heartbeatResponse(_ *Router, req *throttlekitv1.HeartbeatRequest, a *transport.Applied) (*throttlekitv1.HeartbeatResponse, error) {
	return wire.HeartbeatResponse(req, &a.Result), nil
}

// heartbeatInRegion renews the slots of this cluster and those of its parent. If the parent does
// not respond but some local slots were renewed, the parent's slots are reported as reclaimed, so
// that the client can keep the others.
func heartbeatInRegion(
	ctx context.Context, r *Router, c *MessageCall[*throttlekitv1.HeartbeatRequest, *throttlekitv1.HeartbeatResponse],
) error {
	parentReq := &throttlekitv1.HeartbeatRequest{}
	for _, id := range c.In.LeaseIds {
		if id, ok := strings.CutPrefix(id, parentSlotPrefix); ok {
			parentReq.LeaseIds = append(parentReq.LeaseIds, id)
		}
	}
	if len(parentReq.LeaseIds) == 0 {
		return c.dispatchInCluster(ctx, r)
	}
	c.Out = &throttlekitv1.HeartbeatResponse{}
	if hasOwnSlots := len(parentReq.LeaseIds) < len(c.In.LeaseIds); hasOwnSlots {
		if err := c.dispatchInCluster(ctx, r); err != nil {
			return err
		}
	}
	res, atParent := c.Out, c.op.newCallFor(&c.Call, parentReq)
	if err := atParent.forwardToParent(ctx, r); err != nil && len(res.LiveIds) == 0 {
		return err
	}
	for _, id := range atParent.Out.GetLiveIds() { // atParent.Out is nil if the parent did not respond.
		res.LiveIds = append(res.LiveIds, parentSlotPrefix+id)
	}
	res.ReclaimedIds = wire.ReclaimedIDs(c.In.LeaseIds, res.LiveIds)
	res.NextDeadline = cmp.Or(res.NextDeadline, atParent.Out.GetNextDeadline())
	return nil
}
