package edge

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
)

// Part returns the part with which [ReserveAll] takes n permits of a key together with the other parts of a request. A value below 1
// counts as 1, and the key has no effect unless the policy sets perKey. A reservation never waits for permits: if too few are free, or
// if callers of [Semaphore.Acquire] wait for them, it is denied with [ReasonLimit]. Only ReserveAll accepts the part.
func (s *Semaphore) Part(key string, n int64) Part {
	return Part{Limiter: s.edge.Limiter(s.policy), Key: key, Cost: n, Final: true, permitTTL: s.opts.TTL}
}

// permitTTL returns the shortest SemaphoreOptions.TTL of the parts, or 0 if none comes from [Semaphore.Part].
func (s stack) permitTTL() (ttl time.Duration) {
	for i := range s {
		if own := s[i].permitTTL; own != 0 {
			ttl = min(cmp.Or(ttl, own), own)
		}
	}
	return ttl
}

// Context returns a context that is canceled when the reservation's permits are lost or released, like [Permit.Context]. It is never
// canceled if the reservation has no permits.
//
// The loss of permits in shadow mode does not cancel the context. Neither does their expiry under [FailOpen].
func (r *Reservation) Context() context.Context {
	if r.work == nil {
		return context.Background()
	}
	return r.work
}

// Held reports whether the cluster is certain to count the reservation's permits now, like [Permit.Held]. It returns false if the
// reservation has no permits.
func (r *Reservation) Held() bool { return r.permit != nil && r.permit.Held() }

// keepPermits renews the permits of the reservation in res until it is settled. sent is when the request was first sent, on the
// edge's clock. After an error, the work must not begin.
func (r *Reservation) keepPermits(ctx context.Context, res *tkcoordv1.ChargeResponse, ttl time.Duration, sent clock.Nanos) error {
	e := r.edge
	t := (&Semaphore{edge: e, opts: SemaphoreOptions{TTL: cmp.Or(ttl, defaultTTL)}}).newTicket("", 0, false)
	t.reservationID = res.ReservationId
	isEnforced := !res.PermitsInShadow && !e.cfg.Shadow
	grant := &tkcoordv1.AcquireResponse{TtlMs: res.PermitTtlMs}
	if e.now()-sent > clock.Nanos(t.s.opts.TTL/2) { // Most of the permits' TTL may have passed, so renew them before the work begins.
		var renewalSent clock.Nanos
		renewed, err := retryCall(ctx, &e.cfg, e.cfg.AttemptTimeout, func(ctx context.Context) (*tkcoordv1.AcquireResponse, error) {
			renewalSent = e.now()
			return t.renewReservation(ctx)
		})
		if err == nil { // Otherwise the first grant stays valid until its deadline.
			grant, sent = renewed, renewalSent
		} else if ctx.Err() != nil {
			return ctx.Err()
		}
	}
	switch {
	case grant.Revoked && isEnforced:
		return errRevoked
	case e.now() >= t.deadline(grant, sent) && isEnforced:
		return cmp.Or(ctx.Err(), fmt.Errorf("the permits were lost before they arrived: %w", ErrUnavailable))
	case !e.tickets.add(t):
		return ErrClosed
	}
	r.work, r.stopWork = context.WithCancelCause(context.Background())
	r.permit = t.startRenewing(grant, sent)
	context.AfterFunc(t.ctx, func() {
		cause := context.Cause(t.ctx)
		mustStop := errors.Is(cause, errRevoked) || errors.Is(cause, ErrClosed) || (errors.Is(cause, ErrLost) && e.cfg.Fail != FailOpen)
		if mustStop && isEnforced {
			r.stopWork(cause)
		}
		if errors.Is(cause, ErrLost) { // Another process may have settled the reservation.
			r.permit.Release()
		}
	})
	return nil
}

// renewReservation is ticket.send for the permits of a reservation.
func (t *ticket) renewReservation(ctx context.Context) (*tkcoordv1.AcquireResponse, error) {
	res, err := callOnConn(ctx, t.s.edge.nodes, 0, func(conn *grpc.ClientConn) (*tkcoordv1.RenewPermitsResponse, error) {
		return tkcoordv1.NewChargesClient(conn).RenewPermits(ctx, &tkcoordv1.RenewPermitsRequest{Id: t.reservationID, TtlMs: t.req.TtlMs})
	})
	if err != nil {
		return nil, err
	}
	return &tkcoordv1.AcquireResponse{TtlMs: res.TtlMs, Revoked: res.Revoked}, nil
}
