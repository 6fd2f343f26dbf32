package edge

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge/reservation"
)

// MaxReservationTTL is the largest value of ReserveOptions.TTL.
const MaxReservationTTL = time.Hour

// ReserveOptions configures a reservation. The zero value is valid.
type ReserveOptions struct {
	// TTL is how long the reservation stays open, at most MaxReservationTTL. If it is not settled by then,
	// its estimates are charged, and a late settlement corrects them only under fixed windows. 0 selects 10 minutes.
	TTL time.Duration
	// MaxWait is how long the request may wait for its turn if it does not fit, as in [Limiter.Wait]. The deadline of the
	// context bounds it too. The TTL begins at the turn. With 0, the request waits only under a leaky bucket.
	MaxWait time.Duration
	// Estimator, if it is not nil, chooses the estimate of all parts that are not final, and learns
	// from the real cost of the first of them. The cost that the caller passes is then a
	// prediction, or 0 for none, and must be the same in all those parts.
	//
	// Some real costs will exceed such an estimate, so the limit can be exceeded by the sum of
	// their excesses.
	Estimator *reservation.Estimator
}

// Validate returns an error that wraps [ErrInvalid] if TTL or MaxWait is out of range.
func (o ReserveOptions) Validate() error {
	if o.MaxWait < 0 {
		return fmt.Errorf("MaxWait: got %v, want at least 0: %w", o.MaxWait, ErrInvalid)
	}
	if o.TTL < 0 || o.TTL > MaxReservationTTL {
		return fmt.Errorf("TTL: got %v, want 0 to %v: %w", o.TTL, MaxReservationTTL, ErrInvalid)
	}
	return nil
}

// Reserve sets n units of the named key aside for a request whose real cost is known only when it has
// ended. A value below 1 counts as 1. The result is never nil. See [ReserveAll].
func (l *Limiter) Reserve(ctx context.Context, key string, n int64, o ReserveOptions) (*Reservation, error) {
	return l.WithPlan("").Reserve(ctx, key, n, o)
}

// Reserve is like [Limiter.Reserve].
func (p PlanLimiter) Reserve(ctx context.Context, key string, n int64, o ReserveOptions) (*Reservation, error) {
	return ReserveAll(ctx, o, Part{Limiter: p.limiter, Key: key, Cost: n, Plan: p.plan})
}

// Reserve is like [Limiter.Reserve]. Unlike the cost of [Meter.Check], the estimate must fit into what is left of the budget.
func (m *Meter) Reserve(ctx context.Context, key string, n int64, o ReserveOptions) (*Reservation, error) {
	return m.limiter.Reserve(ctx, key, n, o)
}

// Reserve is like [Meter.Reserve].
func (p PlanMeter) Reserve(ctx context.Context, key string, n int64, o ReserveOptions) (*Reservation, error) {
	return p.meter.limiter.WithPlan(p.plan).Reserve(ctx, key, n, o)
}

// ReserveAll sets the estimated costs of one request aside under 1 to MaxParts limiters of the same Edge,
// under all of them or none. A part that is [Part.Final] is charged at once. If no real cost exceeds its
// estimate, no limit is exceeded. An estimate must fit in full even under a policy with an overdraft. A
// part under a leaky bucket must be final. In a region, the policies must all be local or all belong to the
// root, and the error is otherwise [ErrInvalid].
//
// A part from [Semaphore.Part] takes permits. The edge renews them until the settlement, even after the reservation has
// expired. Stop the work when [Reservation.Context] is canceled. If an operator revokes the permits before they
// arrive, the request is denied with [ErrLost], even under [FailOpen].
//
// The result is never nil, and its Allowed says whether the request may proceed. Call [Reservation.Settle]
// when the request has ended. ReserveAll is safe for concurrent use.
//
// The cluster makes every reservation, which takes one round trip; an edge makes none from its leases.
// ReserveAll retries for up to Config.UnavailableAfter, and reserves once however often it retries.
// It returns the errors of [Key.Check], and [ErrExhausted] if the caller has too many open
// reservations. If the cluster may have made a reservation for a request that is not allowed, the edge undoes it
// together with its final parts, as in [Key.Check].
//
// A request that only [FailOpen] or Config.Shadow allows has no reservation. Its ID is empty, it has no
// permits, and neither its estimate nor its real cost is charged. The same holds for each part that its policy allows only because it
// is in shadow mode, although the request usually has an ID then.
func ReserveAll(ctx context.Context, o ReserveOptions, parts ...Part) (*Reservation, error) {
	r := &Reservation{estimator: o.Estimator}
	s, err := newStack(nil, parts)
	err = cmp.Or(err, o.Validate())
	if err == nil {
		err = r.chooseEstimate(s)
	}
	if err != nil {
		r.StackDecision = StackDecision{Binding: -1, Parts: make([]Decision, len(parts))}
		return r, fmt.Errorf("reserve: %w", err)
	}
	r.edge = s[0].Limiter.edge
	start, valid := r.edge.now(), s.lookUpKeys(r.edge)
	for i := range s {
		r.parts, r.Estimates = append(r.parts, s[i].Part), append(r.Estimates, s[i].Cost)
	}
	if valid {
		r.reserveAtCluster(ctx, s, o)
	}
	r.StackDecision, err = s.result()
	if r.edge.onDecision != nil {
		ev := s.event(OpReserve)
		ev.ReservationID, ev.TTL = r.ID, o.TTL
		r.edge.emit(ev, start, start)
	}
	return r, err
}

// chooseEstimate replaces the predictions in s with the estimate of r.estimator, if there is one.
func (r *Reservation) chooseEstimate(s stack) error {
	first := slices.IndexFunc(s, func(c charge) bool { return !c.Final })
	if r.estimator == nil || first < 0 {
		r.estimator = nil
		return nil
	}
	prediction := s[first].Cost
	r.estimate = r.estimator.Estimate(prediction)
	for i := range s {
		switch {
		case s[i].Final:
		case s[i].Cost != prediction:
			return fmt.Errorf("parts %d and %d have different predictions for one Estimator: %w", first, i, ErrInvalid)
		default:
			s[i].Cost = r.estimate.Cost
		}
	}
	return nil
}

// reserveAtCluster requests the reservation for s, and records each part's decision in s.
func (r *Reservation) reserveAtCluster(ctx context.Context, s stack, o ReserveOptions) {
	e, sentAt := r.edge, r.edge.now()
	req := &tkcoordv1.ChargeRequest{
		Parts: s.toProto(), WaitMs: e.defaultWaitMillis(),
		Reservation: &tkcoordv1.ReservationTerms{
			TtlMs: (o.TTL + time.Millisecond - 1).Milliseconds(), PermitTtlMs: s.permitTTL().Milliseconds(),
		},
	}
	if o.MaxWait > 0 && !e.cfg.Shadow {
		req.WaitMs = waitMillis(ctx, o.MaxWait)
		s.markWaiting()
	}
	for i := range s {
		req.Parts[i].Estimate = !s[i].Final
	}
	e.undoer.beginRequest()
	defer e.undoer.endRequest()
	res, receipt, err := e.sendWaiting(ctx, s, req, nil)
	defer s.keepOrUndoCharge(e, receipt)
	decisions := res.PartDecisions()
	if err == nil && len(decisions) != len(s) {
		err = fmt.Errorf("the node decided %d of %d parts: %w", len(decisions), len(s), ErrUnsupported)
	}
	if err == nil && res.PermitTtlMs > 0 {
		err = r.keepPermits(ctx, res, s.permitTTL(), sentAt)
	}
	if err != nil {
		for i := range s {
			s[i].fail(err)
			s[i].err = nil
		}
		// The cluster's error is about the whole request, so it is reported once.
		s[s.binding()].err = fmt.Errorf("reserve %q under policy %q: %w", abbreviate(s[0].Key), abbreviate(s[0].Limiter.policy), err)
		if id := res.GetReservationId(); id != "" && s[s.binding()].Allowed {
			// The work runs without its reservation, which nobody will settle. If this call fails, the estimates are charged.
			go func() { _, _ = e.Settle(context.WithoutCancel(ctx), id, req.FinalCosts()...) }()
		}
		return
	}
	for i := range s {
		s[i].Decision = s[i].Limiter.decodeDecision(res, i, decisions[i])
	}
	if res.ReservationId == "" {
		s.recordDecisions(sentAt, false) // The denial of an estimate says nothing about checks.
		return
	}
	r.ID, r.ExpiresAt = res.ReservationId, time.UnixMilli(res.ExpiresAtMs)
	for i := range s {
		if c := &s[i]; c.wouldDeny() {
			c.Decision = c.Limiter.recordDenial(c.Decision)
		} else {
			c.Limiter.admitted.Add(c.Cost)
		}
	}
	s.correctRemaining(sentAt)
}
