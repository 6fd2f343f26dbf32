package edge

import (
	"context"
	crand "crypto/rand"
	"errors"
	"fmt"
	mathrand "math/rand/v2"
	"sync/atomic"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A Semaphore grants permits under a policy with a concurrency limit. All processes together never
// hold more permits than the limit, so with a limit of 1 it is a distributed lock. Callers in all
// processes are served in order of arrival. A Semaphore is safe for concurrent use.
//
//	s, err := e.Semaphore("deploys", edge.SemaphoreOptions{})
//	p, err := s.Acquire(ctx, "", 1)
//	defer p.Release()
//	work(p.Context(), p.Token())
type Semaphore struct {
	edge   *Edge
	policy string
	opts   SemaphoreOptions
}

// SemaphoreOptions configures how a process waits for permits and renews them. Zero fields select
// the defaults.
type SemaphoreOptions struct {
	// TTL is how long the cluster keeps permits after their last renewal, from 1 s to 30 s. The
	// default is 10 s. If the process dies, other processes wait for up to TTL. If the cluster is
	// unreachable, the permits are lost after about seven eighths of TTL, so TTL should be well
	// above the time of a leader election, which is about a second.
	TTL time.Duration
	// Waiting, if not nil, is called when Acquire has to wait, and again whenever the edge learns
	// that Queue.Ahead or Queue.Holder has changed. It must return quickly.
	Waiting func(Queue)
}

// A Queue describes the position of a caller that waits in Acquire.
type Queue struct {
	Key string
	// Ahead is the number of callers that will be served before this one.
	Ahead int64
	// Holder is the EdgeID of one process that currently holds permits, or empty if none is known.
	Holder string
}

const (
	defaultTTL     = 10 * time.Second
	minTTL, maxTTL = time.Second, 30 * time.Second
)

// Semaphore returns a semaphore for the named policy. It returns [ErrInvalid] if an argument is out
// of range. It does not contact the cluster: if the policy does not exist, Acquire returns
// [ErrUnknownPolicy].
func (e *Edge) Semaphore(policy string, o SemaphoreOptions) (*Semaphore, error) {
	if o.TTL == 0 {
		o.TTL = defaultTTL
	}
	if o.Waiting == nil {
		o.Waiting = func(Queue) {}
	}
	if err := checkPolicyName(policy); err != nil {
		return nil, err
	}
	switch {
	case o.TTL < minTTL || o.TTL > maxTTL:
		return nil, fmt.Errorf("TTL: got %v, want %v to %v: %w", o.TTL, minTTL, maxTTL, ErrInvalid)
	case e.nodes == nil:
		return nil, fmt.Errorf("policy %q: an edge without connections cannot acquire permits: %w", policy, ErrUnsupported)
	}
	return &Semaphore{edge: e, policy: policy, opts: o}, nil
}

// Acquire waits until it obtains n permits of a key, or ctx ends. The key must be empty unless the
// policy sets perKey. The caller's place in the queue is part of the replicated state, so it
// survives a leader change or a lost connection. A caller that needs many permits blocks later
// callers until it is served, and so cannot starve.
//
// Acquire returns either a permit or an error. Before it returns an error, it releases its place in
// the queue and any permits that were granted meanwhile. That takes one round trip after ctx has
// ended, and at most as long as [Permit.Release]; if no node responds in that time, the place expires
// after SemaphoreOptions.TTL.
//
// Acquire fails with [ErrUnavailable] if the cluster does not respond for Config.UnavailableAfter
// or, once the caller is in the queue, for SemaphoreOptions.TTL. It can also fail with
// context.Cause(ctx), [ErrBlocked], [ErrUnknownPolicy], [ErrUnsupported], [ErrInvalid] (for example
// if n exceeds the policy's lowest limit or the key's limit), [ErrExhausted], [ErrRefused] or
// [ErrClosed]. Config.Fail and shadow mode have no effect: only the cluster grants permits.
func (s *Semaphore) Acquire(ctx context.Context, key string, n int64) (*Permit, error) {
	return s.acquire(ctx, keyName(key), n, true)
}

// TryAcquire is like Acquire but does not wait for other holders. It fails with [ErrFull] if too
// few permits are free, or if other callers are waiting.
func (s *Semaphore) TryAcquire(ctx context.Context, key string, n int64) (*Permit, error) {
	return s.acquire(ctx, keyName(key), n, false)
}

func (s *Semaphore) acquire(ctx context.Context, key string, n int64, wait bool) (*Permit, error) {
	if n < 1 {
		return nil, fmt.Errorf("%d permits, want at least 1: %w", n, ErrInvalid)
	}
	start := s.edge.now()
	p, err := s.newTicket(key, n, wait).acquire(ctx)
	if err != nil {
		err = fmt.Errorf("acquire permits of %q: %w", abbreviate(s.policy), err)
	}
	if s.edge.onDecision != nil {
		part := EventPart{Policy: s.policy, Key: key, Cost: n}
		s.edge.emit(singleEvent(OpAcquire, part, Decision{Allowed: err == nil}, err), start, start)
	}
	return p, err
}

// A ticket represents one call of Acquire at the cluster: first its place in the queue, and then
// the permits that it holds. It may also stand for all permits of a reservation.
type ticket struct {
	s *Semaphore
	// reservationID is "" unless the permits belong to a reservation.
	reservationID string

	// ctx becomes the context of the permit. Edge.Close cancels it, even if the ticket is still
	// waiting.
	ctx    context.Context
	cancel context.CancelCauseFunc
	// inUse is true from the grant of the permit until its Release.
	inUse atomic.Bool
	// removed is closed when the ticket is removed from Edge.tickets.
	removed chan struct{}

	// The remaining fields are used by only one goroutine at a time.
	req          *tkcoordv1.AcquireRequest
	lastPosition Queue
	// mayExist is true if the cluster has the ticket, or a request that creates it may still arrive
	// there.
	mayExist bool
}

func (s *Semaphore) newTicket(key string, n int64, wait bool) *ticket {
	e := s.edge
	id := make([]byte, 16)
	_, _ = crand.Read(id) // never fails
	t := &ticket{s: s, removed: make(chan struct{}), lastPosition: Queue{Ahead: -1}, req: &tkcoordv1.AcquireRequest{
		Policy: s.policy, Key: key, Shortened: escrow.IsShortened(key), Ticket: id, N: n, TtlMs: s.opts.TTL.Milliseconds(), Wait: wait,
		ClusterId: e.clusterID(), EdgeId: e.cfg.EdgeID,
		// A random first sequence number keeps a response for another ticket from being accepted
		// for this one.
		Seq: mathrand.Uint64(),
	}}
	t.ctx, t.cancel = context.WithCancelCause(context.Background())
	return t
}

// acquire waits for the ticket's permits until ctx ends or the edge is closed. If it fails, it
// releases the ticket.
func (t *ticket) acquire(ctx context.Context) (*Permit, error) {
	e := t.s.edge
	if !e.tickets.add(t) {
		return nil, ErrClosed
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	stop := context.AfterFunc(t.ctx, func() { cancel(ErrClosed) })
	defer stop()
	p, err := t.wait(ctx)
	if err != nil {
		if t.mayExist {
			t.release()
		}
		e.tickets.remove(t)
	}
	return p, err
}

// wait long-polls the cluster until the ticket is granted its permits, or an error ends the wait.
func (t *ticket) wait(ctx context.Context) (*Permit, error) {
	e := t.s.edge
	// The first request does not long-poll, so that the caller learns its queue position
	// immediately.
	var poll time.Duration
	for lastReplyAt, timeout := e.now(), e.cfg.UnavailableAfter; ; {
		if ctx.Err() != nil {
			return nil, context.Cause(ctx)
		}
		sent := e.now()
		res, err := t.send(ctx, poll)
		now := e.now()
		mayHaveArrived := err != nil && !isCutOff(err)
		t.mayExist = t.mayExist || mayHaveArrived || res.GetTtlMs() > 0
		switch {
		case ctx.Err() != nil:
			return nil, context.Cause(ctx)
		case err != nil:
			final, again := classifyError(err)
			keepsPlace := poll > 0 && isCutOff(err) // The ticket is in the root's queue.
			if mayRetry := again || keepsPlace; !mayRetry || now-lastReplyAt >= clock.Nanos(timeout) {
				return nil, final
			}
		default:
			// The cluster keeps the ticket's place for SemaphoreOptions.TTL, so tolerate failures
			// for that long.
			lastReplyAt, timeout = now, t.s.opts.TTL
			if p := t.newPermit(res, sent); p != nil {
				return p, nil
			}
			if res.Blocked {
				return nil, ErrBlocked
			}
			if res.Token == 0 && res.TtlMs == 0 && !t.req.Wait {
				return nil, ErrFull
			}
			t.notifyWaiting(res)
			again := res.RetryNow || poll == 0 || now-sent > clock.Nanos(maxRetryJitter)
			poll = t.s.opts.TTL / 4
			if again {
				continue
			}
		}
		select {
		// Pause before the next poll. A node that is shutting down responds immediately, which
		// would cause a busy loop.
		case <-time.After(retryDelay(err, maxRetryJitter)):
		case <-ctx.Done():
			return nil, context.Cause(ctx)
		}
	}
}

// send sends one Acquire RPC for the ticket and validates the response. The node may hold the
// request for up to wait before it responds.
func (t *ticket) send(ctx context.Context, wait time.Duration) (*tkcoordv1.AcquireResponse, error) {
	t.req.Seq++
	t.req.WaitMs = wait.Milliseconds()
	ctx, cancel := attemptContext(ctx, t.s.edge.cfg.AttemptTimeout+wait)
	defer cancel()
	if t.reservationID != "" {
		return t.renewReservation(ctx)
	}
	res, err := t.s.edge.nodes.acquire(ctx, t.req)
	switch {
	case err != nil:
		return nil, err
	case res.Seq != t.req.Seq || res.ClusterId == "":
		t.s.edge.nodes.skipNode()
		return nil, fmt.Errorf("%w: got sequence number %d, want %d", escrow.ErrUnexpectedResponse, res.Seq, t.req.Seq)
	case t.req.ClusterId != "" && res.ClusterId != t.req.ClusterId:
		t.s.edge.nodes.skipNode()
		return nil, &otherClusterError{res.ClusterId}
	}
	t.req.ClusterId = res.ClusterId
	return res, nil
}

// notifyWaiting calls SemaphoreOptions.Waiting if the queue position or the holder in res differs
// from what it reported before, unless res says that the ticket's turn has come.
func (t *ticket) notifyWaiting(res *tkcoordv1.AcquireResponse) {
	if q := (Queue{Key: t.req.Key, Ahead: res.Ahead, Holder: res.Holder}); !res.RetryNow && q != t.lastPosition {
		t.lastPosition = q
		t.s.opts.Waiting(q)
	}
}

// deadline returns the time, on the edge's clock, until which the permits in res may be used. It
// counts from sent, the time just before the request was sent, so the cluster still holds the
// permits at the deadline no matter how long the response took. The deadline is a further eighth of
// the TTL early, so that the work has time to stop.
func (t *ticket) deadline(res *tkcoordv1.AcquireResponse, sent clock.Nanos) clock.Nanos {
	rates := t.s.edge.cfg.Rates.Widest(clock.Rates{Drift: clock.PPM(res.DriftPpm), Slew: clock.PPM(res.SlewPpm)})
	return sent + rates.Usable(clock.Millis(res.TtlMs)) - clock.Nanos(t.s.opts.TTL/8)
}

// release tells the cluster to drop the ticket and its permits. It retries for the longer of
// Config.CloseTimeout and Config.UnavailableAfter, but not beyond the TTL. If no node receives the
// request, the ticket expires.
func (t *ticket) release() {
	e := t.s.edge
	ctx, cancel := context.WithTimeout(context.Background(), min(max(e.cfg.CloseTimeout, e.cfg.UnavailableAfter), t.s.opts.TTL))
	defer cancel()
	for {
		actx, done := attemptContext(ctx, e.cfg.AttemptTimeout)
		err := e.nodes.releaseTicket(actx, &tkcoordv1.ReleaseTicketRequest{Ticket: t.req.Ticket, ClusterId: t.req.ClusterId})
		done()
		if _, again := classifyError(err); err == nil || !again || errors.Is(err, ErrClosed) {
			return
		}
		select {
		case <-time.After(retryDelay(err, maxRetryJitter)):
		case <-ctx.Done():
			return
		}
	}
}
