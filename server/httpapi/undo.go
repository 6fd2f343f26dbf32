package httpapi

import (
	"context"
	"net/http"
	"strings"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/server/decide"
)

// Undone is the response to an undo.
type Undone struct {
	Outcome string `json:"outcome" example:"GIVEN_BACK" doc:"GIVEN_BACK, KEPT, NOTHING_CHARGED or NOT_FOUND, also for each retry."`
}

func (s *Server) addUndoOfChecks(api *router) {
	register(api, operation{
		method: http.MethodPost, path: "/v1/check/undo", id: "undo-check", tag: "Decisions", rpc: tkcoordv1.Charges_Undo_FullMethodName,
		summary:     "Give back a check that was not served",
		description: "The body is that of the check, with its request_id. It is safe to retry.",
	}, undoCheck)
	register(api, operation{
		method: http.MethodPost, path: "/v1/checks/undo", id: "undo-batched-check", tag: "Decisions",
		rpc: tkcoordv1.Charges_Undo_FullMethodName, summary: "Give back one check of a batch",
		description: "The body is that of a retry of the check, whose batch must not be acknowledged yet. It is safe to retry.",
	}, undoBatchedCheck)
}

func undoCheck(ctx context.Context, in *request[CheckRequest]) (*response[Undone], error) {
	return undo(ctx, in.body.toIdentifiedRequest(ctx))
}

func undoBatchedCheck(ctx context.Context, in *request[ChecksRequest]) (*response[Undone], error) {
	b := &in.body
	if len(b.Checks) != 1 || len(b.Positions) > 1 {
		return nil, invalidf("checks: got %d with %d positions, but an undo names one check", len(b.Checks), len(b.Positions))
	}
	header, err := b.convertHeader()
	if err != nil {
		return nil, err
	}
	position, err := b.positionOf(0)
	if err != nil {
		return nil, err
	}
	r := b.Checks[0].toRequest(ctx, Waiting{})
	r.Once = decide.Once{Batch: header, Position: position}
	return undo(ctx, &r)
}

func undoReservation(ctx context.Context, in *request[ReserveRequest]) (*response[Undone], error) {
	r, err := in.body.toRequest(ctx)
	if err != nil {
		return nil, err
	}
	return undo(ctx, r)
}

func undo(ctx context.Context, r *decide.Request) (*response[Undone], error) {
	res, err := requestIn(ctx).Charge(ctx, tkcoordv1.Charges_Undo_FullMethodName, configIn(ctx).Backend.Undo, r)
	if err != nil {
		return nil, err
	}
	return &response[Undone]{Undone{Outcome: nameOfOutcome(res.Undone)}}, nil
}

func nameOfOutcome(outcome fsm.UndoOutcome) string {
	return strings.TrimPrefix(wire.UndoResponse(outcome).Outcome.String(), "UNDO_OUTCOME_")
}
