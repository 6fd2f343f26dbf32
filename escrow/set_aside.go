package escrow

import "sync/atomic"

// asideCounts counts the credits of one lease that were ever set aside, and those of them that were
// since spent or put back. The difference is set aside now. Both counters only grow, and may wrap
// around.
type asideCounts struct{ begun, ended atomic.Uint64 }

// SetAside is like Take, but for a request that other limits may still deny. Credits that are set aside
// cannot be spent or returned by anyone else, and do not count as used. If ok is true, the caller must
// call either Commit or PutBack exactly once, with the same n. All three methods are safe for
// concurrent use.
func (l *Lease) SetAside(at Nanos, n Credits) (left Credits, ok bool) {
	if l.Left() < n {
		return 0, false
	}
	if l.aside.Load() == nil {
		l.aside.CompareAndSwap(nil, new(asideCounts))
	}
	h := l.aside.Load()
	// NB: Count the credits as set aside before taking them. Otherwise Used could briefly count them as
	// used.
	h.begun.Add(uint64(n))
	left, ok = l.Take(at, n)
	if !ok {
		h.ended.Add(uint64(n))
	}
	return left, ok
}

// Commit spends n credits that are set aside. If time has passed since SetAside, the caller must first
// check that the lease has not Expired.
func (l *Lease) Commit(n Credits) { l.aside.Load().ended.Add(uint64(n)) }

// PutBack releases n credits that are set aside, so that other requests can spend them.
func (l *Lease) PutBack(n Credits) {
	// NB: Restore the credits before adding them to ended, so that Used never counts them as used.
	l.left.Add(int64(n))
	l.aside.Load().ended.Add(uint64(n))
}

// Used returns the number of credits that were spent and can no longer be put back. The result is
// exact unless credits are set aside, committed, put back, granted or returned during the call. In that
// case it may be too low, but it is never lower than an earlier result. l must not be nil.
func (l *Lease) Used() Credits {
	used := int64(l.Taken())
	if h := l.aside.Load(); h != nil {
		// NB: ended is read before Taken and begun after it, so begun − ended includes all credits
		// that are set aside while Taken runs.
		ended := h.ended.Load()
		used = max(0, int64(l.Taken()))
		used -= int64(min(h.begun.Load()-ended, uint64(used)))
	}
	for {
		highest := l.used.Load()
		if used <= highest || l.used.CompareAndSwap(highest, used) {
			return Credits(max(used, highest))
		}
	}
}

// Taken returns the number of credits that are used or set aside. It returns 0 if l is nil.
func (l *Lease) Taken() Credits {
	if l == nil {
		return 0
	}
	// NB: In this order of reads, a concurrent call of Apply or Return can only make the result too low.
	granted := l.granted.Load()
	left := l.left.Load()
	return Credits(granted - left - l.returned.Load())
}

// Stop returns all remaining credits, like Return. It also expires the lease, so that credits that
// are set aside cannot be spent unless a later response extends the deadline.
func (l *Lease) Stop() Credits {
	l.deadline.Store(expiredDeadline)
	return l.Return(MaxCredits)
}
