package escrow

import (
	"math"
	"sync/atomic"

	"github.com/tkcoord/tkcoord/clock"
)

// Nanos is a reading of the holder's own monotonic clock, see clock.Nanos.
type Nanos = clock.Nanos

// A Lease is a Holding from which credits are spent, with a deadline. It keeps the
// rules of the proof in docs/guarantees.md: no more than granted − returned is ever
// spent, nothing is spent at or after the deadline, and credits cannot be spent any
// more before they count as returned.
//
// Take, Spend, Left, Expired, Deadline and Window are safe for concurrent use,
// also with the other methods. So are Hold, Commit and PutBack. Only the goroutine that talks to the
// owner may call the remaining methods.
//
// Invariant: left = granted − returned − used − held >= 0.
type Lease struct {
	window   Window       // never changes: a new window is a new lease
	deadline atomic.Int64 // Nanos on the holder's monotonic clock
	left     atomic.Int64 // what may be spent now
	granted  Credits
	returned Credits
	used     Credits               // as Used last returned it
	holds    atomic.Pointer[holds] // nil before the first Hold
}

// over is the deadline of a lease that admits nothing. It is lower than every
// reading: a monotonic clock may show less than 0.
const over = math.MinInt64

// NewLease returns a lease of what h has. It may be spent while the clock shows
// less than until.
func NewLease(h Holding, until Nanos) *Lease {
	l := &Lease{window: h.Window, granted: h.Granted, returned: h.Returned, used: h.Used}
	l.deadline.Store(int64(until))
	l.left.Store(int64(h.Unspent()))
	return l
}

// Window returns the window the lease belongs to. The owner may have stretched
// its End since. It is zero if l is nil.
func (l *Lease) Window() Window {
	if l == nil {
		return Window{}
	}
	return l.window
}

// Holding returns the present totals. Used only grows from one call to the next, and
// leaves out credits on hold. If
// l is nil it returns the zero Holding.
func (l *Lease) Holding() Holding {
	if l == nil {
		return Holding{}
	}
	return Holding{l.window, l.Totals()}
}

// Totals is Holding without the window. It is faster, since its result fits into registers.
func (l *Lease) Totals() Allotment {
	if l == nil {
		return Allotment{}
	}
	return Allotment{Granted: l.granted, Returned: l.returned, Used: l.Used()}
}

// Spend takes n > 0 credits, all or none. at is the monotonic clock, read for
// this admission. It must be before the deadline, and n credits must be left.
func (l *Lease) Spend(at Nanos, n Credits) bool {
	_, ok := l.Take(at, n)
	return ok
}

// Take is Spend, but it also returns how many credits are left after it. If ok
// is false, left is 0. Of several calls at once each gets another number,
// unless credits are added meanwhile.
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

// Left returns the credits that are left, also if they have expired.
func (l *Lease) Left() Credits { return Credits(l.left.Load()) }

// Expired reports whether nothing may be spent at that reading.
func (l *Lease) Expired(at Nanos) bool { return int64(at) >= l.deadline.Load() }

// Deadline returns the reading from which nothing may be spent.
func (l *Lease) Deadline() Nanos { return Nanos(l.deadline.Load()) }

// Hear handles an answer to a question. sent is the monotonic clock, read
// before the question was sent. It returns the lease from which to spend from
// now on. That is l, or a new lease if l is nil or the answer is about a later
// window. If it is about an earlier window, nothing changes and the result is
// nil.
//
// Each answer has a deadline that is safe, so the latest one counts. If all credits in an
// answer were returned meanwhile, its deadline does not count.
func (l *Lease) Hear(a Answer, sent Nanos, rates clock.Rates) *Lease {
	if l == nil || a.Window.Start != l.window.Start {
		h, ok := l.Holding().Hear(a)
		if !ok {
			return nil
		}
		l = NewLease(Holding{Window: h.Window}, over)
	}
	if more := a.Granted - l.granted; more > 0 {
		l.granted = a.Granted
		l.left.Add(int64(more))
	}
	if a.Granted <= l.returned {
		// NB: the owner does not stretch a window without credits out when its
		// clock steps, so the deadline of such an answer may outlive the window.
		// With more granted than returned since, the owner had credits out all the
		// time from the answer on.
		return l
	}
	if until := int64(sent + rates.Usable(a.TTL)); until > l.deadline.Load() {
		l.deadline.Store(until)
	}
	return l
}

// Return takes up to n unspent credits away, so that they can be reported as
// returned, and returns how many. After the call they cannot be spent any more.
func (l *Lease) Return(n Credits) Credits {
	for {
		left := l.left.Load()
		take := min(left, int64(n))
		if take <= 0 {
			return 0
		}
		if l.left.CompareAndSwap(left, left-take) {
			l.returned += Credits(take)
			if l.returned == l.granted {
				l.deadline.Store(over) // see Hear
			}
			return Credits(take)
		}
	}
}
