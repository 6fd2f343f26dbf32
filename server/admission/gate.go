package admission

import (
	"container/list"
	"context"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/tkcoord/tkcoord/internal/bound"
	"github.com/tkcoord/tkcoord/internal/capacity"
	"github.com/tkcoord/tkcoord/internal/loglimit"
	"github.com/tkcoord/tkcoord/transport"
)

// ErrOverloaded means that a call was shed. The call was not executed.
var ErrOverloaded = transport.ErrOverloaded

// A Priority selects the lane of a call.
type Priority int

const (
	// Normal is for strict checks, and for other calls that a client makes for each of its requests.
	Normal Priority = iota
	// High is for calls whose delay would cost a caller its leases, shares or locks, and for
	// operators' commands.
	High
)

// Priorities lists all priorities.
var Priorities = [...]Priority{Normal, High}

// String returns "normal" or "high".
func (p Priority) String() string { return [...]string{"normal", "high"}[p] }

// These are the defaults for Config.MaxDelay, and for the limit of Config.Bytes.
const (
	DefaultMaxDelay = time.Second
	DefaultMaxBytes = 256 << 20
)

// Config connects a Gate to its node. All fields are required. The functions must be safe for
// concurrent use, and must not block.
type Config struct {
	// MaxDelay is how long the calls of a caller may wait before the caller is shed. A burst that the
	// node works off within MaxDelay is therefore never shed. It must be positive.
	MaxDelay time.Duration
	// Bytes bounds the memory of the calls that are waiting or in progress.
	Bytes *capacity.Pool
	// Progress returns a number that changes whenever the node applies a log entry. While it stays
	// the same, calls wait because of an outage and not because of their number, so they are not shed.
	Progress func() uint64
	// Backlogged reports whether admitted calls of a priority already fill more than the next log
	// entry, so that admitting more of them would only move the queue.
	Backlogged func(Priority) bool
	// CommitDelay returns for how long the log entry that this node has proposed has been in flight, or 0.
	CommitDelay func() time.Duration
	// Observe is called with the time that a call has waited, for each call that had to wait.
	Observe func(p Priority, waited time.Duration)
	Log     *slog.Logger
}

// A Request describes a call to the gate.
type Request struct {
	// Caller names the party with which the call shares a turn. It is the text of a bound.Owner. The members of an owner have
	// turns of their own, and share its part of Config.Bytes.
	Caller   string
	Priority Priority
	// Weight is the work that the call causes; see Weigh. Bytes is the size of the encoded request.
	Weight, Bytes int
	// Relayed is true if the call has already passed the gate of another node of the cluster. It
	// then goes ahead of its caller's other calls, because shedding it would waste that node's work.
	Relayed bool
}

// callMemory is the memory of a call's goroutine and gRPC stream, in bytes.
const callMemory = 8 << 10

// memory estimates the bytes that a call occupies, with its encoded and decoded request and its response.
func (r *Request) memory() int { return callMemory + 2*r.Bytes + 64*r.Weight }

// A Gate admits the calls of one node. It is safe for concurrent use.
type Gate struct {
	cfg Config
	log *loglimit.Logger
	// afterFunc is time.AfterFunc. Tests replace it to simulate stalls.
	afterFunc func(time.Duration, func()) *time.Timer

	mu    sync.Mutex // guards the fields below, and the lanes' flows and tickets
	lanes [len(Priorities)]lane
	control

	// congested is true while any call is waiting or any caller is being shed. It lets Tap
	// return without the mutex.
	congested atomic.Bool
}

// NewGate returns a gate. It needs no goroutine, and its timer stops by itself when the load ends.
func NewGate(cfg Config) *Gate {
	g := &Gate{cfg: cfg, log: loglimit.New(cfg.Log), afterFunc: time.AfterFunc}
	for _, p := range Priorities {
		g.lanes[p] = lane{flows: make(map[string]*flow), limit: minLimit, pacer: &g.pacer}
	}
	return g
}

// A Ticket is the place of one call in the gate. Call Done when the call has ended.
type Ticket struct {
	gate *Gate
	req  Request
	// owner is charged for the call's memory.
	owner bound.Owner
	// decided is closed when the ticket stops waiting. It is nil if the ticket never had to wait.
	decided chan struct{}
	// patience is how long the ticket may wait, on the queue clock.
	patience time.Duration

	// excess is true if the caller was being shed when the call arrived.
	excess bool

	// The gate's mutex guards the fields below.
	state ticketState
	flow  *flow
	place *list.Element // the ticket's place in its flow's queue while it is waiting
	since time.Duration // when the ticket began to wait, on the queue clock
	// admittedAt is set only for a call of high priority.
	admittedAt time.Time
	// isBeyondLimit is true if the call counts in lane.beyondLimit.
	isBeyondLimit bool
}

type ticketState int

const (
	waiting  ticketState = iota
	admitted             // the call counts as work in progress
	yielded              // the call was admitted, and now only occupies memory
	shed
	done
)

// Enter blocks until the call may proceed. It fails with ErrOverloaded, or with the error of ctx if
// the caller leaves first.
func (g *Gate) Enter(ctx context.Context, req Request) (*Ticket, error) {
	t, err := g.Enqueue(ctx, req)
	if err != nil {
		return nil, err
	}
	if err := t.Wait(ctx); err != nil {
		return nil, err
	}
	return t, nil
}

// Enqueue is the first half of Enter, which does not block. If it succeeds, the caller must call Wait.
func (g *Gate) Enqueue(ctx context.Context, req Request) (*Ticket, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	// Each priority has its own part of the caller's memory (see bound.Owner.For), so that a
	// caller's checks leave memory for its renewals.
	t := &Ticket{gate: g, req: req, owner: bound.Owner(req.Caller).For(req.Priority.String()), patience: g.cfg.MaxDelay}
	hasMemory := g.cfg.Bytes.Acquire(t.owner, req.memory()) == nil

	g.mu.Lock()
	defer g.mu.Unlock()
	l := &g.lanes[req.Priority]
	f := l.flowOf(req.Caller)
	f.arrive(req.Weight)
	t.flow, t.excess = f, f.isShed()
	switch {
	case !hasMemory:
	case l.admitsAtOnce(f, &req):
		l.admit(t)
		if l.inProgress > minLimit {
			g.startControl()
		}
		return t, nil
	case req.Relayed || !f.isFull(l.room()):
		if deadline, ok := ctx.Deadline(); ok {
			// The other half of the caller's time is left for executing the call.
			t.patience = min(t.patience, time.Until(deadline)/2)
		}
		g.markCongested()
		t.decided, t.since = make(chan struct{}), g.queueClock
		l.enqueue(t)
		// Pacing exists to protect the calls of high priority. A relayed call comes on the
		// connection of another node, which also carries the calls of other callers.
		mayPace := req.Priority == Normal && !req.Relayed
		if mayPace && f.waiting > l.limit {
			connOf(ctx).follow(f) // The caller may send no more headers, but only the rest of large requests.
		}
		return t, nil
	default:
		g.cfg.Bytes.Release(t.owner, req.memory())
	}
	g.markCongested()
	l.refuse(f)
	return nil, ErrOverloaded
}

// Queued reports whether Enqueue could not admit the call at once.
func (t *Ticket) Queued() bool { return t.decided != nil }

// Wait is the second half of Enter. If it fails, the ticket is done.
func (t *Ticket) Wait(ctx context.Context) error {
	if !t.Queued() {
		return nil
	}
	begin := time.Now()
	var err error
	select {
	case <-t.decided:
		// NB: The state can be read without the mutex, because only the ticket's holder changes it from here on.
		if t.state == shed {
			err = ErrOverloaded
		} else {
			err = ctx.Err()
		}
	case <-ctx.Done():
		err = ctx.Err()
	}
	t.gate.cfg.Observe(t.req.Priority, time.Since(begin))
	if err != nil {
		t.Done()
	}
	return err
}

// Yield tells the gate that an admitted call is about to wait for something other than this
// cluster's work, such as an election or a parent cluster. The call then makes room for
// others, but its memory still counts. Yield may be called more than once, and on a nil ticket.
func (t *Ticket) Yield() {
	if t == nil {
		return
	}
	t.gate.mu.Lock()
	defer t.gate.mu.Unlock()
	if t.state == admitted {
		t.state = yielded
		t.gate.lanes[t.req.Priority].release(t)
	}
}

// Done ends the call. It may be called more than once, and on a nil ticket.
func (t *Ticket) Done() {
	if t == nil {
		return
	}
	t.gate.mu.Lock()
	l, was := &t.gate.lanes[t.req.Priority], t.state
	t.state = done
	switch was {
	case waiting:
		l.abandon(t, t.gate.queueClock)
	case admitted:
		l.release(t)
	}
	t.gate.mu.Unlock()
	if was != done {
		t.gate.cfg.Bytes.Release(t.owner, t.req.memory())
	}
}

// screen predicts the result of Enter for a call of which only the headers have arrived. If refuse
// is true, the call counts as shed. conn is the call's connection, or nil. A socket that is never
// empty is the only sign of overload if calls are decided without waiting, for example from the
// node's own credits.
func (g *Gate) screen(caller string, p Priority, conn *Conn) (refuse bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	l := &g.lanes[p]
	f := l.flows[caller]
	if conn.backlogTime() > g.cfg.MaxDelay {
		f = l.flowOf(caller)
		f.shedFor = shedMemory
		g.markCongested()
	}
	if f == nil || !f.isShed() {
		return false
	}
	conn.follow(f)
	g.pacer.chargeRead(refusalWeight)
	if f.isFull(l.room() - f.arriving*f.lastWeight) {
		f.offered += float64(f.lastWeight)
		l.refuse(f)
		return true
	}
	f.arriving++
	return false
}

// markCongested makes Tap look at each call until the next tick decides otherwise. The caller must hold g.mu.
func (g *Gate) markCongested() {
	g.startControl()
	g.congested.Store(true)
}

// Overloaded reports whether calls of normal priority have recently had to wait or been shed although
// the cluster was making progress. A call that times out meanwhile is no evidence of an outage.
func (g *Gate) Overloaded() bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	return time.Now().Before(g.overloadedUntil)
}

// IncompleteAccount returns a function that charges n bytes of requests that are still arriving to
// the caller's part of Config.Bytes, or releases them if n is negative.
func (g *Gate) IncompleteAccount(caller string) func(n int) error {
	owner := incompleteOwner(caller)
	return func(n int) error {
		if n < 0 {
			g.cfg.Bytes.Release(owner, -n)
			return nil
		}
		return g.cfg.Bytes.Acquire(owner, n)
	}
}

// Linger returns how long the leader should let commands of normal priority wait for a common log
// entry. It is 0 unless the gate is pacing, when entries are too expensive to write one for each call.
func (g *Gate) Linger() time.Duration {
	if !g.congested.Load() {
		return 0
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	if !g.pacer.active {
		return 0
	}
	return pacedLinger
}

// Stats describes one lane.
type Stats struct {
	// Shed is the number of calls that were shed since the gate was created.
	Shed int64
	// Waiting and InProgress are the weights of the calls that are waiting and that are admitted.
	// Limit is the current bound on InProgress.
	Waiting, InProgress, Limit int
}

// Stats returns the state of the lane of a priority.
func (g *Gate) Stats(p Priority) Stats {
	g.mu.Lock()
	defer g.mu.Unlock()
	l := &g.lanes[p]
	return Stats{Shed: l.shed, Waiting: l.waiting, InProgress: l.inProgress, Limit: l.limit}
}
