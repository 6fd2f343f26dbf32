package escrow

import "sync/atomic"

// holds count the credits that were ever held of one lease. Both only grow, and may wrap around.
type holds struct{ begun, ended atomic.Uint64 }

// Hold is Take for a request that other limits may still refuse. Nobody else can spend or return
// the credits, and they do not count as used. If ok is true, call Commit or PutBack once, with the same n.
// All three are safe for concurrent use.
func (l *Lease) Hold(at Nanos, n Credits) (left Credits, ok bool) {
	if l.Left() < n {
		return 0, false
	}
	if l.holds.Load() == nil {
		l.holds.CompareAndSwap(nil, new(holds))
	}
	h := l.holds.Load()
	h.begun.Add(uint64(n)) // NB: first, or they would look used for a moment
	if left, ok = l.Take(at, n); !ok {
		h.ended.Add(uint64(n))
	}
	return left, ok
}

// Commit spends n credits that are held. If time has passed since Hold, the caller must first see that the
// lease has not Expired.
func (l *Lease) Commit(n Credits) { l.holds.Load().ended.Add(uint64(n)) }

// PutBack lets others spend n credits that are held.
func (l *Lease) PutBack(n Credits) {
	l.left.Add(int64(n)) // NB: first, see Hold
	l.holds.Load().ended.Add(uint64(n))
}

// Used returns the credits that were taken and cannot be put back. That is exact unless a hold begins or ends
// during the call. Then it may be less, but never less than before. l must not be nil. Only the
// goroutine that talks to the owner may call it.
func (l *Lease) Used() Credits {
	used := l.Taken()
	if h := l.holds.Load(); h != nil {
		// NB: in this order the difference includes each hold that lasts while Taken reads.
		ended := h.ended.Load()
		used = l.Taken()
		used -= Credits(min(h.begun.Load()-ended, uint64(used)))
	}
	l.used = max(l.used, used)
	return l.used
}

// Taken returns the credits that are used or held, 0 if l is nil.
func (l *Lease) Taken() Credits {
	if l == nil {
		return 0
	}
	return l.granted - l.returned - l.Left()
}

// Stop is Return for all credits that are left. It also makes the lease expire, so that those on hold are not spent,
// unless a later answer gives more time.
func (l *Lease) Stop() Credits {
	l.deadline.Store(over)
	return l.Return(MaxCredits)
}
