package rpc

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/wire"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/transport"
)

// Charges serves tkcoord.v1.Charges. Its method serve is the way to the node's decide.Decider for
// the unary calls of all clients.
type Charges struct {
	tkcoordv1.UnimplementedChargesServer
	dispatcher *dispatcher
	decider    *decide.Decider
	// authorize is Server.authorizeCharge.
	authorize func(c *Caller, method string, charge *fsm.Charge) error
	// drain is closed when the node begins to shut down.
	drain <-chan struct{}
}

// Charge decides a request; see charge.proto.
func (s *Charges) Charge(ctx context.Context, req *tkcoordv1.ChargeRequest) (*tkcoordv1.ChargeResponse, error) {
	if err := s.dispatcher.checkClusterID(req.ClusterId); err != nil {
		return nil, err
	}
	charge, err := wire.ChargeFromProto(req)
	if err != nil {
		return nil, publicStatus(err, s.dispatcher.log)
	}
	r := &decide.Request{Charge: charge, Once: decide.Once{Key: req.IdempotencyKey}}
	if !req.Strict {
		r.Credits = decide.EarnedCredits
	}
	res, err := s.serve(ctx, tkcoordv1.Charges_Charge_FullMethodName, r, selfPaced)
	if err != nil {
		return nil, err
	}
	return s.dispatcher.catalog.chargeResponse(&r.Charge, &res), nil
}

// chargeResponse returns the response for a client whose charge c has the result res.
func (c *catalog) chargeResponse(charge *fsm.Charge, res *decide.Result) *tkcoordv1.ChargeResponse {
	response := wire.ChargeResponse(charge, res.Decisions, res.Reservation)
	response.ClockMs = int64(res.Clock)
	if charge.Mode != fsm.ModeEach {
		response.Policies = wire.TraitsOfParts(charge.Parts, c.findTraits)
	}
	return response
}

// serve authorizes and decides r, which is the request of a client's call of method. It sets
// r.Caller from ctx, and takes the idempotency key from the metadata in ctx if r has none. The
// error is a status error.
func (s *Charges) serve(ctx context.Context, method string, r *decide.Request, p pacing) (decide.Result, error) {
	d, begin, caller := s.dispatcher, time.Now(), callerIn(ctx)
	err := s.authorize(caller, method, &r.Charge)
	if err == nil && r.Mode != fsm.ModeTest {
		r.Once.Key, err = idempotencyKeyOf(ctx, r.Once.Key)
	} else {
		r.Once.Key = ""
	}
	if err != nil {
		return decide.Result{}, publicStatus(err, d.log)
	}
	r.Caller = decide.Caller{Method: method, Owner: ownerIn(ctx)}
	if r.Once.Key != "" {
		r.Caller.Scope = callerScope(caller)
	}
	if r.Reservation != nil {
		r.Reservation.Owner = string(callerScope(caller))
	}
	r.SkipsCache = wantsIndex(ctx)
	if p == pacedByNode {
		d.boundDelay(ctx, r)
	}
	res, err := s.decider.Decide(ctx, r)
	switch {
	case err != nil && r.FailMode == decide.UseFailMode:
		return res, publicStatus(err, d.log)
	case err != nil:
		return res, d.callerStatus(ctx, begin, err)
	}
	sendIndexHeaders(ctx, res.Index, res.Clock)
	if p == pacedByNode {
		err = s.holdResponse(ctx, r, &res)
	}
	return res, err
}

// isChargeMethod reports whether the handler of a method authorizes its requests with
// Server.authorizeCharge.
func isChargeMethod(method string) bool { return chargeOperations[method] != 0 }

// authorizeCharge returns nil if c, whose role has been checked for a method, may make the charge
// through that method. Otherwise it is like checkPermission. c is nil for the node itself.
func (s *Server) authorizeCharge(c *Caller, method string, charge *fsm.Charge) error {
	// A lenient node has already counted the request of a caller whose role forbids the method.
	if c == nil || s.authDisabled() || !slices.Contains(permissions[method], c.Role) {
		return nil
	}
	if charge.Mode != fsm.ModeTest && !slices.Contains(clientRoles, c.Role) {
		return s.refuse(c, method, fmt.Sprintf("%s has the role %s, which may test a request but not charge it", c.Name, c.Role))
	}
	for i := range charge.Parts {
		if name := charge.Parts[i].Policy; !c.MayUse(name) {
			return s.refuse(c, method, policyDenialReason(c, name))
		}
	}
	return nil
}

// Settle ends a reservation with the real costs.
func (s *Charges) Settle(ctx context.Context, req *tkcoordv1.SettleRequest) (*tkcoordv1.SettleResponse, error) {
	if _, isMixed := decide.ParseMixedID(req.Id); !isMixed {
		if _, err := wire.SettleCommand(req); err != nil {
			return nil, publicStatus(err, s.dispatcher.log)
		}
	}
	return dispatchPublic[*tkcoordv1.SettleResponse](ctx, s.dispatcher, req)
}

func settleCommand(_ *dispatcher, req *tkcoordv1.SettleRequest) (fsm.Command, error) {
	return wire.SettleCommand(req)
}

func settleResponse(_ *dispatcher, _ *tkcoordv1.SettleRequest, a *transport.Applied) (*tkcoordv1.SettleResponse, error) {
	return wire.SettleResponse(&a.Result), nil
}
