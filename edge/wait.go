package edge

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/internal/nodeclient"
)

// Wait blocks until a request for n units (1 if n <= 0) of the named key is admitted, charges the
// request, and returns nil. It is meant for callers of another party's rate-limited API, and works under
// every policy that [Limiter.Check] serves.
//
// The request waits in a queue at the cluster, together with those of all other processes and APIs, and
// is charged only at its turn. Requests are served in order of arrival. Wait never spends leased credits, so
// each call takes at least one round trip. If the edge learns of a turn too late, for example after a failover,
// it gives that turn back to fixed windows and balances, and the request waits again. The other strategies keep the lost turn.
//
// Wait fails:
//
//   - with [ErrNeverAllowed] if n exceeds the key's limit or prepaid balance, or the key is blocked without an end;
//   - with [ErrDeadlineTooSoon] at once if the retry time is after the deadline of ctx, and otherwise shortly before that deadline;
//   - with the error of ctx when ctx ends, and with [ErrClosed] when the edge is closed;
//   - with [ErrExhausted] if too many requests wait at the cluster;
//   - with the errors of [Key.Check]. Wait outlasts a failover. After a longer outage it returns
//     [ErrUnavailable] whatever [Config.Fail] is, because failing open would release all callers at once.
//
// A call that fails just at its turn is undone, as in [Key.Check]. In shadow mode, Wait does not wait for the limit.
func (l *Limiter) Wait(ctx context.Context, key string, n int64) error {
	return WaitAll(ctx, Part{Limiter: l, Key: key, Cost: n})
}

// WaitAll is like [Limiter.Wait] for a request under 1 to MaxParts limiters of the same Edge. It charges all parts at the
// same instant. In a region, it fails with [ErrInvalid] if it has policies of both the region and the root.
func WaitAll(ctx context.Context, parts ...Part) error {
	s, err := newStack(nil, parts)
	if err := cmp.Or(err, ctx.Err()); err != nil {
		return err
	}
	if e := s[0].Limiter.edge; e.cfg.Shadow {
		s.decide(ctx)
	} else {
		s.waitAtCluster(ctx, e)
	}
	c := &s[s.binding()]
	switch {
	case c.Allowed:
		return nil
	case c.err != nil:
		return cmp.Or(ctx.Err(), c.err)
	case c.waitingNeverHelps():
		err = ErrNeverAllowed
	default:
		err = ErrDeadlineTooSoon
	}
	return fmt.Errorf("wait for %q under policy %q: %w: %d units are denied with the reason %v",
		abbreviate(c.Key), abbreviate(c.Limiter.policy), err, c.Cost, c.Reason)
}

// waitAtCluster is like decide for a request that waits for as long as ctx allows.
func (s stack) waitAtCluster(ctx context.Context, e *Edge) {
	start := e.now()
	s.markWaiting()
	if s.lookUpKeys(e) {
		req := &tkcoordv1.ChargeRequest{Parts: s.toProto(), WaitMs: waitMillis(ctx, maxDuration)}
		e.undoer.beginRequest()
		defer e.undoer.endRequest()
		res, receipt, err := e.sendWaiting(ctx, s, req, nil)
		s.applyResult(&tkcoordv1.BatchResult{Response: res, NoCache: true}, err, start)
		s.keepOrUndoCharge(e, receipt)
	}
	if e.onDecision != nil {
		e.emit(s.event(OpCheck), start, e.now())
	}
}

// awaitTurn takes res, the result of the strict check call. If a leaky bucket has queued the request, awaitTurn waits for its
// final result, and replaces call.receipt.
func (s stack) awaitTurn(ctx context.Context, call *item, res *tkcoordv1.BatchResult) (_ *tkcoordv1.BatchResult, err error) {
	if !res.GetResponse().GetWait().GetQueued() {
		return res, nil
	}
	e, final := s[0].Limiter.edge, &tkcoordv1.BatchResult{NoCache: true}
	e.undoer.keep(call.receipt) // The batch has stored a denial.
	s.markWaiting()
	final.Response, call.receipt, err = e.sendWaiting(ctx, s, &call.charge, res.Response)
	return final, err
}

func (s stack) markWaiting() {
	for i := range s {
		s[i].waits = true
	}
}

// defaultWaitMillis returns ChargeRequest.wait_ms for a request whose caller has not asked to wait.
func (e *Edge) defaultWaitMillis() *int64 {
	if e.cfg.Shadow {
		return new(int64)
	}
	return nil
}

// maxResponseTime bounds the part of a caller's time that is left for the response at the end of a wait.
const maxResponseTime = 100 * time.Millisecond

// waitMillis returns ChargeRequest.wait_ms for a request that may wait for the time most, within the deadline of ctx.
func waitMillis(ctx context.Context, most time.Duration) *int64 {
	if deadline, ok := ctx.Deadline(); ok {
		left := time.Until(deadline)
		most = min(most, left-min(left/8, maxResponseTime))
	}
	return new(max(1, min(most, maxDuration).Milliseconds()))
}

// sendWaiting returns the final response to req, the request for s, or fails as soon as ctx ends or the edge is closed. first is nil, or
// the response to a strict check that has queued req. The receipt may be nil, and may come together with an error.
func (e *Edge) sendWaiting(
	ctx context.Context, s stack, req *tkcoordv1.ChargeRequest, first *tkcoordv1.ChargeResponse,
) (res *tkcoordv1.ChargeResponse, _ *receipt, err error) {
	if err := cmp.Or(ctx.Err(), e.knownError()); err != nil {
		return nil, nil, err
	}
	whileOpen, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(e.undoer.closing, cancel)()
	client := e.newWaitingClient(s)
	if first == nil {
		res, err = client.Charge(whileOpen, req)
	} else {
		res, err = client.Resume(whileOpen, req, first)
	}
	if client.HasQueued {
		s.markWaiting()
	}
	if err != nil && whileOpen.Err() != nil {
		err = cmp.Or(ctx.Err(), ErrClosed)
	}
	return res, receiptOf(client.Receipt), err
}

// newWaitingClient returns the client for the request of s. It does not keep s.
func (e *Edge) newWaitingClient(s stack) *nodeclient.WaitingClient {
	parts := make([]Part, len(s))
	for i := range s {
		parts[i] = s[i].Part
	}
	return &nodeclient.WaitingClient{
		Clock: &e.nodeClock, Losses: &e.lostTurns,
		Call: func(ctx context.Context, attempt nodeclient.Attempt) (*tkcoordv1.ChargeResponse, error) {
			return callCharges(ctx, e, attempt)
		},
		Poll: func(ctx context.Context, attempt nodeclient.Attempt) (*tkcoordv1.ChargeResponse, error) {
			for _, p := range parts {
				e.addKey(p.Limiter, p.Key).contendedUntil.Store(int64(e.now()) + int64(2*tkcoordv1.MaxPoll))
			}
			ctx, cancel := attemptContext(ctx, tkcoordv1.MaxPoll+e.cfg.AttemptTimeout)
			defer cancel()
			res, err := callPolling(ctx, e.nodes, func(conn *grpc.ClientConn) (*tkcoordv1.ChargeResponse, error) {
				return attempt(ctx, tkcoordv1.NewChargesClient(conn))
			})
			if err != nil {
				return nil, newFailure(err).err
			}
			return res, nil
		},
		Undo: func(ctx context.Context, r *nodeclient.Receipt) { _, _ = e.undoer.undoNow(ctx, receiptOf(r)) }, // It logs its errors.
	}
}

// isContended reports whether a caller at this edge has recently waited for the key. The key then requests no credits, because
// the cluster grants leases regardless of its queues.
func (k *Key) isContended(now clock.Nanos) bool {
	return int64(now) < k.contendedUntil.Load() && !k.nonBlocking.Load()
}
