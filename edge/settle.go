package edge

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge/reservation"
	"github.com/tkcoord/tkcoord/escrow"
)

// A Reservation is the result of [ReserveAll] or [Limiter.Reserve]. Its methods are safe for concurrent
// use, also if the request was denied. Its fields must not be modified.
type Reservation struct {
	StackDecision
	// ID names the reservation in [Edge.Settle]. It is empty unless the cluster has allowed the request.
	ID string
	// ExpiresAt is when the estimates are charged unless the reservation has been settled, on the cluster
	// clock. It is zero if ID is empty.
	ExpiresAt time.Time
	// Estimates has the cost that was requested for each part.
	Estimates []int64

	edge  *Edge
	parts []Part
	// estimator is nil unless it has chosen estimate.
	estimator *reservation.Estimator
	estimate  reservation.Estimate
	// permit stands for the reservation's permits, work is the result of Context, and stopWork cancels it. All three are nil if the
	// reservation has no permits.
	permit   *Permit
	work     context.Context
	stopWork context.CancelCauseFunc

	// mu guards the remaining fields. It is not held during calls to the cluster.
	mu sync.Mutex
	// reported has the latest real costs that the caller has named and the cluster has not refused,
	// or is nil.
	reported []int64
	// ended is true if the reservation is known to be settled, canceled or forgotten.
	ended bool
	// settlement is the cluster's latest response to a Settle.
	settlement Settlement
}

// A Settlement says how a reservation has ended.
type Settlement struct {
	// Costs has what each part was charged in the end. That is the real cost, except that it is the estimate if that could not be
	// corrected, 0 for a part in shadow mode that did not fit, and less than the real cost if the strategy has capped the debt.
	Costs []int64
	// Repeated is true if an earlier call or attempt had already settled or canceled the reservation.
	Repeated bool
	// Late is true if the reservation had expired. Only its estimates under fixed windows were corrected then.
	Late bool
	// Canceled is true if [Keys.CancelReservation] has ended the reservation.
	Canceled bool
	// CorrectedPeriodEnd is the [PreviousPeriod.End] of the ended period in which an estimate was corrected, or zero.
	CorrectedPeriodEnd time.Time
}

func settlementFromProto(res *tkcoordv1.SettleResponse) Settlement {
	return Settlement{
		Costs: res.GetCosts(), Repeated: res.GetRepeated(), Late: res.GetLate(), Canceled: res.GetCanceled(),
		CorrectedPeriodEnd: timeOfMillis(res.GetCorrectedPeriodEndMs()),
	}
}

// Settlement returns the cluster's response to [Reservation.Settle], whose Costs must not be modified. It is zero until there is one.
func (r *Reservation) Settlement() Settlement {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.settlement
}

// Report records the real costs for a later call of [Reservation.Settle] without arguments. It replaces the
// costs of earlier calls, so a stream can report its running total. It does not contact the cluster.
func (r *Reservation) Report(costs ...int64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.reported = slices.Clone(costs)
}

// Settle ends the reservation with the real costs of its request, like [Edge.Settle], and returns the same
// errors. It works even if ctx has ended. If ID is empty, it counts nothing, and returns [ErrNotCounted]
// once if the fail policy has admitted a request with a real cost.
//
// Without costs, Settle is meant to be deferred. It does nothing if the reservation has been settled.
// Otherwise it uses the costs of the latest Report, or of a Settle that got no response. If there are none,
// or if they are invalid, it charges the estimates, because the request may have used them.
func (r *Reservation) Settle(ctx context.Context, costs ...int64) error {
	if len(costs) > 0 {
		return r.settle(ctx, costs, true)
	}
	r.mu.Lock()
	reported, ended := r.reported, r.ended
	r.mu.Unlock()
	if ended {
		return nil
	}
	if len(reported) == 0 {
		return r.settle(ctx, r.Estimates, false)
	}
	err := r.settle(ctx, reported, true)
	if errors.Is(err, ErrInvalid) {
		return errors.Join(err, r.settle(ctx, r.Estimates, false))
	}
	return err
}

// settle sends costs to the cluster. isReal is false if they are only the estimates.
func (r *Reservation) settle(ctx context.Context, costs []int64, isReal bool) (err error) {
	if !r.Allowed {
		return nil
	}
	if r.permit != nil {
		// Stop renewing first, or a concurrent renewal would report ErrLost. The ticket stays open until the settlement has
		// been sent, so that Close waits for it.
		r.permit.ticket.cancel(ErrReleased)
		r.stopWork(ErrReleased)
		defer r.permit.Release()
	}
	var s Settlement
	if r.ID != "" {
		s, err = r.edge.Settle(ctx, r.ID, costs...)
	}
	if s.Late { // The edge may have cached a denial since the expiry.
		for _, p := range r.parts {
			r.edge.Keys().noteChange(p.Limiter.policy, escrow.StoredKey(sentKey(p.Key)))
		}
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	switch {
	case errors.Is(err, ErrInvalid):
		if slices.Equal(r.reported, costs) {
			r.reported = nil
		}
	case errors.Is(err, ErrSettled), errors.Is(err, ErrUnknownReservation):
		r.ended = true
	case err == nil:
		if !r.ended && isReal {
			r.observe(costs)
			err = r.checkCounted(costs)
		}
		r.ended, r.settlement = true, s
	case isReal:
		r.reported = slices.Clone(costs)
	}
	return err
}

// checkCounted returns an error if the real costs are lost, because the fail policy has admitted the request without a reservation.
func (r *Reservation) checkCounted(costs []int64) error {
	if r.Source != FromFail || r.Shadow || slices.Max(costs) <= 0 {
		return nil
	}
	return fmt.Errorf("settle a request that the fail policy has admitted: %w", ErrNotCounted)
}

// observe passes the real cost of the first part that is not final to the estimator, if there is one.
func (r *Reservation) observe(costs []int64) {
	if r.estimator != nil {
		first := slices.IndexFunc(r.parts, func(p Part) bool { return !p.Final })
		r.estimator.Observe(r.estimate, costs[min(first, len(costs)-1)])
	}
}

// Settle ends the reservation with the given ID, which another process with the same credentials
// may have made. costs has the real cost of each part, which may be 0; that of a final part must be
// its original cost. A single cost stands for all parts that are not final, if it is 0 or their
// estimates are equal. A cost below its estimate gives the difference back. A cost above it is
// charged in full, even beyond the limit. For up to 10 minutes after the expiry, both still apply
// under fixed windows.
// The reservation's permits are released, and the costs of their parts are ignored.
//
// Settle uses only the values of ctx, so it works after a client has disconnected. It retries for
// up to Config.UnavailableAfter, and may be repeated with the same costs. After [ErrUnavailable] or
// [ErrClosed] the reservation may or may not be settled. After [ErrInvalid],
// [ErrUnknownReservation], [ErrSettled] or [ErrNotCounted], no count has changed. Neither Config.Fail
// nor Config.Shadow applies.
func (e *Edge) Settle(ctx context.Context, id string, costs ...int64) (Settlement, error) {
	if !printable(id) {
		return Settlement{}, fmt.Errorf("settle %q: %w", abbreviate(id), ErrUnknownReservation)
	}
	start := e.now()
	settle := func(ctx context.Context, charges tkcoordv1.ChargesClient) (*tkcoordv1.SettleResponse, error) {
		return charges.Settle(ctx, &tkcoordv1.SettleRequest{Id: id, Costs: costs})
	}
	res, err := callCharges(context.WithoutCancel(ctx), e, settle)
	if err != nil {
		return Settlement{}, fmt.Errorf("settle %q: %w", abbreviate(id), err)
	}
	if e.onDecision != nil {
		e.emitSettle(start, id, costs)
	}
	return settlementFromProto(res), nil
}

// callCharges calls send for one node, and retries it at other nodes. It fails with ErrClosed once the edge has closed its connections.
func callCharges[R any](ctx context.Context, e *Edge, send func(context.Context, tkcoordv1.ChargesClient) (R, error)) (none R, _ error) {
	if e.nodes == nil {
		return none, fmt.Errorf("an edge without connections can neither reserve nor wait: %w", ErrRefused)
	}
	return retryCall(ctx, &e.cfg, e.cfg.AttemptTimeout, func(ctx context.Context) (R, error) {
		return callOnConn(ctx, e.nodes, 0, func(conn *grpc.ClientConn) (R, error) { return send(ctx, tkcoordv1.NewChargesClient(conn)) })
	})
}

// reservationKey is the context key of a *Reservation.
type reservationKey struct{}

// WithReservation returns a context that carries r for [ReportCost]. It is also canceled when [Reservation.Context] is, with the
// same cause. The middleware calls WithReservation.
func WithReservation(ctx context.Context, r *Reservation) context.Context {
	if r.work != nil {
		var cancel context.CancelCauseFunc
		ctx, cancel = context.WithCancelCause(ctx)
		context.AfterFunc(r.work, func() { cancel(context.Cause(r.work)) })
	}
	return context.WithValue(ctx, reservationKey{}, r)
}

// ReportCost calls [Reservation.Report] on the innermost reservation in ctx. It returns false if
// there is none, or if that reservation has been settled, so that the costs have no effect. A handler
// behind edgehttp.Reserve or edgegrpc.Reserve calls it with the request's total cost so far, before
// the handler returns.
func ReportCost(ctx context.Context, costs ...int64) bool {
	r, ok := ctx.Value(reservationKey{}).(*Reservation)
	if !ok {
		return false
	}
	r.Report(costs...)
	r.mu.Lock()
	defer r.mu.Unlock()
	return !r.ended
}
