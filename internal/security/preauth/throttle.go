package preauth

import (
	"container/list"
	"context"
	"errors"
	"net/netip"
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/internal/deadline"
)

const (
	// MaxWait bounds the wait for a turn. It is well below the timeouts of handshakes, so that a node in overload
	// does not work for peers that are about to give up.
	MaxWait = 3 * time.Second
	// maxTurn ends a turn whose holder has blocked. It also bounds what a pause of the process costs.
	maxTurn = 100 * time.Millisecond
	// burst is the credit that an idle throttle saves up.
	burst = 500 * time.Millisecond
)

// ErrBusy means that a turn did not come within MaxWait, or that the waiter has left.
var ErrBusy = errors.New("too much work for unauthenticated peers is waiting")

// A Throttle divides processor time among addresses. The next turn belongs to the address whose turns have cost the
// least (self-clocked fair queueing). A Throttle is safe for concurrent use.
//
// A turn costs twice the time that it has taken, so turns fill at most half of the time. That time is measured on
// the wall clock, and so includes the periods for which a CPU quota has stopped the process. The bound therefore
// follows the processor time that the node really has, which no fixed rate does.
type Throttle struct {
	workers  int
	interval time.Duration

	mu      sync.Mutex // guards the fields below
	running int
	// paidAt is when the costs of all ended turns will have been paid. No turn begins earlier.
	paidAt time.Time
	// queues has an entry for each address that has waiting turns or is ahead of virtualNow. order has the same entries,
	// ordered by queue.due.
	queues map[netip.Prefix]*queue
	order  deadline.Heap[time.Duration, *queue]
	// virtualNow is the highest value of queue.due at which a turn has begun.
	virtualNow time.Duration
	// wakeup calls dispatch at paidAt. It is nil until the first turn has had to wait for that.
	wakeup *time.Timer
}

// A queue holds the waiting turns of one address.
type queue struct {
	prefix  netip.Prefix
	waiting list.List
	// due is the virtual time of the address's next turn. Each turn advances it by its cost.
	due   time.Duration
	place deadline.Handle // in Throttle.order
}

// NewThrottle returns a throttle that lets a number of workers have turns at the same time. A turn costs at least
// interval, so each worker begins at most one turn per interval on average.
func NewThrottle(workers int, interval time.Duration) *Throttle {
	return &Throttle{workers: workers, interval: interval, queues: make(map[netip.Prefix]*queue)}
}

// Wait blocks until it is the turn of the peer at hostport, for work that costs the throttle's interval. It
// returns ErrBusy after MaxWait, or when ctx ends.
func (t *Throttle) Wait(ctx context.Context, hostport string) error {
	granted, err := t.begin(ctx.Done(), prefixOf(hostport), 0, false)
	granted.end()
	return err
}

// A turn is the permission to use a processor.
type turn struct {
	throttle *Throttle
	prefix   netip.Prefix
	minCost  time.Duration
	ready    chan struct{} // closed when the turn begins

	// The throttle's mutex guards the fields below.
	began time.Time
	// limit ends the turn after maxTurn. It is nil unless the turn is running.
	limit *time.Timer
}

// begin blocks until a turn of the address begins, which costs at least minCost and the throttle's interval. If first is
// true, the turn goes ahead of the address's others.
func (t *Throttle) begin(cancel <-chan struct{}, prefix netip.Prefix, minCost time.Duration, first bool) (*turn, error) {
	n := &turn{throttle: t, prefix: prefix, minCost: max(minCost, t.interval), ready: make(chan struct{})}
	t.mu.Lock()
	q := t.queueOf(prefix)
	place := q.waiting.PushBack(n)
	if first {
		q.waiting.MoveToFront(place)
	}
	t.dispatch()
	t.mu.Unlock()

	select {
	case <-n.ready:
		return n, nil
	case <-cancel:
	case <-time.After(MaxWait):
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if !n.began.IsZero() {
		return n, nil
	}
	q.waiting.Remove(place)
	return nil, ErrBusy
}

// queueOf returns the queue of an address. The caller must hold t.mu.
func (t *Throttle) queueOf(prefix netip.Prefix) *queue {
	q := t.queues[prefix]
	if q == nil {
		// Adding the interval keeps a succession of new addresses from stopping the virtual time.
		q = &queue{prefix: prefix, due: t.virtualNow + t.interval}
		t.queues[prefix] = q
		t.order.Set(&q.place, q.due, q)
	}
	return q
}

// charge postpones the further turns of an address. The caller must hold t.mu.
func (t *Throttle) charge(q *queue, cost time.Duration) {
	q.due += cost
	t.order.Set(&q.place, q.due, q)
}

// dispatch begins as many turns as the bounds allow. The caller must hold t.mu.
func (t *Throttle) dispatch() {
	for t.running < t.workers && t.order.Len() > 0 {
		now := time.Now()
		if now.Before(t.paidAt) {
			t.dispatchAfter(t.paidAt.Sub(now))
			return
		}
		_, q := t.order.Peek()
		if q.waiting.Len() == 0 {
			t.order.Pop()
			delete(t.queues, q.prefix)
			continue
		}
		n := q.waiting.Remove(q.waiting.Front()).(*turn)
		t.virtualNow = max(t.virtualNow, q.due)
		t.charge(q, n.minCost)
		t.running++
		n.began, n.limit = now, time.AfterFunc(maxTurn, n.end)
		close(n.ready)
	}
}

// dispatchAfter schedules a call of dispatch. The caller must hold t.mu.
func (t *Throttle) dispatchAfter(d time.Duration) {
	if t.wakeup != nil {
		t.wakeup.Reset(d)
		return
	}
	t.wakeup = time.AfterFunc(d, func() {
		t.mu.Lock()
		defer t.mu.Unlock()
		t.dispatch()
	})
}

// end ends the turn. It may be called more than once, and on a nil turn.
func (n *turn) end() {
	if n == nil {
		return
	}
	t := n.throttle
	t.mu.Lock()
	defer t.mu.Unlock()
	if n.limit == nil {
		return
	}
	n.limit.Stop()
	n.limit = nil
	t.running--
	now := time.Now()
	if earliest := now.Add(-burst); t.paidAt.Before(earliest) {
		t.paidAt = earliest
	}
	cost := max(n.minCost, 2*min(now.Sub(n.began), maxTurn))
	t.charge(t.queueOf(n.prefix), cost-n.minCost)
	t.paidAt = t.paidAt.Add(cost / time.Duration(t.workers))
	t.dispatch()
}
