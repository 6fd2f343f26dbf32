package edge

import (
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A Decision is the result of a rate limit check. All counts are in the units of the policy's
// budget.
type Decision struct {
	// Allowed is true if the request may proceed.
	Allowed bool
	// Reason says why the request was refused. It is also set if only the fail policy or shadow mode
	// allows the request. It is ReasonNone after an error to which the fail policy does not apply.
	Reason Reason
	// Limit is the key's limit for one window, which may be [Unlimited], or, under a fair share, the
	// tenant's fair share. In the decision of a concurrency limiter, it is the concurrency limit. It is 0 if the edge does not
	// know the limit yet, and in a decision that comes with an error from a limiter or meter.
	Limit int64
	// Remaining is how many more units can be admitted. After a top-up, it can exceed Limit. In the decision
	// of a concurrency limiter, it is how many more requests can be in flight.
	Remaining int64
	// FromBalance is how much of the cost the prepaid balance has paid that the policy names with `then`. For a whole stack, it
	// is the sum over the parts. Remaining includes what that balance has left.
	FromBalance int64
	// Held is the number of unspent credits that this edge holds.
	Held int64
	// ResetAt is the end of the window on the cluster clock (the root's, for a budget that is
	// leased through a region), and ResetAfter estimates the time until then. Each is zero if it is
	// unknown, and for a prepaid balance, which never resets.
	// Under a strategy without fixed windows, such as gcra, ResetAt is when the key has its whole
	// limit again, which a local decision estimates. A concurrency limiter sets ResetAt to the
	// current local time.
	ResetAt    time.Time
	ResetAfter time.Duration
	// ChargedAt is when the cost was counted, on the same clock as ResetAt; see [RefundOptions]. A local decision estimates it. It is
	// zero if there is nothing to refund: if the cost was not counted, or only by the fail policy or a fallback.
	ChargedAt time.Time
	// RetryAfter is how long the client should wait before it retries a denied request. With
	// ReasonLimit it is the shortest wait after which the request is admitted, unless other requests use
	// the key. It is 0 if waiting does not help: with ReasonTooLarge, ReasonInsufficientBalance and
	// ReasonBelowPrice, for a block or a recovery hold without an end, and with ReasonNone.
	RetryAfter time.Duration
	// Window is the length of the policy's fixed window. It is 0 for calendar windows, whose length
	// varies, for strategies without such windows, such as gcra, and for concurrency limiters. If
	// the policy has further windows, it is set only in a denial, for the window that is used up.
	Window time.Duration
	// WindowName names the further window of the policy that has denied the request, or would have
	// without shadow mode. It is empty for the policy's own limit and for a block.
	WindowName string
	// Source says how the edge reached the decision.
	Source Source
	// RemainingIsEstimate is false if Remaining is exact, which it is if the cluster has made the decision while
	// nobody held credits of the key. An estimate is too high by what others have admitted and this edge has not
	// learned of yet. If the cluster decides a request while the edge reports its usage, the estimate can also lack that
	// request until the edge's next report. Once an edge has a lease of a fixed window, its estimates do not rise unless the
	// key is adjusted.
	RemainingIsEstimate bool
	// Shadow is true if the request is allowed only because of shadow mode: that of a policy, of one of its
	// windows, or of the whole edge (Config.Shadow).
	Shadow bool
	// Unenforced is true if the counts and times describe a policy that is in shadow mode. Do not pass them on
	// to clients, which would slow down for a limit that denies nothing.
	Unenforced bool
	// Fallback is true if the cluster is a region that is cut off from the root, and the policy's fallback has decided. The counts
	// and times then describe the fallback, and the root never learns of the cost.
	Fallback bool
}

// Unlimited is the Decision.Limit of a key that has no limit.
const Unlimited = int64(escrow.MaxCredits)

// waitingNeverHelps reports whether d is a denial that only a change of the key or the policy can lift.
func (d *Decision) waitingNeverHelps() bool {
	return d.Reason.WaitingNeverHelps(d.RetryAfter != 0)
}

// properties returns the properties of the reason of d.
func (d *Decision) properties() *strategy.ReasonProperties { return strategy.PropertiesOf(d.Reason) }

// A Reason says why a request was refused. Its String method returns a name such as "LIMIT".
type Reason = strategy.Reason

// All reasons but the last two are denials, which [FailOpen] does not override.
const (
	// ReasonNone belongs to a request that its policy has admitted.
	ReasonNone = strategy.ReasonNone
	// ReasonLimit means that the limit is used up.
	ReasonLimit = strategy.ReasonLimit
	// ReasonTooLarge means that the cost exceeds the limit or the burst, so that waiting does not help.
	ReasonTooLarge = strategy.ReasonTooLarge
	// ReasonTooManyKeys means that the policy has had no room to count the key exactly.
	ReasonTooManyKeys = strategy.ReasonTooManyKeys
	// ReasonLeasedElsewhere means that the rest of the limit is leased to a holder that has not returned it, or that a
	// region which is cut off from the root may admit no more.
	ReasonLeasedElsewhere = strategy.ReasonLeasedElsewhere
	// ReasonFairShare means that the rest of a shared budget is kept for other tenants.
	ReasonFairShare = strategy.ReasonFairShare
	// ReasonRecovering means that the policy is on hold after a recovery of the cluster.
	ReasonRecovering = strategy.ReasonRecovering
	// ReasonBlocked means that the key is blocked, by an operator or because it has exceeded its limit.
	ReasonBlocked = strategy.ReasonBlocked
	// ReasonReserved means that open reservations hold the rest of the limit. They may be settled for less.
	ReasonReserved = strategy.ReasonReserved
	// ReasonInsufficientBalance means that the key's prepaid balance does not cover the cost. A top-up helps, and waiting does not.
	ReasonInsufficientBalance = strategy.ReasonInsufficientBalance
	// ReasonBelowPrice means that the request's value is below its price under Axes.Prices, so that waiting does not help.
	ReasonBelowPrice = strategy.ReasonBelowPrice
	// ReasonUnavailable means that the cluster did not decide in time, so the fail policy did.
	ReasonUnavailable = strategy.ReasonUnavailable
	// ReasonOverloaded means that the cluster shed the request, so the fail policy decided it.
	ReasonOverloaded = strategy.ReasonOverloaded
)

// undecidedRetryAfter is the RetryAfter of a request that the fail policy has denied.
const undecidedRetryAfter = time.Second

// A Source says how an edge reached a [Decision].
type Source uint8

const (
	// NoSource means that a check failed with an error to which the fail policy does not
	// apply.
	NoSource Source = iota
	// FromCredits means that the edge decided from the credits that it already held, or that a
	// concurrency limiter admitted the request.
	FromCredits
	// FromExchange means that the cluster decided the request.
	FromExchange
	// FromRefusal means that the edge repeated an earlier denial by the cluster, that the request
	// exceeds every possible limit or is below its price, or that a concurrency limiter rejected
	// the request, even with an error.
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

// A keyStatus summarizes the cluster's latest lease response for a key. It is immutable, so that several
// keys can share one.
type keyStatus struct {
	limit escrow.Credits
	// end is the end of the window on the cluster clock, or on the root's clock for a budget that
	// is leased through a region. Without fixed windows, it is when the key has its whole limit again.
	end clock.Millis
	// windowEndAt is the approximate end of the window, sentAt is when the request was sent, and
	// receivedAt is when the response arrived, all on the edge's clock.
	windowEndAt, sentAt, receivedAt clock.Nanos
	// windowLen is the length of the policy's window, or 0 for calendar windows. A strategy without fixed
	// windows has a refillTime instead.
	windowLen, refillTime clock.Millis
}

// clusterTime estimates the cluster clock at the time at on the edge's clock. The result is too early by the response's transit time,
// but not before the response was made, so it lies in the window of the credits that can be spent then.
func (s *keyStatus) clusterTime(at clock.Nanos) clock.Millis {
	untilEnd := s.windowEndAt - max(at, s.receivedAt)
	return s.end - clock.Millis((untilEnd+clock.NanosPerMilli-1)/clock.NanosPerMilli)
}

// internStatus returns a pointer to a copy of status. It reuses the limiter's previous keyStatus if
// that is equal, because most keys of a policy get the same values in one exchange. Edge.mu must be held.
func (l *Limiter) internStatus(status keyStatus) *keyStatus {
	if l.lastStatus == nil || *l.lastStatus != status {
		l.lastStatus = new(status)
	}
	return l.lastStatus
}

// held returns the number of credits that the key can spend at time at on the edge's clock.
func (k *Key) held(at clock.Nanos) escrow.Credits {
	if l := k.lease.Load(); l != nil && !l.Expired(at) {
		return l.Left()
	}
	return 0
}
