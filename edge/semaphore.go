package edge

import (
	"context"
	crand "crypto/rand"
	"errors"
	"fmt"
	mathrand "math/rand/v2"
	"sync/atomic"
	"time"
	"unicode/utf8"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A Semaphore gives out permits under a policy with concurrency: at most as many as its limit at
// one time, over all processes. With a limit of 1 it is a lock. Callers are served in the order in
// which they came, over the whole fleet. Safe for concurrent use.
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

// SemaphoreOptions are how a process waits for permits and keeps them. Zero fields have the
// defaults.
type SemaphoreOptions struct {
	// TTL is how long permits are held after the cluster last heard of this process, from 1 s to
	// 30 s; 0 is 10 s. When the process dies, others wait for that long. When the cluster cannot
	// be reached, the permits are lost after about seven eighths of it. An election takes about a
	// second.
	TTL time.Duration
	// Waiting is called when Acquire has to wait, and again when the answer has changed. It must
	// return soon. May be nil.
	Waiting func(Queue)
}

// A Queue describes the position of a caller that waits in Acquire.
type Queue struct {
	Key    string
	Ahead  int64  // callers that are served before
	Holder string // the EdgeID of one who holds permits now; "" if that is not known
}

const (
	defaultTTL     = 10 * time.Second
	minTTL, maxTTL = time.Second, 30 * time.Second
)

// Semaphore returns the semaphore of a policy. Acquire says whether the policy exists. It fails
// with ErrInvalid if an argument is out of range.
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
		return nil, fmt.Errorf("policy %q: an edge without connections has no way to acquire permits: %w", policy, ErrUnsupported)
	}
	return &Semaphore{edge: e, policy: policy, opts: o}, nil
}

// Acquire waits for n permits of a key, until ctx ends. The key is "" unless the policy says perKey.
// The place in the queue is in the state of the cluster, so it outlives a failover and a lost
// connection. One who wants many permits holds up those who came later, and gets them.
//
// Acquire returns either a permit or an error. Before it returns an error, it gives up its place in the
// queue and any permits that were granted meanwhile. That takes one round trip after ctx has ended, and at
// most Config.CloseTimeout; if no node responds in that time, the place expires after the TTL.
//
// Errors: that of ctx; ErrUnavailable if no coordinator answers for Config.UnavailableAfter at first, or for TTL later; ErrUnknownPolicy,
// ErrUnsupported, ErrInvalid (n is above the minLimit of the policy, for example), ErrExhausted and
// ErrClosed. Config.Fail and Config.Shadow have no effect: without an answer there are no permits.
func (s *Semaphore) Acquire(ctx context.Context, key string, n int64) (*Permit, error) {
	return s.acquire(ctx, escrow.KeyOf(key), n, true)
}

// TryAcquire is Acquire that does not wait for others. It fails with ErrFull if there are not enough
// permits now, or if others wait for some.
func (s *Semaphore) TryAcquire(ctx context.Context, key string, n int64) (*Permit, error) {
	return s.acquire(ctx, escrow.KeyOf(key), n, false)
}

// maxTicketRetryDelay is between two questions of one ticket when the first had no use.
const maxTicketRetryDelay = 50 * time.Millisecond

func (s *Semaphore) acquire(ctx context.Context, key string, n int64, wait bool) (*Permit, error) {
	if n < 1 || !utf8.ValidString(key) {
		return nil, fmt.Errorf("%d permits of a key of %d bytes, want at least 1, and UTF-8: %w", n, len(key), ErrInvalid)
	}
	p, err := s.ticket(key, n, wait).acquire(ctx)
	if err != nil {
		return nil, fmt.Errorf("acquire permits of %q: %w", abbreviate(s.policy), err)
	}
	return p, nil
}

// A ticket is one caller's place in the queue, and then its permits.
type ticket struct {
	s *Semaphore

	// ctx becomes the context of the permit. Close ends it, also while the ticket still waits.
	ctx     context.Context
	cancel  context.CancelCauseFunc
	inUse   atomic.Bool   // true from the grant of the permit until its Release
	removed chan struct{} // closed when the ticket is removed from Edge.tickets

	// The remaining fields belong to one goroutine at a time.
	req          *tkcoordv1.AcquireRequest
	lastPosition Queue
	mayExist     bool // true if the cluster has the ticket, or a request that creates it may still arrive there
}

func (s *Semaphore) ticket(key string, n int64, wait bool) *ticket {
	e := s.edge
	e.mu.Lock()
	cluster := e.holder.Owner
	e.mu.Unlock()
	id := make([]byte, 16)
	_, _ = crand.Read(id) // never fails
	t := &ticket{s: s, removed: make(chan struct{}), lastPosition: Queue{Ahead: -1}, req: &tkcoordv1.AcquireRequest{
		Policy: s.policy, Key: key, Ticket: id, N: n, TtlMs: s.opts.TTL.Milliseconds(), Wait: wait,
		ClusterId: cluster, EdgeId: e.cfg.EdgeID,
		Seq: mathrand.Uint64(), // so that an answer to another ticket is not taken for one to this
	}}
	t.ctx, t.cancel = context.WithCancelCause(context.Background())
	return t
}

// acquire waits for the ticket's permits until ctx ends or the edge is closed. If it fails, it gives the
// ticket up.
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

// wait asks until the ticket has its permits.
func (t *ticket) wait(ctx context.Context) (*Permit, error) {
	e := t.s.edge
	var poll time.Duration // 0 at first, so that the caller hears at once for what it waits
	for lastReplyAt, timeout := e.now(), e.cfg.UnavailableAfter; ; {
		if ctx.Err() != nil {
			return nil, context.Cause(ctx)
		}
		sent := e.now()
		res, err := t.send(ctx, poll)
		now := e.now()
		t.mayExist = t.mayExist || err != nil || res.TtlMs > 0
		switch {
		case ctx.Err() != nil:
			return nil, context.Cause(ctx)
		case err != nil:
			final, again := classifyError(err)
			if !again || now-lastReplyAt >= clock.Nanos(timeout) {
				return nil, final
			}
		default:
			lastReplyAt, timeout = now, t.s.opts.TTL // for that long it keeps its place
			if p := t.permit(res, sent); p != nil {
				return p, nil
			}
			if res.Token == 0 && res.TtlMs == 0 && !t.req.Wait {
				return nil, ErrFull
			}
			t.notifyWaiting(res)
			again := res.RetryNow || poll == 0 || now-sent > clock.Nanos(maxTicketRetryDelay)
			poll = t.s.opts.TTL / 4
			if again {
				continue
			}
		}
		select { // NB: a node that shuts down answers at once
		case <-time.After(mathrand.N(maxTicketRetryDelay)):
		case <-ctx.Done():
			return nil, context.Cause(ctx)
		}
	}
}

// send sends the ticket once. The answer may take for longer by wait.
func (t *ticket) send(ctx context.Context, wait time.Duration) (*tkcoordv1.AcquireResponse, error) {
	t.req.Seq++
	t.req.WaitMs = wait.Milliseconds()
	ctx, cancel := attemptContext(ctx, t.s.edge.cfg.AttemptTimeout+wait)
	defer cancel()
	res, err := t.s.edge.nodes.acquire(ctx, t.req)
	switch {
	case err != nil:
		return nil, err
	case res.Seq != t.req.Seq || res.ClusterId == "":
		t.s.edge.nodes.skip()
		return nil, fmt.Errorf("%w: it is of question %d, and %d was asked", escrow.ErrUnexpectedResponse, res.Seq, t.req.Seq)
	case t.req.ClusterId != "" && res.ClusterId != t.req.ClusterId:
		t.s.edge.nodes.skip()
		return nil, &otherClusterError{res.ClusterId}
	}
	t.req.ClusterId = res.ClusterId
	return res, nil
}

// notifyWaiting tells the caller what it waits for, if that is new.
func (t *ticket) notifyWaiting(res *tkcoordv1.AcquireResponse) {
	if q := (Queue{Key: t.req.Key, Ahead: res.Ahead, Holder: res.Holder}); !res.RetryNow && q != t.lastPosition {
		t.lastPosition = q
		t.s.opts.Waiting(q)
	}
}

// deadline returns until which reading the permits of an answer may be used. It counts from before
// the question was sent, so the cluster still holds them then, however long the answer took.
func (t *ticket) deadline(res *tkcoordv1.AcquireResponse, sent clock.Nanos) clock.Nanos {
	rates := t.s.edge.cfg.Rates.Widest(clock.Rates{Drift: clock.PPM(res.DriftPpm), Slew: clock.PPM(res.SlewPpm)})
	return sent + rates.Usable(clock.Millis(res.TtlMs)) - clock.Nanos(t.s.opts.TTL/8)
}

// release tells the cluster that the ticket is not needed any more, without waiting for long. If no node
// hears it, the ticket ends by itself.
func (t *ticket) release() {
	e := t.s.edge
	ctx, cancel := context.WithTimeout(context.Background(), min(e.cfg.CloseTimeout, t.s.opts.TTL))
	defer cancel()
	for {
		actx, done := attemptContext(ctx, e.cfg.AttemptTimeout)
		err := e.nodes.releaseTicket(actx, &tkcoordv1.ReleaseTicketRequest{Ticket: t.req.Ticket, ClusterId: t.req.ClusterId})
		done()
		if _, again := classifyError(err); err == nil || !again || errors.Is(err, ErrClosed) {
			return
		}
		select {
		case <-time.After(mathrand.N(maxTicketRetryDelay)):
		case <-ctx.Done():
			return
		}
	}
}
