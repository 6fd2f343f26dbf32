package rpc

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/api/wire"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/strategy"
)

// A Reserve with policies of a region and of the root makes one reservation in each cluster, in the
// order of a mixed stack (see parent_stack.go): the region's log tests its own parts, the root
// reserves, and then the region reserves. If the last step is denied, the root's estimates are
// given back. The client gets a mixedID, from which any node of the region can settle both
// reservations.

// These are the indexes of the two sides of a mixed reservation.
const (
	rootSide = iota
	regionSide
)

// A mixedID names the two reservations of a mixed Reserve. A client that alters it gains nothing, because
// each cluster checks the owner and the costs of its own reservation.
type mixedID struct {
	ids [2]string // by side
	// layout has one letter for each part of the Reserve, from estimateLetters or finalLetters.
	layout string
}

// These letters, by side, describe a part in mixedID.layout. differingLetters replace
// estimateLetters for an estimate that differs from the request's first one.
const (
	estimateLetters  = "ab"
	differingLetters = "cd"
	finalLetters     = "AB"
)

// mixedIDSeparator occurs in no other ID, and needs no escaping in a URL.
const mixedIDSeparator = "."

func (id mixedID) String() string {
	return strings.Join([]string{id.ids[rootSide], id.ids[regionSide], id.layout}, mixedIDSeparator)
}

// parseMixedID is the inverse of mixedID.String. It reports false for any other text.
func parseMixedID(text string) (mixedID, bool) {
	fields := strings.SplitN(text, mixedIDSeparator, 3)
	if len(fields) != 3 || len(fields[2]) > fsm.MaxParts || strings.Trim(fields[2], estimateLetters+differingLetters+finalLetters) != "" {
		return mixedID{}, false
	}
	id := mixedID{ids: [2]string{fields[0], fields[1]}, layout: fields[2]}
	return id, id.ids != [2]string{} && len(id.partsOf(rootSide)) > 0 && len(id.partsOf(regionSide)) > 0
}

// partsOf returns the indexes of the parts of one side.
func (id mixedID) partsOf(side int) (indexes []int) {
	for i, letter := range []byte(id.layout) {
		if letter == estimateLetters[side] || letter == differingLetters[side] || letter == finalLetters[side] {
			indexes = append(indexes, i)
		}
	}
	return indexes
}

// layoutOf returns mixedID.layout for a request.
func (d *dispatcher) layoutOf(req *tkcoordv1.ReserveRequest) string {
	var layout []byte
	var firstEstimate int64
	for _, p := range req.Parts {
		side, letters := regionSide, finalLetters
		if e := d.catalog.find(p.Policy); e != nil && e.inherited {
			side = rootSide
		}
		if !p.Final {
			firstEstimate, letters = cmp.Or(firstEstimate, wire.Cost(p.Cost)), estimateLetters
			if wire.Cost(p.Cost) != firstEstimate {
				letters = differingLetters
			}
		}
		layout = append(layout, letters[side])
	}
	return string(layout)
}

// sideCall returns a call for req on behalf of the caller of c.
func (c *call) sideCall(req proto.Message) *call {
	n := operationNumbers[typeName(req)]
	return &call{
		operation: operations[n], number: n, req: req, maxPark: c.maxPark, scope: c.scope, owner: c.owner,
		reservationOwner: c.reservationOwner,
	}
}

// reserveMixed executes a mixed Reserve whose own parts have passed their test, and stores the
// response in c.
func (d *dispatcher) reserveMixed(ctx context.Context, c *call, req *tkcoordv1.ReserveRequest) error {
	id := mixedID{layout: d.layoutOf(req)}
	result := fsm.Result{Decisions: make([]strategy.Decision, len(req.Parts))}
	for i, p := range req.Parts { // These stand for the parts that are never asked.
		result.Decisions[i].Allowed = true
		if e := d.catalog.find(p.Policy); e != nil {
			result.Decisions[i].Limit, result.Decisions[i].Remaining = e.reportedLimit, e.reportedLimit
			result.Decisions[i].Unenforced = e.Shadow
		}
	}
	expiresAt := clock.MaxInstant
	for side := range id.ids {
		res, err := d.reserveSide(ctx, c, id, side, result.Decisions)
		if err == nil && res.Id == "" && res.Decision.GetAllowed() {
			continue // Only shadow mode has allowed this side, so it has nothing to settle.
		}
		// NB: A retry with the same idempotency key gets the root's reservation again. That
		// reservation must therefore stay open, unless the region has stored a denial for the
		// retry.
		isStoredDenial := err == nil && c.wait == nil
		if side == regionSide && res.GetId() == "" && id.ids[rootSide] != "" && (c.idempotencyKey == "" || isStoredDenial) {
			d.cancelRootSide(ctx, c, id)
		}
		if err != nil {
			return err
		}
		if res.Id == "" {
			id.ids = [2]string{}
			break
		}
		id.ids[side], expiresAt = res.Id, min(expiresAt, clock.Millis(res.ExpiresAtMs))
	}
	if id.ids != [2]string{} {
		result.Reservation = &fsm.Reservation{ID: id.String(), ExpiresAt: expiresAt}
	}
	var err error
	c.res, err = wire.ReservationResponse(req, &result)
	return err
}

// reserveSide reserves the parts of one side of the mixed Reserve c, and stores their decisions.
func (d *dispatcher) reserveSide(
	ctx context.Context, c *call, id mixedID, side int, decisions []strategy.Decision,
) (*tkcoordv1.ReserveResponse, error) {
	whole, indexes := c.req.(*tkcoordv1.ReserveRequest), id.partsOf(side)
	req := &tkcoordv1.ReserveRequest{TtlMs: whole.TtlMs, MaxDelayMs: whole.MaxDelayMs}
	for _, i := range indexes {
		req.Parts = append(req.Parts, whole.Parts[i])
	}
	if len(indexes) == 0 {
		return nil, fmt.Errorf("parts: a policy has just changed its owner: %w", fsm.ErrUnknownPolicy)
	}
	sub := c.sideCall(req)
	if c.idempotencyKey != "" {
		sub.idempotencyKey = fmt.Sprintf("%s\x00%d", c.idempotencyKey, side)
	}
	if err := d.dispatch(ctx, sub); err != nil {
		return nil, err
	}
	res := sub.res.(*tkcoordv1.ReserveResponse)
	v, err := wire.ReservationDecision(res, len(indexes))
	if err != nil {
		return nil, err
	}
	for n, i := range indexes {
		decisions[i] = v.Parts[n]
	}
	c.wait = sub.wait
	return res, nil
}

// cancelRootSide gives back the estimates that the mixed Reserve c has reserved at the root. If
// that fails, they are charged when they expire.
func (d *dispatcher) cancelRootSide(ctx context.Context, c *call, id mixedID) {
	req := &tkcoordv1.SettleRequest{Id: id.ids[rootSide]}
	for _, i := range id.partsOf(rootSide) {
		var cost int64
		if p := c.req.(*tkcoordv1.ReserveRequest).Parts[i]; p.Final {
			cost = wire.Cost(p.Cost)
		}
		req.Costs = append(req.Costs, cost)
	}
	if err := d.forwardToParent(context.WithoutCancel(ctx), c.sideCall(req)); err != nil {
		d.log.Debug("failed to cancel a reservation at the root", "err", err)
	}
}

// settleInRegion implements dispatchInRegion for a Settle. The ID says which cluster has the reservation.
func (d *dispatcher) settleInRegion(ctx context.Context, c *call, req *tkcoordv1.SettleRequest) error {
	if id, ok := parseMixedID(req.Id); ok {
		return d.settleMixed(ctx, c, id, req.Costs)
	}
	err := fsm.ErrForward
	if !fsm.IsForeignReservation(req.Id, d.node.Replica().Notice().ClusterID) {
		err = d.dispatchInCluster(ctx, c)
	}
	if errors.Is(err, fsm.ErrForward) {
		return d.forwardToParent(ctx, c)
	}
	return err
}

// settleMixed settles both reservations of a mixed Reserve, and stores the response in c. The region's log
// tests its side first, so that a request that either cluster refuses changes nothing. After any other
// failure, a retry completes the settlement.
func (d *dispatcher) settleMixed(ctx context.Context, c *call, id mixedID, costs []int64) error {
	if len(costs) != len(id.layout) && (len(costs) != 1 || strings.ContainsAny(id.layout, differingLetters)) {
		return &fsm.FieldError{
			Field: "costs", Value: fmt.Sprintf("%d of them", len(costs)),
			Want: fmt.Sprintf("one for each of the %d parts, or a single one if all estimates are equal", len(id.layout)),
		}
	}
	res := &tkcoordv1.SettleResponse{Repeated: true, Costs: make([]int64, len(id.layout))}
	for step, side := range [...]int{regionSide, rootSide, regionSide} {
		req, indexes := &tkcoordv1.SettleRequest{Id: id.ids[side], Costs: costs}, id.partsOf(side)
		if len(costs) > 1 {
			req.Costs = make([]int64, len(indexes))
			for n, i := range indexes {
				req.Costs[n] = costs[i]
			}
		}
		if req.Id == "" { // Only shadow mode has allowed this side.
			continue
		}
		sub := c.sideCall(req)
		sub.dryRun = step == 0
		if err := d.settleInRegion(ctx, sub, req); err != nil {
			return err
		}
		if settled := sub.res.(*tkcoordv1.SettleResponse); !sub.dryRun && len(settled.Costs) == len(indexes) {
			res.Repeated, res.Late = res.Repeated && settled.Repeated, res.Late || settled.Late
			for n, i := range indexes {
				res.Costs[i] = settled.Costs[n]
			}
		}
	}
	c.res = res
	return nil
}
