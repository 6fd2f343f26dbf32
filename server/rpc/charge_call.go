package rpc

import (
	"context"
	"crypto/rand"
	"fmt"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/wire"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/transport"
)

// This file connects the node's decide.Decider to the dispatcher. A decide.Request becomes a call
// that has a charge in the place of a protobuf request, and is encoded only if it must go to
// another node.

// A chargeRoute implements decide.Cluster and decide.Replica.
type chargeRoute struct {
	*dispatcher
	// countUndecided is called with the number of decisions in a request that the cluster could not
	// decide.
	countUndecided func(decisions int)
}

// newDecider returns a Decider whose requests take this route. recorder may be nil.
func (r *chargeRoute) newDecider(fail FailMode, recorder *Recorder) *decide.Decider {
	return decide.New(decide.Config{Catalog: r.catalog, Replica: r, Cluster: r, Recorder: recorder, FailsOpen: fail == FailOpen})
}

// Query implements decide.Replica.
func (r *chargeRoute) Query(read func(*fsm.Machine)) { r.node.Replica().Query(read) }

// Now implements decide.Replica.
func (r *chargeRoute) Now() clock.Millis { return r.node.ClusterTime() }

// KeyVersion implements decide.Replica.
func (r *chargeRoute) KeyVersion(policy, key string) uint64 {
	return r.node.Replica().KeyChanges().Version(policy, key)
}

// IsServing implements decide.Replica.
func (r *chargeRoute) IsServing() bool { return r.node.Serving() == nil }

// InRegion implements decide.Cluster.
func (r *chargeRoute) InRegion() bool { return r.inRegion() }

// Execute implements decide.Cluster.
func (r *chargeRoute) Execute(ctx context.Context, req *decide.Request) (decide.Result, error) {
	c := newChargeCall(req)
	r.markCannotWait(ctx, c)
	return c.chargeResult(r.explainUnknownPolicy(r.dispatchUntilDecided(ctx, c)))
}

// ExecuteOnce implements decide.Cluster.
func (r *chargeRoute) ExecuteOnce(ctx context.Context, items []*decide.Item) {
	calls := make([]*call, len(items))
	for i, x := range items {
		calls[i] = newChargeCall(&x.Request)
		calls[i].trace = r.traces.encodeSpan(x.Context)
		r.markCannotWait(x.Context, calls[i])
	}
	r.dispatchAllOnce(ctx, calls)
	for i, c := range calls {
		items[i].Result, items[i].Err = c.chargeResult(c.err)
	}
}

// markCannotWait sets Charge.CannotWaitForRoot for an attempt in this cluster's log.
func (r *chargeRoute) markCannotWait(ctx context.Context, c *call) {
	c.charge.CannotWaitForRoot = r.inRegion() && c.cannotWait(ctx, r.transitTime(new(r.parentState())))
}

// AwaitRecall implements decide.Cluster.
func (r *chargeRoute) AwaitRecall(ctx context.Context, req *decide.Request, waiting decide.Result) (decide.Result, error) {
	c := newChargeCall(req)
	c.setChargeResult(waiting)
	return c.chargeResult(r.awaitRecall(ctx, c))
}

// Forward implements decide.Cluster.
func (r *chargeRoute) Forward(ctx context.Context, req *decide.Request) (decide.Result, error) {
	c := newChargeCall(req)
	return c.chargeResult(r.forwardToParent(ctx, c))
}

// SettleAtParent implements decide.Cluster.
func (r *chargeRoute) SettleAtParent(ctx context.Context, req *decide.Request, id string, costs []int64) {
	if err := r.forwardToParent(ctx, newChargeCall(req).settleCall(&tkcoordv1.SettleRequest{Id: id, Costs: costs})); err != nil {
		r.log.Debug("failed to cancel a reservation at the root", "err", err)
	}
}

// ResolveReservation implements decide.Cluster.
func (r *chargeRoute) ResolveReservation(ctx context.Context, id string, confirm bool) error {
	c, err := newCall(ctx, &tkcoordv1.ResolveReservationRequest{Id: id, Confirm: confirm})
	if err != nil {
		return err
	}
	return r.dispatchUntilDecided(ctx, c)
}

// newChargeCall returns the call for r, whose method must be in chargeOperations. The call shares
// the charge with r.
func newChargeCall(r *decide.Request) *call {
	n := chargeOperations[r.Caller.Method]
	c := &call{
		operation: operations[n], number: n, charge: &r.Charge, scope: r.Caller.Scope, owner: r.Caller.Owner,
		idempotencyKey: r.Once.Key, batch: r.Once.Batch, position: r.Once.Position, maxPark: r.MaxWait,
		maySkipLog: r.MaySkipLog(), deadline: r.Deadline, waitQueue: r.WaitQueue, storesDenial: r.Once.StoresDenial,
	}
	if r.Reservation != nil {
		c.reservationOwner = []byte(r.Reservation.Owner)
	}
	return c
}

// chargeRequest is the reverse of newChargeCall, for a call that a region has forwarded.
func (c *call) chargeRequest() *decide.Request {
	r := &decide.Request{
		Charge: *c.charge, Caller: decide.Caller{Method: c.fullMethod, Scope: c.scope, Owner: c.owner}, MaxWait: c.maxPark,
		SkipsCache: !c.maySkipLog, Deadline: c.deadline, WaitQueue: c.waitQueue,
		Once: decide.Once{
			Key: c.idempotencyKey, StoresDenial: c.storesDenial,
			Batch: c.batch, Position: c.position, IsRetry: c.batch != nil && !c.maySkipLog,
		},
	}
	if r.Reservation != nil {
		r.Reservation.Owner = string(c.reservationOwner)
	}
	return r
}

// chargeResult returns the result of a charge whose dispatch has returned err.
func (c *call) chargeResult(err error) (decide.Result, error) {
	switch {
	case err != nil:
		return decide.Result{}, err
	case len(c.charged.Decisions) != len(c.charge.Parts): // A caller has made the hashes of two requests collide.
		return decide.Result{}, fsm.ErrOtherRequest
	}
	res := c.charged
	res.Index, res.Clock, res.Wait = c.index, c.clock, c.wait
	return res, nil
}

// setChargeResult is the reverse of chargeResult.
func (c *call) setChargeResult(res decide.Result) {
	c.charged, c.index, c.clock, c.wait = res, res.Index, res.Clock, res.Wait
}

// chargeCommand returns the command for one attempt at the charge of c.
func (c *call) chargeCommand() *fsm.Charge {
	if c.charge.Reservation == nil {
		return c.charge
	}
	cmd := *c.charge
	cmd.Reservation = new(*cmd.Reservation)
	cmd.Reservation.Owner = string(c.reservationOwner)
	_, _ = rand.Read(cmd.Reservation.Nonce[:]) // Read never fails.
	return &cmd
}

// decodeCharge makes req, the request of the forwarded call w, the charge of c.
func (c *call) decodeCharge(req *tkcoordv1.ChargeRequest, w *tkcoordv1.Call) error {
	charge, err := wire.ChargeFromProto(req)
	charge.NoWait = w.GetNoWait()
	charge.CannotWaitForRoot, charge.AtHome = w.GetCannotWaitForRoot(), wire.HomeViewsFromProto(w.GetAtHome())
	wire.SetLimits(charge.Parts, w.GetLimits())
	if charge.Reservation != nil {
		charge.Reservation.Tentative = w.GetTentative()
	}
	c.charge = &charge
	return err
}

// decodeChargeReply stores res, the response in another node's reply r, as the result of the charge
// of c.
func (c *call) decodeChargeReply(res *tkcoordv1.ChargeResponse, r *tkcoordv1.Reply) (err error) {
	c.charged = decide.Result{Balances: wire.BalancesFromProto(r.GetBalances())}
	c.charged.Decisions, c.charged.Reservation, err = wire.ChargeResultFromProto(c.charge, res)
	if n := len(c.charged.Balances); err == nil && n > 0 && n != len(c.charge.Parts) {
		err = fmt.Errorf("the reply has %d of %d balances", n, len(c.charge.Parts))
	}
	if err != nil {
		return fmt.Errorf("%w: %w", transport.ErrOutcomeUnknown, err)
	}
	return nil
}
