package escrow

import (
	"math"
	"sync/atomic"

	"github.com/tkcoord/tkcoord/clock"
)

// Nanos is a reading of the holder's own monotonic clock, see clock.Nanos.
type Nanos = clock.Nanos

// A Lease is a Holding with a deadline, from which requests spend credits. It enforces the rules on
// which the proof in docs/proofs/leases.md relies: at most granted − returned credits are ever spent,
// nothing is spent at or after the deadline, and credits become unspendable before they count as
// returned.
//
// Take, Spend, SetAside, Commit, PutBack, Left, Used, Expired, Deadline and Window may be called concurrently
// with any method. Only the goroutine that exchanges with the owner may call the other methods.
//
// Invariant: left = granted − returned − used − held >= 0.
type Lease struct {
	// window never changes; a new window gets a new Lease.
	window   Window
	deadline atomic.Int64 // Nanos on the holder's monotonic clock
	left     atomic.Int64 // credits that can be spent now
	// granted and returned are the holder's totals for the window.
	granted  atomic.Int64
	returned atomic.Int64
	used     atomic.Int64                // the highest result of Used
	aside    atomic.Pointer[asideCounts] // nil before the first SetAside
}

// expiredDeadline is the deadline of a lease that admits nothing. It is not 0, because a monotonic
// clock reading can be negative.
const expiredDeadline = math.MinInt64

// NewLease returns a lease with the totals of h. Its credits can be spent while the holder's
// monotonic clock is before deadline.
func NewLease(h Holding, deadline Nanos) *Lease {
	l := &Lease{window: h.Window}
	l.granted.Store(int64(h.Granted))
	l.returned.Store(int64(h.Returned))
	l.used.Store(int64(h.Used))
	l.deadline.Store(int64(deadline))
	l.left.Store(int64(h.Unspent()))
	return l
}

// Window returns the lease's window, or the zero Window if l is nil. The owner may have extended
// the window's End since the lease was created.
func (l *Lease) Window() Window {
	if l == nil {
		return Window{}
	}
	return l.window
}

// Holding returns the current totals, or the zero Holding if l is nil. The Used total excludes
// credits set aside, and never decreases from one call to the next.
func (l *Lease) Holding() Holding {
	if l == nil {
		return Holding{}
	}
	return Holding{l.window, l.Totals()}
}

// Totals is like Holding but omits the window. It is faster, because its result fits in registers.
func (l *Lease) Totals() Allotment {
	if l == nil {
		return Allotment{}
	}
	return Allotment{Granted: Credits(l.granted.Load()), Returned: Credits(l.returned.Load()), Used: l.Used()}
}

// Spend spends n > 0 credits, all or none, and reports whether it did. at is a reading of the
// monotonic clock taken for this admission. Spend succeeds if at is before the deadline and at
// least n credits are left.
func (l *Lease) Spend(at Nanos, n Credits) bool {
	_, ok := l.Take(at, n)
	return ok
}

// Take is like Spend but also returns how many credits are left afterwards, or 0 if ok is false.
// Concurrent successful calls return distinct values of left, unless credits are added between
// them.
func (l *Lease) Take(at Nanos, n Credits) (left Credits, ok bool) {
	if int64(at) >= l.deadline.Load() {
		return 0, false
	}
	for {
		left := l.left.Load()
		if left < int64(n) {
			return 0, false
		}
		if l.left.CompareAndSwap(left, left-int64(n)) {
			return Credits(left - int64(n)), true
		}
	}
}

// Left returns the number of remaining credits, even if the lease has expired.
func (l *Lease) Left() Credits { return Credits(l.left.Load()) }

// Expired reports whether the monotonic reading at is at or after the deadline.
func (l *Lease) Expired(at Nanos) bool { return int64(at) >= l.deadline.Load() }

// Deadline returns the monotonic time from which no credits may be spent.
func (l *Lease) Deadline() Nanos { return Nanos(l.deadline.Load()) }

// Apply applies the owner's response and returns the lease to spend from afterwards. sentAt is the
// monotonic clock, read before the request was sent. The result is l, or a new lease if l is nil or
// resp refers to a later window. If resp refers to an earlier window, Apply changes nothing and
// returns nil.
//
// The deadline of every response is safe on its own, so the lease keeps the deadline that is
// furthest in the future. The exception is a response whose credits have all been returned in the
// meantime: its deadline is ignored.
func (l *Lease) Apply(resp LeaseResponse, sentAt Nanos, rates clock.Rates) *Lease {
	if l == nil || resp.Window.Start != l.window.Start {
		h, ok := l.Holding().Apply(resp)
		if !ok {
			return nil
		}
		l = NewLease(Holding{Window: h.Window}, expiredDeadline)
	}
	if more := int64(resp.Granted) - l.granted.Load(); more > 0 {
		l.left.Add(more) // NB: This comes first, so that Used never counts the new credits as used.
		l.granted.Add(more)
	}
	if int64(resp.Granted) <= l.returned.Load() {
		// NB: When the cluster clock steps, the owner does not extend a window that has no
		// outstanding credits, so this response's deadline could lie beyond the end of the window.
		// If the response grants more than has been returned, credits have been outstanding ever
		// since it was made, and its deadline is safe.
		return l
	}
	if until := int64(sentAt + rates.Usable(resp.TTL)); until > l.deadline.Load() {
		l.deadline.Store(until)
	}
	return l
}

// Return removes up to n unspent credits from the lease, so that they can be reported as returned,
// and returns how many it removed. Those credits can no longer be spent.
func (l *Lease) Return(n Credits) Credits {
	for {
		left := l.left.Load()
		take := min(left, int64(n))
		if take <= 0 {
			return 0
		}
		returned := l.returned.Add(take) // NB: This comes first, so that Used never counts the credits as used.
		if l.left.CompareAndSwap(left, left-take) {
			if returned == l.granted.Load() {
				l.deadline.Store(expiredDeadline) // see the NB in Apply
			}
			return Credits(take)
		}
		l.returned.Add(-take)
	}
}
