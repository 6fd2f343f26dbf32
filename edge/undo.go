package edge

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/nodeclient"
)

// A request that the cluster may have charged, but that the edge has not admitted, is undone in the background; see Charges.Undo in
// charge.proto. The packages for Python and TypeScript follow the same rules.

const (
	// shortRetention is for how long the cluster remembers a request ID. longRetention is the same for an undoable request, and for an
	// item of a batch. No undo is attempted after that time.
	shortRetention, longRetention = time.Minute, 10 * time.Minute
	// maxPendingUndos bounds the undos in the background. Further ones are logged and dropped.
	maxPendingUndos = 10_000
	// undoSlots bounds the concurrent first attempts of those undos, and separately the retries after each kind of failure.
	undoSlots = 32
	// The pause after a failed attempt is a random time below one of these bounds, unless the node asks for more; see retryDelay.
	// shortUndoPause applies after the first attempt, and while the edge closes.
	shortUndoPause, longUndoPause = 100 * time.Millisecond, 2 * time.Second
)

// errForgotten is the error of an undo that has not found its request, although the cluster may have charged it.
var errForgotten = errors.New("the cluster no longer remembers the request, or had no room to store its response")

// A receipt has what is needed to undo a request. Its owner must pass it once to undoer.keep, undoer.undoNow or undoer.undoLater.
type receipt struct {
	nodeclient.Receipt
	// batch is not nil for an item of a batch, which stays unacknowledged for as long as the receipt is in use.
	batch *itemBatch
}

// receiptOf converts r, which may be nil.
func receiptOf(r *nodeclient.Receipt) *receipt {
	if r == nil {
		return nil
	}
	return &receipt{Receipt: *r}
}

// mayBeForgotten reports whether the cluster may have charged the request although it has no decision on it now.
func (r *receipt) mayBeForgotten() bool {
	// A region may split a stack into the root's parts and its own, and remembers each group like a request ID.
	isWholeItem := r.batch != nil && len(r.Undo.Charge.Parts) == 1
	if isWholeItem || r.Undo.Charge.Undoable {
		return r.IsAdmitted || time.Since(r.SentAt) >= longRetention
	}
	return r.IsAdmitted || time.Since(r.SentAt) >= shortRetention
}

// An undoer sends the undos of an edge. It is safe for concurrent use.
type undoer struct {
	edge *Edge
	// closing ends when the edge has begun to close, and closed when the undos must give up.
	closing, closed          context.Context
	beginClosing, markClosed context.CancelFunc
	// requests counts the requests in progress that may yet need an undo, and pending counts the undos in the background.
	requests, pending atomic.Int64
	// drained has an element if one of those counts has fallen to zero since close or abandon last looked.
	drained chan struct{}
	// firstAttempts is a semaphore with undoSlots slots.
	firstAttempts chan struct{}
	// retries maps the reason of a failure to such a semaphore; see retrySlots.
	retries sync.Map
}

func newUndoer(e *Edge) *undoer {
	u := &undoer{edge: e, drained: make(chan struct{}, 1), firstAttempts: make(chan struct{}, undoSlots)}
	u.closing, u.beginClosing = context.WithCancel(context.Background())
	u.closed, u.markClosed = context.WithCancel(context.Background())
	return u
}

// beginRequest makes Edge.Close wait until endRequest is called, so that the request can start its undo first.
func (u *undoer) beginRequest() { u.requests.Add(1) }
func (u *undoer) endRequest()   { u.decrement(&u.requests) }

// decrement lowers u.requests or u.pending.
func (u *undoer) decrement(count *atomic.Int64) {
	if count.Add(-1) == 0 {
		select {
		case u.drained <- struct{}{}:
		default:
		}
	}
}

// keepOrUndo keeps the charge of a request if isServed is true, and otherwise undoes it in the background. r may be nil.
func (u *undoer) keepOrUndo(r *receipt, isServed bool) {
	if r == nil || isServed {
		u.keep(r)
	} else {
		u.undoLater(r)
	}
}

// keep gives up the possibility to undo a request. r may be nil.
func (u *undoer) keep(r *receipt) {
	if r != nil && r.batch != nil {
		u.edge.decider.release(r.batch)
	}
}

// undoNow undoes a request, and reports whether that has given anything back. If ctx ends or the cluster is unavailable, it returns
// that error, and goes on in the background. It logs all other errors.
func (u *undoer) undoNow(ctx context.Context, r *receipt) (isGivenBack bool, err error) {
	u.beginRequest()
	defer u.endRequest()
	err = u.edge.knownError()
	if err == nil {
		isGivenBack, err = retryCall(ctx, &u.edge.cfg, u.edge.cfg.AttemptTimeout, func(ctx context.Context) (bool, error) {
			return u.attempt(ctx, r)
		})
	}
	wasInterrupted := err != nil && (ctx.Err() != nil || errors.Is(err, ErrClosed))
	if wasInterrupted || isTransient(err) {
		u.undoLater(r)
	} else {
		u.finish(r, err)
	}
	return isGivenBack, err
}

// undoLater undoes a request in the background, and logs a failure.
func (u *undoer) undoLater(r *receipt) {
	if u.pending.Add(1) > maxPendingUndos {
		u.decrement(&u.pending)
		u.finish(r, fmt.Errorf("%d other undos wait for the cluster", maxPendingUndos))
		return
	}
	go func() { // The goroutine ends with u.closed, and undoer.abandon waits for it.
		defer u.decrement(&u.pending)
		u.finish(r, u.retry(r))
	}()
}

// retry attempts an undo until it has succeeded, has failed for good, or can no longer succeed.
//
// A retry keeps its slot during the pause after a failure, so the rate of attempts does not grow with the backlog. Otherwise the undos of
// timed-out checks would prolong an overload. Some undos fail for as long as a region is unreachable, and the others must not expire
// behind them. So an undo waits only for those whose last attempt has failed for the same reason, or that have had no attempt either.
func (u *undoer) retry(r *receipt) error {
	ctx, cancel := context.WithDeadline(u.closed, r.SentAt.Add(longRetention))
	defer cancel()
	if !takeSlot(ctx, u.firstAttempts) {
		if u.closed.Err() != nil {
			return ErrClosed
		}
		return errForgotten
	}
	err := u.attemptInBackground(ctx, r)
	<-u.firstAttempts
	u.pauseAfter(ctx, err, shortUndoPause)
	for isTransient(err) {
		slots := u.retrySlots(err)
		if !takeSlot(ctx, slots) {
			break
		}
		err = u.attemptInBackground(ctx, r)
		u.pauseAfter(ctx, err, longUndoPause)
		<-slots
	}
	return err
}

// retrySlots returns the semaphore of the undos whose last attempt has failed for the same reason as err.
func (u *undoer) retrySlots(err error) chan struct{} {
	slots, _ := u.retries.LoadOrStore(reason.Of(err), make(chan struct{}, undoSlots))
	return slots.(chan struct{})
}

// takeSlot waits for a slot of a semaphore. It returns false, and has taken none, if ctx has ended.
func takeSlot(ctx context.Context, semaphore chan<- struct{}) bool {
	if ctx.Err() != nil {
		return false
	}
	select {
	case semaphore <- struct{}{}:
		return true
	case <-ctx.Done():
		return false
	}
}

// pauseAfter waits for a random time below bound if err, the result of an attempt, is transient. It returns early if ctx ends, or if the
// edge begins to close.
func (u *undoer) pauseAfter(ctx context.Context, err error, bound time.Duration) {
	if !isTransient(err) {
		return
	}
	closing := u.closing.Done()
	if u.closing.Err() != nil {
		closing, bound = nil, shortUndoPause
	}
	select {
	case <-time.After(retryDelay(err, bound)):
	case <-closing:
	case <-ctx.Done():
	}
}

// isTransient reports whether an undo that has failed with err may succeed later. err may be nil.
func isTransient(err error) bool {
	return errors.Is(err, ErrUnavailable) || reason.Of(err) == reason.HomeUnreachable
}

// attemptInBackground makes one attempt within Config.AttemptTimeout, and converts its error to one of this package.
func (u *undoer) attemptInBackground(ctx context.Context, r *receipt) error {
	ctx, cancel := attemptContext(ctx, u.edge.cfg.AttemptTimeout)
	defer cancel()
	if _, err := u.attempt(ctx, r); err != nil {
		return newFailure(err).err
	}
	return nil
}

// attempt sends an undo to one node.
func (u *undoer) attempt(ctx context.Context, r *receipt) (isGivenBack bool, _ error) {
	e := u.edge
	req := &tkcoordv1.UndoRequest{Charge: r.Undo.Charge, Batch: r.Undo.Batch, Position: r.Undo.Position, ClusterId: e.clusterID()}
	res, err := e.decider.nodes.undo(ctx, req)
	switch {
	case err != nil:
		return false, err
	case res.Outcome == tkcoordv1.UndoOutcome_UNDO_OUTCOME_NOT_FOUND && r.mayBeForgotten():
		return false, errForgotten
	case res.Outcome != tkcoordv1.UndoOutcome_UNDO_OUTCOME_GIVEN_BACK:
		return false, nil
	}
	for _, p := range req.Charge.Parts {
		e.Keys().noteChange(p.Policy, escrow.StoredKey(p.Key, p.Shortened))
	}
	return true, nil
}

// finish ends an undo, which has failed unless err is nil.
func (u *undoer) finish(r *receipt, err error) {
	u.keep(r)
	if first := r.Undo.Charge.Parts[0]; err != nil {
		u.edge.log.Warn("cannot undo a request that was not served, so it may stay charged",
			"policy", first.Policy, "key", abbreviate(first.Key), "cost", first.Cost, "err", err)
	}
}

// close waits until all requests have ended and all undos are done, or until ctx ends. It then gives up the remaining undos, and
// returns an error if there are any. The requests must already be failing with ErrClosed.
func (u *undoer) close(ctx context.Context) error {
	u.beginClosing()
	for u.requests.Load()+u.pending.Load() > 0 && ctx.Err() == nil {
		select {
		case <-u.drained:
		case <-ctx.Done():
		}
	}
	left := u.pending.Load()
	u.abandon()
	if left > 0 {
		return fmt.Errorf("undo %d requests that were not served: %w", left, ctx.Err())
	}
	return nil
}

// abandon gives up all undos, and waits until they have been logged.
func (u *undoer) abandon() {
	u.beginClosing()
	u.markClosed()
	for u.pending.Load() > 0 {
		<-u.drained
	}
}

// An UndoableCheck is the result of [Limiter.CheckUndoable]. Its methods are safe for concurrent use, and only the first call of
// either has an effect.
type UndoableCheck struct {
	Decision

	undoer *undoer
	// receipt is nil if there is nothing to undo any more.
	receipt atomic.Pointer[receipt]
}

// CheckUndoable is like [Limiter.Check] for a request whose charge must be given back if its work fails. The result is never nil.
// Call [UndoableCheck.Undo] or [UndoableCheck.Keep] as soon as the outcome of the work is known, because the cluster keeps the
// decision in memory until then. Work that may take more than ten minutes needs [Limiter.Reserve] instead.
//
// The owner of the policy decides each such check, which is never paid from leased credits. It fails with [ErrRefused] if the policy
// could give nothing back: it has no fixed windows, and either is a leaky bucket or lacks applicationRefunds.
func (l *Limiter) CheckUndoable(ctx context.Context, key string, n int64) (*UndoableCheck, error) {
	return l.WithPlan("").CheckUndoable(ctx, key, n)
}

// CheckUndoable is like [Limiter.CheckUndoable].
func (p PlanLimiter) CheckUndoable(ctx context.Context, key string, n int64) (*UndoableCheck, error) {
	c := &UndoableCheck{undoer: p.limiter.edge.undoer}
	s := stack{{Part: Part{Limiter: p.limiter, Key: key, Cost: n, Plan: p.plan}, undoable: c}}
	s.decide(ctx)
	c.Decision = s[0].Decision
	return c, s[0].err
}

// Undo gives back what the check was charged, in the windows of that charge, and reports whether any limit has got units back. It
// does nothing if the check was denied, or was admitted after an error. If ctx ends or the error is [ErrUnavailable], the edge goes on
// trying in the background. It logs an undo that fails for good.
func (c *UndoableCheck) Undo(ctx context.Context) (isGivenBack bool, _ error) {
	r := c.receipt.Swap(nil)
	if r == nil {
		return false, nil
	}
	isGivenBack, err := c.undoer.undoNow(ctx, r)
	if err != nil {
		return false, fmt.Errorf("undo a check under policy %q: %w", abbreviate(r.Undo.Charge.Parts[0].Policy), err)
	}
	return isGivenBack, nil
}

// Keep lets the charge stand. It does not block, and may be deferred.
func (c *UndoableCheck) Keep() { c.undoer.keep(c.receipt.Swap(nil)) }
