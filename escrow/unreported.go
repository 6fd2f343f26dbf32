package escrow

import "github.com/tkcoord/tkcoord/clock"

// The owner cannot know how many credits a crashed holder had spent, so the key loses all credits that
// the holder had not reported. This file bounds that loss in long windows, and ends the uncertainty
// once the holder can neither report nor spend any more. See docs/proofs/denials.md, "Unreported credits".

const (
	// LongWindow is the length in ms from which the unreported credits of a window are bounded.
	LongWindow Millis = 3_600_000
	// unreportedDivisor makes that bound 1 % of the limit.
	unreportedDivisor = 100
)

// IsLong reports whether the unreported credits are bounded in a window of the given length in ms.
// The length is 0 for calendar windows, and is the refill time for a strategy without windows.
func IsLong(length Millis) bool { return length == 0 || length >= LongWindow }

// MaxLongLease returns how many unspent credits one edge may have in a long window, while the other edges of
// its cluster together have others. limit is the key's limit or, if there are regions, the cluster's part of it.
//
// The result is half of what the others leave of the bound.
// The sum therefore stays within the bound, a new edge
// finds room at once, and n edges that keep refilling converge to equal parts of 1/(n+1) of it.
func MaxLongLease(limit, others Credits) Credits { return max(0, limit/unreportedDivisor-others) / 2 }

// RecordLease records that h, if it has an account, was given a TTL at now. It must not be called for a
// holder whose lease can be renewed without a response about this ledger, as that of a region can.
func (l *Ledger) RecordLease(h HolderID, now, ttl Millis) {
	if a := l.find(h); a != nil {
		a.leaseEnd.set(max(a.leaseEnd.get(), now+ttl+clock.Resolution))
	}
}

// LeaseEnd returns the time on the owner's clock from which h spends no more credits without another
// response, or 0 if that time is unknown.
func (l *Ledger) LeaseEnd(h HolderID) Millis {
	if a := l.find(h); a != nil {
		return a.leaseEnd.get()
	}
	return 0
}

// LoadLeaseEnd restores a value of LeaseEnd for a holder that Load has added.
func (l *Ledger) LoadLeaseEnd(h HolderID, end Millis) { l.findOrAdd(h).leaseEnd.set(end) }

// ShiftLeases postpones the ends of all leases when the owner's clock steps from before to after, except
// for those that have passed.
func (l *Ledger) ShiftLeases(before, after Millis) {
	l.eachAccount(func(_ HolderID, a *account) {
		if end := a.leaseEnd.get(); end > before {
			a.leaseEnd.set(end + after - before)
		}
	})
}

// NextWriteOff returns the time from which WriteOff changes the ledger, or clock.MaxInstant if every
// holder with unspent credits has a session. It takes time linear in the number of holders.
func (l *Ledger) NextWriteOff(hasSession func(HolderID) bool) Millis {
	next := clock.MaxInstant
	l.eachAccount(func(h HolderID, a *account) {
		if a.Unspent() > 0 && !hasSession(h) {
			next = min(next, a.leaseEnd.get())
		}
	})
	return next
}

// WriteOff counts as spent the unspent credits of each holder whose session and lease have both ended
// at now. It passes the totals that the holder had to removed, and removes its account.
// If the end of such a lease is unknown, WriteOff sets it to the latest possible time.
//
// NB: The end of the session alone is not enough. A replaced process may still spend its credits, and a
// reset would then let the key spend them a second time.
func (l *Ledger) WriteOff(now Millis, hasSession func(HolderID) bool, removed func(HolderID, Allotment)) {
	var ended []HolderID
	l.eachAccount(func(h HolderID, a *account) {
		switch {
		case a.Unspent() <= 0 || hasSession(h):
		case a.leaseEnd.get() == 0:
			a.leaseEnd.set(now + MaxLease + clock.Resolution)
		case a.leaseEnd.get() <= now:
			removed(h, a.Allotment)
			l.used += a.Unspent()
			a.Used += a.Unspent()
			ended = append(ended, h)
		}
	})
	for _, h := range ended {
		l.Remove(h)
	}
}
