package rpc

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"google.golang.org/grpc/codes"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/access"
	"github.com/tkcoord/tkcoord/internal/wire"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/transport"
)

// changeReservationCancel is the Change.Action of Keys.CancelReservation.
const changeReservationCancel = "key reservation cancel"

// ListReservations returns a page of reservations from a scan of the leader's state.
func (k *Keys) ListReservations(ctx context.Context, req *tkcoordv1.ListReservationsRequest) (*tkcoordv1.ListReservationsResponse, error) {
	return scanKeys(ctx, k, req, tkcoordv1.KeysClient.ListReservations, func(v *fsm.View) (*tkcoordv1.ListReservationsResponse, error) {
		page, more, err := v.ListReservations(wire.ReservationQueryFromProto(req))
		return wire.ListReservationsResponse(page, more), err
	})
}

// CancelReservation settles the estimates of any caller's reservation for 0.
func (k *Keys) CancelReservation(
	ctx context.Context, req *tkcoordv1.CancelReservationRequest,
) (*tkcoordv1.CancelReservationResponse, error) {
	if id, isMixed := decide.ParseMixedID(req.Id); isMixed {
		text := fmt.Sprintf("id: the reservation has a side in each of two clusters: cancel %.64q at the root, and %.64q in the region",
			id.IDs[decide.RootSide], id.IDs[decide.RegionSide])
		return nil, wire.Error(codes.InvalidArgument, text, reason.Invalid, nil)
	}
	if _, err := cancelCommand(k.dispatcher, req); err != nil {
		return nil, publicStatus(err, k.dispatcher.log)
	}
	return changeKeys[*tkcoordv1.CancelReservationResponse](ctx, k, req)
}

// prepareCancellation checks, at the leader, that the caller of c may use the policies of all estimates of the reservation with the
// given ID, and adds those estimates to the audit note. A reservation never gains an estimate, so the check cannot become outdated.
func (d *dispatcher) prepareCancellation(c *call, id string) (err error) {
	var estimates []fsm.Estimate
	d.node.Replica().Query(func(m *fsm.Machine) { estimates, err = m.EstimatesOf(id) })
	if errors.Is(err, fsm.ErrForward) {
		return wire.WithMessage(fsm.ErrRegion, "the reservation belongs to another cluster, such as the root, so send this request there")
	}
	allowed, before := access.Identity{Policies: c.policies}, []string{"id=" + id}
	for _, x := range estimates {
		if !allowed.MayUse(x.Policy) {
			text := fmt.Sprintf("id: the reservation has an estimate under a policy that the caller may not use; it may use %v", c.policies)
			return wire.Error(codes.PermissionDenied, text, reason.Forbidden, nil)
		}
		before = append(before, fmt.Sprintf("%s estimate=%d", keyTarget(x.Policy, x.Key), x.Cost))
	}
	if c.audit != nil && len(estimates) > 0 {
		c.audit.On = wire.SanitizeNoteText(keyTarget(estimates[0].Policy, estimates[0].Key))
		c.audit.Before, c.audit.After = wire.SanitizeNoteText(strings.Join(before, ", ")), "canceled"
	}
	return err
}

func cancelCommand(_ *dispatcher, req *tkcoordv1.CancelReservationRequest) (fsm.Command, error) {
	cmd := &fsm.CancelReservation{ID: req.Id}
	return cmd, cmd.Validate()
}

func cancelResponse(
	_ *dispatcher, _ *tkcoordv1.CancelReservationRequest, a *transport.Applied,
) (*tkcoordv1.CancelReservationResponse, error) {
	return &tkcoordv1.CancelReservationResponse{Settlement: wire.SettleResponse(&a.Result)}, nil
}

func resolveCommand(_ *dispatcher, req *tkcoordv1.ResolveReservationRequest) (fsm.Command, error) {
	return &fsm.ResolveReservation{ID: req.Id, Confirm: req.Confirm}, nil
}

func resolveResponse(*dispatcher, *tkcoordv1.ResolveReservationRequest, *transport.Applied) (*tkcoordv1.ResolveReservationResponse, error) {
	return &tkcoordv1.ResolveReservationResponse{}, nil
}
