package escrow

import "sync/atomic"

// holds counts the credits of one lease for which a hold has begun, and those for which it has
// ended. The difference is on hold now. Both counters only grow, and may wrap around.
type holds struct{ begun, ended atomic.Uint64 }

// Hold is like Take, but for a request that other limits may still deny. Credits on hold cannot be
// spent or returned by anyone else, and do not count as used. If ok is true, the caller must call
// either Commit or PutBack exactly once, with the same n. All three methods are safe for concurrent
// use.
func (l *Lease) Hold(at Nanos, n Credits) (left Credits, ok bool) {
	if l.Left() < n {
		return 0, false
	}
	if l.holds.Load() == nil {
		l.holds.CompareAndSwap(nil, new(holds))
	}
	h := l.holds.Load()
	// NB: Count the hold before taking the credits. Otherwise Used could briefly count them as
	// used.
	h.begun.Add(uint64(n))
	left, ok = l.Take(at, n)
	if !ok {
		h.ended.Add(uint64(n))
	}
	return left, ok
}

// Commit spends n credits that are on hold. If time has passed since Hold, the caller must first
// check that the lease has not Expired.
func (l *Lease) Commit(n Credits) { l.holds.Load().ended.Add(uint64(n)) }

// PutBack releases n credits that are on hold, so that other requests can spend them.
func (l *Lease) PutBack(n Credits) {
	// NB: Restore the credits before ending the hold, so that Used never counts them as used.
	l.left.Add(int64(n))
	l.holds.Load().ended.Add(uint64(n))
}

// Used returns the number of credits that were spent and can no longer be put back. The result is
// exact unless a hold begins or ends, or credits are granted or returned, during the call. In that
// case it may be too low, but it is never lower than an earlier result. l must not be nil.
func (l *Lease) Used() Credits {
	used := int64(l.Taken())
	if h := l.holds.Load(); h != nil {
		// NB: ended is read before Taken and begun after it, so begun − ended includes every hold
		// that is active while Taken runs.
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

// Taken returns the number of credits that are used or on hold. It returns 0 if l is nil.
func (l *Lease) Taken() Credits {
	if l == nil {
		return 0
	}
	// NB: In this order of reads, a concurrent call of Apply or Return can only make the result too low.
	granted := l.granted.Load()
	left := l.left.Load()
	return Credits(granted - left - l.returned.Load())
}

// Stop returns all remaining credits, like Return. It also expires the lease, so that credits on
// hold cannot be spent unless a later response extends the deadline.
func (l *Lease) Stop() Credits {
	l.deadline.Store(expiredDeadline)
	return l.Return(MaxCredits)
}
