package wire

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// DefaultReservationTTL is the lifetime, in ms, of a reservation whose request does not set ttl_ms.
const DefaultReservationTTL clock.Millis = 600_000

// chargeModes and chargeOperations are indexed by the values of the protobuf enums.
var (
	chargeModes = []fsm.Mode{
		tkcoordv1.ChargeMode_CHARGE_MODE_UNSPECIFIED: fsm.ModeAll,
		tkcoordv1.ChargeMode_CHARGE_MODE_EACH:        fsm.ModeEach,
		tkcoordv1.ChargeMode_CHARGE_MODE_TEST:        fsm.ModeTest,
	}
	chargeOperations = []policy.Operation{
		tkcoordv1.ChargeOperation_CHARGE_OPERATION_UNSPECIFIED: policy.Charge,
		tkcoordv1.ChargeOperation_CHARGE_OPERATION_CHECK:       policy.Check,
		tkcoordv1.ChargeOperation_CHARGE_OPERATION_DEBIT:       policy.Debit,
		tkcoordv1.ChargeOperation_CHARGE_OPERATION_PEEK:        policy.Peek,
	}
)

// ChargeFromProto converts a request of Charges.Charge, and shortens its long keys. The result
// still has to be validated. It names no limit by a number, and its reservation has neither an
// owner nor a nonce.
func ChargeFromProto(req *tkcoordv1.ChargeRequest) (fsm.Charge, error) {
	switch {
	case req.GetMode() < 0 || int(req.GetMode()) >= len(chargeModes):
		return fsm.Charge{}, &fsm.FieldError{Field: "mode", Value: req.Mode.String(), Want: "a value of ChargeMode"}
	case req.GetOperation() < 0 || int(req.GetOperation()) >= len(chargeOperations):
		return fsm.Charge{}, &fsm.FieldError{Field: "operation", Value: req.Operation.String(), Want: "a value of ChargeOperation"}
	case len(req.GetParts()) == 0:
		return fsm.Charge{}, &fsm.FieldError{Field: "parts", Value: "0 of them", Want: "at least 1"}
	}
	c := fsm.Charge{Parts: make([]fsm.Part, len(req.Parts)), Mode: chargeModes[req.Mode], Operation: chargeOperations[req.Operation]}
	c.Undoable = req.Undoable
	if req.Reservation != nil {
		c.Reservation = &fsm.ReservationTerms{
			TTL: cmp.Or(clock.Millis(req.Reservation.TtlMs), DefaultReservationTTL), PermitTTL: clock.Millis(req.Reservation.PermitTtlMs),
		}
	}
	name, plan := "", ""
	for i, p := range req.Parts {
		if !p.GetSamePolicy() {
			name, plan = p.GetPolicy(), p.GetPlan()
		}
		c.Parts[i] = fsm.Part{
			Policy: name, Key: p.GetKey(), Cost: p.GetCost(), Requested: policy.Requested{Plan: plan},
			Alternative: p.GetAlternative(), Incurred: p.GetIncurred(), Estimate: p.GetEstimate(), Crossing: p.GetCrossing(),
			Shadow: p.GetShadow(), BestEffort: p.GetBestEffort(),
		}
		if !p.GetShortened() {
			c.Parts[i].ShortenKey()
		}
		if address := p.GetAddress(); address != "" {
			if !isPrefixOf(p.GetKey(), address) {
				const want = "an IPv6 address whose prefix is the key"
				return fsm.Charge{}, &fsm.FieldError{Field: "address", Value: Quote(address), Want: want}
			}
			c.Parts[i].WholeKey = address
		}
	}
	return c, nil
}

// isPrefixOf reports whether address is an IPv6 address, and key is that address with some of its last bits set to 0. Any other
// pair would let a caller choose the pattern, and so the limit, of a key.
func isPrefixOf(key, address string) bool {
	prefix, prefixErr := netip.ParseAddr(key)
	whole, wholeErr := netip.ParseAddr(address)
	if prefixErr != nil || wholeErr != nil || !whole.Is6() || whole.Zone() != "" {
		return false
	}
	for bits := whole.BitLen(); bits > 0; bits-- {
		if netip.PrefixFrom(whole, bits).Masked().Addr() == prefix {
			return true
		}
	}
	return false
}

// ChargeToProto is the reverse of ChargeFromProto. The result lacks what a client cannot send; see
// LimitsToProto.
func ChargeToProto(c *fsm.Charge) *tkcoordv1.ChargeRequest {
	req := &tkcoordv1.ChargeRequest{
		Parts: make([]*tkcoordv1.ChargePart, len(c.Parts)), Mode: tkcoordv1.ChargeMode(slices.Index(chargeModes, c.Mode)),
		Operation: tkcoordv1.ChargeOperation(slices.Index(chargeOperations, c.Operation)), Undoable: c.Undoable,
	}
	if c.Reservation != nil {
		req.Reservation = &tkcoordv1.ReservationTerms{TtlMs: int64(c.Reservation.TTL), PermitTtlMs: int64(c.Reservation.PermitTTL)}
	}
	slab := make([]tkcoordv1.ChargePart, len(c.Parts)) // One allocation serves all messages.
	for i := range c.Parts {
		p, w := &c.Parts[i], &slab[i]
		w.Key, w.Shortened, w.Cost, w.BestEffort = p.Key, escrow.IsShortened(p.Key), p.Cost, p.BestEffort
		w.Alternative, w.Incurred, w.Estimate, w.Crossing, w.Shadow = p.Alternative, p.Incurred, p.Estimate, p.Crossing, p.Shadow
		if w.Shortened && p.WholeKey != "" {
			w.Key, w.Shortened = p.WholeKey, false
		} else {
			w.Address = p.WholeKey
		}
		w.SamePolicy = i > 0 && p.Policy == c.Parts[i-1].Policy && p.Requested.Plan == c.Parts[i-1].Requested.Plan
		if !w.SamePolicy {
			w.Policy, w.Plan = p.Policy, p.Requested.Plan
		}
		req.Parts[i] = w
	}
	return req
}

// LimitsToProto returns the value of Call.limits for the parts of a charge.
func LimitsToProto(parts []fsm.Part) []*tkcoordv1.PartLimits {
	needsLimits := func(p fsm.Part) bool {
		return p.Limit != 0 || p.Requested.Limit != 0 || p.Requested.IsMatched || p.ReservingRule != 0
	}
	if !slices.ContainsFunc(parts, needsLimits) {
		return nil
	}
	limits := make([]*tkcoordv1.PartLimits, len(parts))
	for i := range parts {
		limits[i] = &tkcoordv1.PartLimits{
			Requested: parts[i].Requested.Limit, Lowered: parts[i].Limit, ReservingRule: parts[i].ReservingRule,
		}
		if parts[i].Requested.IsMatched {
			limits[i].Pattern = new(parts[i].Requested.Pattern)
		}
	}
	return limits
}

// HomeViewsToProto returns the value of Call.at_home for Charge.AtHome.
func HomeViewsToProto(views []fsm.HomeView) (messages []*tkcoordv1.HomeView) {
	for _, v := range views {
		messages = append(messages, &tkcoordv1.HomeView{Part: uint32(v.Part), Remaining: int64(v.Remaining), ResetAtMs: int64(v.ResetAt)})
	}
	return messages
}

// HomeViewsFromProto is the reverse of HomeViewsToProto. Charge.Validate checks the ranges.
func HomeViewsFromProto(messages []*tkcoordv1.HomeView) (views []fsm.HomeView) {
	for _, v := range messages {
		views = append(views, fsm.HomeView{
			Part: int(v.GetPart()), Remaining: escrow.Credits(v.GetRemaining()), ResetAt: clock.Millis(v.GetResetAtMs()),
		})
	}
	return views
}

// SetLimits is the reverse of LimitsToProto: it stores limits, which may be empty, in parts.
func SetLimits(parts []fsm.Part, limits []*tkcoordv1.PartLimits) {
	for i := range min(len(parts), len(limits)) {
		parts[i].Requested.Limit, parts[i].Limit = limits[i].GetRequested(), limits[i].GetLowered()
		parts[i].ReservingRule = limits[i].GetReservingRule()
		parts[i].Requested.IsMatched, parts[i].Requested.Pattern = limits[i] != nil && limits[i].Pattern != nil, limits[i].GetPattern()
	}
}

// ChargeResponse converts the result of c, which has one decision for each part. reservation may be
// nil. The caller sets the fields clock_ms and policies.
func ChargeResponse(c *fsm.Charge, decisions []strategy.Decision, reservation *fsm.Reservation) *tkcoordv1.ChargeResponse {
	res := new(tkcoordv1.ChargeResponse)
	switch {
	case c.Mode == fsm.ModeEach:
		res.Parts = DecisionsToProto(decisions)
	case len(decisions) == 1:
		res.Decision = DecisionToProto(&decisions[0])
	default:
		v := c.Join(decisions)
		res.Decision, res.Parts, res.BindingPart = DecisionToProto(new(v.Decision())), DecisionsToProto(decisions), uint32(v.Binding)
	}
	if reservation != nil {
		res.ReservationId, res.ExpiresAtMs = reservation.ID, int64(reservation.ExpiresAt)
		res.PermitTtlMs, res.PermitsInShadow = int64(reservation.PermitTTL), reservation.PermitsInShadow
	}
	return res
}

// ChargeResultFromProto is the reverse of ChargeResponse. It fails unless res has a decision for
// each part of c.
func ChargeResultFromProto(c *fsm.Charge, res *tkcoordv1.ChargeResponse) ([]strategy.Decision, *fsm.Reservation, error) {
	parts := res.PartDecisions()
	if len(parts) != len(c.Parts) {
		return nil, nil, fmt.Errorf("the response has %d of %d parts", len(parts), len(c.Parts))
	}
	decisions := make([]strategy.Decision, len(parts))
	for i, d := range parts {
		decisions[i] = DecisionFromProto(d)
	}
	if res.GetReservationId() == "" {
		return decisions, nil, nil
	}
	return decisions, &fsm.Reservation{
		ID: res.ReservationId, ExpiresAt: clock.Millis(res.ExpiresAtMs),
		PermitTTL: clock.Millis(res.PermitTtlMs), PermitsInShadow: res.PermitsInShadow,
	}, nil
}

// BalancesToProto returns the value of Reply.balances.
func BalancesToProto(balances []fsm.Balance) (all []*tkcoordv1.Balance) {
	for _, b := range balances {
		all = append(all, &tkcoordv1.Balance{Net: int64(b.Net), Leased: int64(b.Leased), IsDropped: b.IsDropped})
	}
	return all
}

// BalancesFromProto is the reverse of BalancesToProto.
func BalancesFromProto(balances []*tkcoordv1.Balance) (all []fsm.Balance) {
	for _, b := range balances {
		all = append(all, fsm.Balance{Net: escrow.Credits(b.GetNet()), Leased: escrow.Credits(b.GetLeased()), IsDropped: b.GetIsDropped()})
	}
	return all
}

// SettleCommand converts a request of Charges.Settle and validates it. The caller must set the
// command's Owner.
func SettleCommand(req *tkcoordv1.SettleRequest) (*fsm.Settle, error) {
	cmd := &fsm.Settle{ID: req.Id, Costs: req.Costs}
	return cmd, cmd.Validate()
}

// SettleResponse converts the result of an [fsm.Settle].
func SettleResponse(r *fsm.Result) *tkcoordv1.SettleResponse {
	s := r.Settlement
	return &tkcoordv1.SettleResponse{
		Repeated: s.Repeated, Late: s.Late, Canceled: s.Canceled, Costs: s.Costs, CorrectedPeriodEndMs: int64(s.CorrectedPeriodEnd),
	}
}

// RenewPermitsCommand converts a request of Charges.RenewPermits and validates it. The caller must set the command's Owner.
func RenewPermitsCommand(req *tkcoordv1.RenewPermitsRequest) (*fsm.RenewPermits, error) {
	cmd := &fsm.RenewPermits{ID: req.Id, TTL: clock.Millis(req.TtlMs)}
	return cmd, cmd.Validate()
}

// RenewPermitsResponse converts the result of an [fsm.RenewPermits].
func RenewPermitsResponse(r *fsm.Result) *tkcoordv1.RenewPermitsResponse {
	return &tkcoordv1.RenewPermitsResponse{TtlMs: int64(r.PermitsRenewed.TTL), Revoked: r.PermitsRenewed.Revoked}
}

// UndoResponse returns the response to an undo. The numbers of the two types are equal. Only nodes send each other
// fsm.UndoDecidedInRegion, which is an error for a client.
func UndoResponse(outcome fsm.UndoOutcome) *tkcoordv1.UndoResponse {
	return &tkcoordv1.UndoResponse{Outcome: tkcoordv1.UndoOutcome(outcome)}
}

// UndoOutcomeOf returns the outcome in the response to an undo.
func UndoOutcomeOf(res *tkcoordv1.UndoResponse) fsm.UndoOutcome {
	return fsm.UndoOutcome(res.GetOutcome())
}
