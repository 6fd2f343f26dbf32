package edge

import (
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A Decision is the answer to a request. All numbers are units of the budget.
type Decision struct {
	Allowed bool
	// Limit of the policy for a window, or the part of a tenant; 0 while it is not known.
	Limit int64
	// Remaining estimates how much can still be admitted in the window. It is Held
	// + Left, and at most Limit.
	Remaining int64
	// Held is what this edge holds. Left is what could still be granted when the
	// coordinator last answered. While an answer arrives, Left may be from that answer and the fields
	// below from the one before.
	Held, Left int64
	// ResetAt is the end of the window on the cluster clock, and ResetAfter the
	// time until then. Both are zero if not known.
	ResetAt    time.Time
	ResetAfter time.Duration
	// RetryAfter is how long to wait before asking again. 0 if Allowed.
	RetryAfter time.Duration
	// Window is the length of the policy's windows, 0 for calendar windows.
	Window time.Duration
	// Source says where the decision comes from.
	Source Source
	// Shadow says that the request would have been denied without Config.Shadow.
	Shadow bool
}

// Source says where a decision comes from.
type Source uint8

const (
	NoSource     Source = iota // nowhere: there is an error to which the fail policy does not apply
	FromCredits                // credits in hand
	FromExchange               // an answer of the cluster for which Check waited
	FromRefusal                // an earlier answer of the coordinator
	FromFail                   // the fail policy
)

func (s Source) String() string {
	switch s {
	case FromCredits:
		return "credits"
	case FromExchange:
		return "exchange"
	case FromRefusal:
		return "refusal"
	case FromFail:
		return "fail-policy"
	}
	return "none"
}

// An keyStatus is the newest answer of the cluster about a key, except for Key.left. It is never
// changed, so several keys may share it.
type keyStatus struct {
	err         error // why the cluster refused the ask; the rest is 0 then
	exhausted   bool  // requests are denied until retryAt, unless credits are returned
	minDenied   int64 // but only those for so many units or more
	limit       escrow.Credits
	end         clock.Millis // of the window, on the cluster clock
	windowEndAt clock.Nanos  // reading at which the window ends, about
	retryAt     clock.Nanos
	windowLen   clock.Millis // by the policy, 0 for calendar windows
	receivedAt  clock.Nanos  // reading when the answer arrived
}

// internStatus returns an answer with these fields. In one exchange most keys of a policy get equal
// answers, so one serves them all. Call it with Edge.mu held.
func (l *Limiter) internStatus(exhausted bool, limit escrow.Credits, end, length clock.Millis, rollAt, at clock.Nanos) *keyStatus {
	if a := l.lastStatus; a == nil || a.exhausted != exhausted || a.limit != limit || a.end != end || a.windowLen != length || a.windowEndAt != rollAt ||
		a.receivedAt != at {
		l.lastStatus = &keyStatus{exhausted: exhausted, limit: limit, end: end, windowLen: length, windowEndAt: rollAt, retryAt: rollAt, receivedAt: at}
	}
	return l.lastStatus
}

// exhausted reports whether the newest answer says that n units cannot be had yet.
func (k *Key) exhausted(at clock.Nanos, n int64) bool {
	a := k.status.Load()
	return a != nil && a.exhausted && n >= a.minDenied && at < a.retryAt
}

// held returns the credits that can be spent at a reading.
func (k *Key) held(at clock.Nanos) escrow.Credits {
	if l := k.lease.Load(); l != nil && !l.Expired(at) {
		return l.Left()
	}
	return 0
}

// decision returns a decision with the state of the key at a reading. held is
// how many credits are left.
func (k *Key) decision(at clock.Nanos, allowed bool, from Source, held escrow.Credits) (d Decision) {
	a := k.status.Load()
	if a == nil || a.err != nil {
		d.Allowed, d.Source, d.Held = allowed, from, int64(held)
		if l := k.lease.Load(); l != nil && allowed {
			d.ResetAt = time.UnixMilli(int64(l.Window().End))
		}
		return d
	}
	return a.decision(at, allowed, from, held, escrow.Credits(k.left.Load()))
}

// decision returns a decision with what an answer says. left could still be granted.
func (a *keyStatus) decision(at clock.Nanos, allowed bool, from Source, held, left escrow.Credits) (d Decision) {
	d.Allowed, d.Source, d.Held = allowed, from, int64(held)
	d.Limit, d.Left = int64(a.limit), int64(left)
	d.Remaining = int64(min(left+held, a.limit))
	d.ResetAt = time.UnixMilli(int64(a.end))
	d.ResetAfter = time.Duration(max(0, a.windowEndAt-at))
	d.Window = time.Duration(a.windowLen) * time.Millisecond
	if !allowed {
		d.RetryAfter = max(time.Duration(a.retryAt-at), time.Millisecond)
	}
	return d
}
