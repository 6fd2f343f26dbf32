package httpapi

import (
	"context"
	"net/http"
	"net/url"
	"strings"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
	"github.com/tkcoord/tkcoord/server/service"
)

// A ReservedPart is the estimated cost of a request under one policy.
type ReservedPart struct {
	Part
	Final bool `json:"final,omitempty" doc:"True if cost is the real cost, such as 1 under a limit on requests. It is charged at once."`
}

// A ReserveRequest is the body of a check, with the fields that only a reservation has.
type ReserveRequest struct {
	ReservedPart
	Also  []ReservedPart `json:"also,omitempty" maxItems:"63" doc:"Further limits on the same request. All parts are reserved, or none."`
	TTLMs int64          `json:"ttl_ms,omitempty" minimum:"1" maximum:"3600000" default:"600000" doc:"When the estimates are charged."`
	AnyOf bool           `json:"any_of,omitempty" doc:"It must be false, because a reservation needs all of its parts."`
	Waiting
	RequestIdentity

	PermitTTLMs int64 `json:"permit_ttl_ms,omitempty" minimum:"1000" maximum:"30000" default:"10000" doc:"How long its permits last."`
}

// A SettleRequest has the real costs of a reservation, in exactly one of its fields.
type SettleRequest struct {
	Cost  *int64  `json:"cost,omitempty" minimum:"0" maximum:"9007199254740991" doc:"The real cost of all parts that are not final."`
	Costs []int64 `json:"costs,omitempty" maxItems:"64" doc:"Instead of cost, the real cost of each part, final or not."`
}

type settleInput struct {
	ID string `path:"id" minLength:"1" doc:"The id from the response that made the reservation."`
	request[SettleRequest]
}

// A RenewPermitsRequest extends the permits of a reservation.
type RenewPermitsRequest struct {
	TTLMs int64 `json:"ttl_ms,omitempty" minimum:"1000" maximum:"30000" default:"10000" doc:"How long the permits last from now."`
}

type renewPermitsInput struct {
	ID string `path:"id" minLength:"1" doc:"The id from the response that made the reservation."`
	request[RenewPermitsRequest]
}

type listReservationsInput struct {
	Policy    string `query:"policy" required:"true" minLength:"1" example:"api" doc:"The name of the policy."`
	Key       string `query:"key" doc:"List only the estimates of this key."`
	Shortened bool   `query:"shortened" doc:"True if key is the shortened form of a long key, as lists show it."`
	PageSize  int32  `query:"page_size" minimum:"1" maximum:"10000" default:"1000" doc:"The most reservations to return."`
	PageToken string `query:"page_token" doc:"The next_page_token of the previous page."`

	hasKey bool
}

// checkQuery tells the empty key from an absent one.
func (in *listReservationsInput) checkQuery(query url.Values) *Violation {
	in.hasKey = query.Has("key")
	return nil
}

// A CancelRequest names the reservation to cancel.
type CancelRequest struct {
	ID string `json:"id" minLength:"1" doc:"The id from the list of reservations."`
}

func (s *Server) addReservations(api *router) {
	const tag = "Reservations"
	register(api, operation{
		method: http.MethodPost, path: "/v1/reservations", id: "reserve", tag: tag, rpc: tkcoordv1.Charges_Charge_FullMethodName,
		summary: "Set the estimated cost of a request aside",
		description: "A request that is denied or still queued reserves nothing, and has the status 429. An unsettled reservation is " +
			"charged when it expires. A part under a concurrency limit takes as many permits as its cost says, and never waits for them.",
		mayDeny: true,
	}, s.reserve)
	register(api, operation{
		method: http.MethodPost, path: "/v1/reservations/undo", id: "undo-reservation", tag: tag,
		rpc: tkcoordv1.Charges_Undo_FullMethodName, summary: "Give back a reservation whose work has not begun",
		description: "The body is that of the reservation, with its request_id. Its final parts are given back too, and its permits " +
			"are released. It is safe to retry.",
	}, undoReservation)
	register(api, operation{
		method: http.MethodPost, path: "/v1/reservations/{id}/renew", id: "renew-reservation-permits", tag: tag,
		rpc: tkcoordv1.Charges_RenewPermits_FullMethodName, summary: "Extend the permits of a reservation",
		description: "It does not extend the reservation itself, and never restores permits that have expired. It is safe to retry.",
	}, renewReservationPermits)
	register(api, operation{
		method: http.MethodPost, path: "/v1/reservations/{id}/settle", id: "settle", tag: tag,
		rpc: tkcoordv1.Charges_Settle_FullMethodName, summary: "End a reservation with the real cost",
		description: "A smaller cost gives the difference back, and a larger one is charged in full. The permits are released. " +
			"It is safe to retry.",
	}, settle)
	register(api, operation{
		method: http.MethodGet, path: "/v1/reservations", id: "list-reservations", tag: tag,
		rpc: tkcoordv1.Keys_ListReservations_FullMethodName, summary: "List the reservations under a policy, in pages",
		description: "The list has the open reservations, and the expired ones that a settlement can still correct.",
	}, listReservations)
	register(api, operation{
		method: http.MethodPost, path: "/v1/reservations/cancel", id: "cancel-reservation", tag: tag,
		rpc: tkcoordv1.Keys_CancelReservation_FullMethodName, summary: "Give back the estimates of any caller's reservation",
		description: "Final parts stay charged, permits can no longer be renewed, and a later settlement changes no count. " +
			"It is safe to retry.",
	}, cancelReservation)
}

// listParts returns all parts of the reservation.
func (b *ReserveRequest) listParts() []ReservedPart {
	return append([]ReservedPart{b.ReservedPart}, b.Also...)
}

// toRequest returns the request for the reservation, with its ID.
func (b *ReserveRequest) toRequest(ctx context.Context) (*decide.Request, error) {
	if b.AnyOf {
		return nil, invalidf("any_of: got true, but a reservation needs all of its parts")
	}
	r := &decide.Request{Waiting: b.toOptions(), Charge: fsm.Charge{
		Reservation: &fsm.ReservationTerms{TTL: clock.Millis(b.TTLMs), PermitTTL: clock.Millis(b.PermitTTLMs)},
		Parts: convertAll(b.listParts(), func(p ReservedPart) fsm.Part {
			part := p.toPart(p.Cost)
			part.Estimate = !p.Final
			return part
		}),
	}}
	sharePlan(ctx, r.Parts)
	if b.RequestID != "" {
		r.SetRequestID(b.RequestID, false)
	}
	return r, nil
}

func (s *Server) reserve(ctx context.Context, in *change[ReserveRequest]) (*admissionResponse[jsonv1.ReserveResponse], error) {
	r, err := in.body.toRequest(ctx)
	if err != nil {
		return nil, err
	}
	res, err := requestIn(ctx).Charge(ctx, tkcoordv1.Charges_Charge_FullMethodName, s.cfg.Backend.Decide, r)
	if err != nil {
		return nil, err
	}
	parts, v := in.body.listParts(), r.Join(res.Decisions)
	s.setLimitHeaders(ctx, parts[v.Binding].Policy, v.Decision())
	subjects := convertAll(parts, func(p ReservedPart) jsonv1.Subject { return p.toSubject() })
	out := jsonv1.ReserveResponse{CheckResponse: jsonv1.CheckResponseOf(v, subjects, int64(s.cfg.Clock()))}
	if made := res.Reservation; made != nil {
		out.ID, out.ExpiresAtMs = made.ID, int64(made.ExpiresAt)
		out.PermitTTLMs, out.PermitsInShadow = int64(made.PermitTTL), made.PermitsInShadow
	}
	out.Wait = jsonv1.WaitStatusOf(res.WaitStatus)
	return &admissionResponse[jsonv1.ReserveResponse]{Body: out, isAdmitted: out.Allowed}, nil
}

func settle(ctx context.Context, in *settleInput) (*response[jsonv1.Settlement], error) {
	req := &tkcoordv1.SettleRequest{Id: strings.ToValidUTF8(in.ID, "?"), Costs: in.body.Costs}
	if (in.body.Cost == nil) == (len(in.body.Costs) == 0) {
		return nil, invalidf("the body must have either cost, or costs with one element for each part")
	}
	if in.body.Cost != nil {
		req.Costs = []int64{*in.body.Cost}
	}
	res, err := call(ctx, chargesOf, (*service.Services).Settle, req)
	if err != nil {
		return nil, err
	}
	return &response[jsonv1.Settlement]{jsonv1.SettlementOf(res)}, nil
}

func renewReservationPermits(ctx context.Context, in *renewPermitsInput) (*response[Permit], error) {
	req := &tkcoordv1.RenewPermitsRequest{Id: strings.ToValidUTF8(in.ID, "?"), TtlMs: in.body.TTLMs}
	res, err := call(ctx, chargesOf, (*service.Services).RenewPermits, req)
	switch {
	case err != nil:
		return nil, err
	case res.Revoked:
		return &response[Permit]{Permit{Reason: "REVOKED"}}, nil
	case res.TtlMs == 0:
		return &response[Permit]{Permit{Reason: "EXPIRED"}}, nil
	}
	return &response[Permit]{Permit{Acquired: true, Reason: "NONE", TTLMs: res.TtlMs}}, nil
}

func listReservations(ctx context.Context, in *listReservationsInput) (*response[jsonv1.ReservationPage], error) {
	req := &tkcoordv1.ListReservationsRequest{Policy: in.Policy, Shortened: in.Shortened, PageSize: in.PageSize, PageToken: in.PageToken}
	if in.hasKey {
		req.Key = &in.Key
	}
	res, err := call(ctx, keysOf, (*service.Keys).ListReservations, req)
	if err != nil {
		return nil, err
	}
	return &response[jsonv1.ReservationPage]{jsonv1.ReservationPageOf(res)}, nil
}

func cancelReservation(ctx context.Context, in *request[CancelRequest]) (*response[jsonv1.Settlement], error) {
	req := &tkcoordv1.CancelReservationRequest{Id: in.body.ID}
	res, err := call(ctx, keysOf, (*service.Keys).CancelReservation, req)
	if err != nil {
		return nil, err
	}
	return &response[jsonv1.Settlement]{jsonv1.SettlementOf(res.Settlement)}, nil
}
