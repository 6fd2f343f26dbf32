package edge

import (
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A Decision is the result of a rate limit check. All counts are in the units of the policy's
// budget.
type Decision struct {
	// Allowed is true if the request may proceed.
	Allowed bool
	// Limit is the policy's limit for one window or, under a fairEscrow policy, the tenant's share
	// of it. In the decision of a guard, it is the concurrency limit. It is 0 if the edge does not
	// know the limit yet, and in a decision that comes with an error from a limiter or meter.
	Limit int64
	// Remaining estimates how many more units can be admitted in the window. It is Held + Left, but
	// at most Limit. In the decision of a guard, it estimates how many more requests can be in
	// flight.
	Remaining int64
	// Held is the number of unspent credits that this edge holds. Left is the number that the
	// cluster could still grant at its latest response. While a response is being applied, Left may
	// come from that response and the following fields from the previous one.
	Held, Left int64
	// ResetAt is the end of the window on the cluster clock (the root's, for a budget that is
	// leased through a region), and ResetAfter estimates the time until then. Each is zero if it is
	// unknown. A guard has no window, and sets ResetAt to the current local time.
	ResetAt    time.Time
	ResetAfter time.Duration
	// RetryAfter is how long the client should wait before it retries a denied request. It is 0 if
	// the request is within the limit, or if a limiter or meter denied it because of an error.
	RetryAfter time.Duration
	// Window is the length of the policy's window. It is 0 for calendar windows, whose length
	// varies, for decisions that the cluster made itself (strict policies, and debits without a
	// leased block), and for guards.
	Window time.Duration
	// Source says how the edge reached the decision.
	Source Source
	// Shadow is true if the request is allowed only because Config.Shadow is set.
	Shadow bool
}

// A Source says how an edge reached a [Decision].
type Source uint8

const (
	// NoSource means that a check or debit failed with an error to which the fail policy does not
	// apply.
	NoSource Source = iota
	// FromCredits means that the edge decided from the credits that it already held, or that a
	// guard admitted the request.
	FromCredits
	// FromExchange means that the request waited for a response from the cluster.
	FromExchange
	// FromRefusal means that the edge repeated an earlier denial by the cluster, that the request
	// exceeds the policy's whole limit, or that a guard rejected the request, even with an error.
	FromRefusal
	// FromFail means that the fail policy decided, because the cluster was unreachable or was a
	// region that could not reach its parent.
	FromFail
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

// A keyStatus summarizes the cluster's latest lease response for a key or, under a strict policy,
// its latest denial. It is immutable, so that several keys can share one. For that reason the
// remaining budget, which differs between keys, is kept in Key.grantable.
type keyStatus struct {
	// err is the error with which the cluster rejected the request. If it is set, only receivedAt
	// is also set.
	err error
	// exhausted is true if the cluster granted fewer credits than the key needed, or denied a
	// strict check. Requests without credits are then expected to be denied until retryAt, although
	// other edges may return credits earlier.
	exhausted bool
	// minDenied is the smallest request, in units, to which the denial applies. Smaller requests
	// are still sent to the cluster. It is 0 unless the policy is strict.
	minDenied int64
	limit     escrow.Credits
	// end is the end of the window on the cluster clock, or on the root's clock for a budget that
	// is leased through a region.
	end clock.Millis
	// windowEndAt is the approximate end of the window on the edge's clock.
	windowEndAt clock.Nanos
	// retryAt is when a denied request may succeed, on the edge's clock.
	retryAt clock.Nanos
	// windowLen is the length of the policy's window, or 0 for calendar windows and strict
	// policies.
	windowLen clock.Millis
	// receivedAt is when the response arrived, on the edge's clock.
	receivedAt clock.Nanos
}

// internStatus returns a keyStatus with the given fields. It reuses the limiter's previous
// keyStatus if that is equal, which saves allocations because most keys of a policy get the same
// values in one exchange. Edge.mu must be held.
func (l *Limiter) internStatus(
	exhausted bool, limit escrow.Credits, end, length clock.Millis, windowEndAt, receivedAt clock.Nanos,
) *keyStatus {
	if a := l.lastStatus; a == nil || a.exhausted != exhausted || a.limit != limit || a.end != end || a.windowLen != length ||
		a.windowEndAt != windowEndAt ||
		a.receivedAt != receivedAt {
		l.lastStatus = &keyStatus{
			exhausted:   exhausted,
			limit:       limit,
			end:         end,
			windowLen:   length,
			windowEndAt: windowEndAt,
			retryAt:     windowEndAt,
			receivedAt:  receivedAt,
		}
	}
	return l.lastStatus
}

// exhausted reports whether the cluster's latest response implies that a request for n units is
// still denied at time at.
func (k *Key) exhausted(at clock.Nanos, n int64) bool {
	status := k.status.Load()
	return status != nil && status.exhausted && n >= status.minDenied && at < status.retryAt
}

// held returns the number of credits that the key can spend at time at on the edge's clock.
func (k *Key) held(at clock.Nanos) escrow.Credits {
	if l := k.lease.Load(); l != nil && !l.Expired(at) {
		return l.Left()
	}
	return 0
}

// decision builds a Decision from the key's latest status. at is the current time on the edge's
// clock, and held is the number of credits that the key has left.
func (k *Key) decision(at clock.Nanos, allowed bool, from Source, held escrow.Credits) (d Decision) {
	status := k.status.Load()
	if status == nil || status.err != nil {
		d.Allowed, d.Source, d.Held = allowed, from, int64(held)
		if l := k.lease.Load(); l != nil && allowed {
			d.ResetAt = time.UnixMilli(int64(l.Window().End))
		}
		return d
	}
	return status.decision(at, allowed, from, held, escrow.Credits(k.grantable.Load()))
}

// decision builds a Decision from this status. held is the number of credits that the key has left,
// and grantable is the number that the cluster could still grant.
func (a *keyStatus) decision(at clock.Nanos, allowed bool, from Source, held, grantable escrow.Credits) (d Decision) {
	d.Allowed, d.Source, d.Held = allowed, from, int64(held)
	d.Limit, d.Left = int64(a.limit), int64(grantable)
	d.Remaining = int64(min(grantable+held, a.limit))
	d.ResetAt = time.UnixMilli(int64(a.end))
	d.ResetAfter = time.Duration(max(0, a.windowEndAt-at))
	d.Window = time.Duration(a.windowLen) * time.Millisecond
	if !allowed {
		d.RetryAfter = max(time.Duration(a.retryAt-at), time.Millisecond)
	}
	return d
}
