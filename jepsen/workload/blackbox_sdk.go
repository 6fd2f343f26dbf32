package workload

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"time"

	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/jepsen/check"
	"github.com/tkcoord/tkcoord/jepsen/history"
)

// An sdkRequester makes requests through the Go SDK, with its default settings.
type sdkRequester struct {
	edge *edge.Edge
	// limiters has the limiter of each concurrency limit, by the name of its policy.
	limiters map[string]*edge.ConcurrencyLimiter
}

func (r *program) openSDKRequester(ctx context.Context) (*sdkRequester, error) {
	creds, err := r.credentials()
	if err != nil {
		return nil, err
	}
	cfg := edge.DefaultConfig()
	cfg.Addresses, cfg.EdgeID, cfg.Rates, cfg.Monotonic, cfg.Logger = r.Addresses, r.Identity, r.Rates, r.clocks.Monotonic, r.log
	cfg.DialOptions = []grpc.DialOption{grpc.WithTransportCredentials(creds)}
	e, err := edge.Open(ctx, cfg)
	if err != nil {
		return nil, err
	}
	c := &sdkRequester{edge: e, limiters: make(map[string]*edge.ConcurrencyLimiter)}
	for _, s := range r.BlackBox.Streams {
		if s.Hold == 0 || c.limiters[s.Policy] != nil {
			continue
		}
		var options edge.ConcurrencyOptions
		if s.UsesPermits {
			options.Mode = edge.Permits
		}
		c.limiters[s.Policy], err = e.ConcurrencyLimiter(s.Policy, options)
		if err != nil {
			return nil, errors.Join(err, e.Close())
		}
	}
	return c, nil
}

// close returns the credits and shares of the edge. Those that it cannot return stay counted, which does no harm.
func (c *sdkRequester) close(log *slog.Logger) {
	if err := c.edge.Close(); err != nil {
		log.Warn("the edge could not return all that it holds", "err", err)
	}
}

func (c *sdkRequester) call(ctx context.Context, s *check.Stream, r *history.Request) {
	switch {
	case s.Hold > 0:
		c.occupy(ctx, s, r)
	case s.Wait > 0 && !s.IsPaced:
		ctx, cancel := context.WithTimeout(ctx, s.Wait)
		defer cancel()
		recordResult(r, c.edge.Limiter(s.Policy).Wait(ctx, r.Key, s.Cost), edge.ErrDeadlineTooSoon)
	default:
		c.check(ctx, s, r)
	}
}

// recordResult records a call that has just returned err, which wraps denial if the limit has refused the request.
func recordResult(r *history.Request, err, denial error) {
	r.Received, r.Outcome, r.Allowed = history.Now(), history.OK, err == nil
	switch {
	case err == nil:
	case errors.Is(err, denial):
		r.Reason = edge.ReasonLimit.String()
	default:
		recordError(r, err)
	}
}

// recordError records that a request has ended without a decision.
func recordError(r *history.Request, err error) {
	rejections := []error{edge.ErrInvalid, edge.ErrUnknownPolicy, edge.ErrUnknownPlan, edge.ErrUnsupported, edge.ErrRefused}
	r.Outcome, r.Reason = history.Info, err.Error()
	r.IsRejected = slices.ContainsFunc(rejections, func(rejection error) bool { return errors.Is(err, rejection) })
}

func (c *sdkRequester) check(ctx context.Context, s *check.Stream, r *history.Request) {
	ctx, cancel := context.WithTimeout(ctx, decisionTimeout)
	defer cancel()
	decide := c.edge.Limiter(s.Policy).Check
	if s.Plan != "" {
		decide = c.edge.Limiter(s.Policy).WithPlan(s.Plan).Check
	}
	d, err := decide(ctx, r.Key, s.Cost)
	r.Received = history.Now()
	if err != nil {
		recordError(r, err)
		return
	}
	r.Outcome, r.Allowed, r.Window, r.Fallback, r.FromBalance = history.OK, d.Allowed, d.WindowName, d.Fallback, d.FromBalance
	r.ResetAt, r.ChargedAt = unixMillis(d.ResetAt), unixMillis(d.ChargedAt)
	if !d.Allowed {
		r.Reason = d.Reason.String()
	}
}

// unixMillis returns t in Unix ms, or 0 if t is zero.
func unixMillis(t time.Time) escrow.Millis {
	if t.IsZero() {
		return 0
	}
	return escrow.Millis(t.UnixMilli())
}

// occupy takes a part of a concurrency limit, and holds it for the stream's time or until it is lost.
func (c *sdkRequester) occupy(ctx context.Context, s *check.Stream, r *history.Request) {
	deciding, cancel := context.WithTimeout(ctx, decisionTimeout)
	defer cancel()
	slot, err := c.limiters[s.Policy].AcquireKey(deciding, r.Key, s.Cost)
	recordResult(r, err, edge.ErrFull)
	if err != nil {
		return
	}
	defer slot.Release(edge.OK)
	held := heldFor(ctx, s.Policy, slot.Token(), slot.Held, s.Hold)
	r.HeldFrom, r.HeldUntil = held.First, held.Last
}
