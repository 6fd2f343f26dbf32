package edge

import (
	"context"
	"errors"
	"fmt"
)

// These errors report that the edge could not get a decision from the cluster, or the state of
// slots and permits. A rate limit denial is a [Decision], not an error.
var (
	// ErrUnavailable means that the request needed the cluster and got no usable response: attempts
	// have been failing or timing out for Config.UnavailableAfter, or the cluster is a region that
	// is cut off from its parent. Such a region responds at once, and the edge does not retry the
	// request. A rejection for a bound or a permission is not an outage; see
	// ErrExhausted and ErrRefused. At a limiter or meter, the fail policy decided the request. A concurrency limiter or
	// semaphore that returns this error has granted nothing.
	ErrUnavailable = errors.New("the cluster is unreachable")
	// ErrOtherCluster means that the response came from a different cluster than the one this edge
	// belongs to. An error that wraps it also wraps ErrUnavailable. See Config.ClusterID.
	ErrOtherCluster = errors.New("a different cluster responded")
	// ErrOverloaded means that the cluster receives more calls than it can serve. It has refused
	// the request, or the edge has held the request back after other refusals. An error that wraps
	// ErrOverloaded also wraps ErrUnavailable.
	ErrOverloaded = errors.New("the cluster is overloaded")
	// ErrParentUnreachable means that the cluster is a region that needs its parent for the request,
	// and is cut off from it. An error that wraps ErrParentUnreachable also wraps ErrUnavailable.
	ErrParentUnreachable = errors.New("the region is cut off from its parent")
	// ErrClosed means that the edge has been closed.
	ErrClosed = errors.New("the edge is closed")
	// ErrReplaced means that another process uses the same EdgeID, and has taken it over again less
	// than a minute after this edge reclaimed it. This edge spends the credits that it still holds,
	// and then makes only strict checks, while its concurrency limiters fail with this error. It
	// reclaims the EdgeID when that minute is over.
	ErrReplaced = errors.New("another process runs with this edge_id")
	// ErrFull means that a ConcurrencyLimiter has no capacity for the request and the caller may
	// not wait any longer, or that Semaphore.TryAcquire would have to wait.
	ErrFull = errors.New("the concurrency limit is reached")
	// ErrBlocked means that a ConcurrencyLimiter or a Semaphore has rejected a request because an
	// operator has blocked its key. Slots and permits that the key already holds stay valid.
	ErrBlocked = errors.New("the key is blocked")
	// ErrLost means that permits or a concurrency share were not renewed in time, or that the
	// cluster has revoked them. Other processes may hold them now.
	ErrLost = errors.New("the permits are lost")
	// ErrReleased is the cause of a context that ended because its permit or slot was released.
	ErrReleased = errors.New("the permits were released")
)

// Requests that fail with these errors are denied, unless Config.Shadow is set. The fail policy
// does not apply, so that neither a misspelled policy name nor a flood of made-up keys can disable
// a limit.
var (
	// ErrUnknownPolicy means that the cluster has no policy with this name. Limiters and
	// concurrency limiters cache the error briefly, typically for up to a second, or until the
	// policies change.
	ErrUnknownPolicy = errors.New("unknown policy")
	// ErrUnknownPlan means that the request names a plan that its policy does not have.
	ErrUnknownPlan = errors.New("unknown plan")
	// ErrInvalid means that an argument, such as the policy name, the key or n, is out of range or
	// malformed. [Edge.ConcurrencyLimiter] also returns it for a concurrency limiter that exists
	// with other options.
	ErrInvalid = errors.New("invalid argument")
	// ErrExhausted means that the cluster has reached a bound on the size of its state, such as the
	// number of keys of a concurrency limit, of holders of a share, of semaphore tickets, of
	// waiting requests, or of open reservations. It does not mean that a rate limit was reached. A rate limit or a meter
	// that has reached maxKeys still decides requests, as its onMaxKeys says.
	ErrExhausted = errors.New("a capacity limit of the cluster is reached")
	// ErrNotCounted means that a cost which was already incurred is not counted: the policy has no room for the key, the key's
	// usage would exceed 2^53-1, the paid window of a reservation is no longer kept, or the fail policy has admitted the reservation.
	// In the first two cases, the call may be repeated.
	ErrNotCounted = errors.New("the cost was not counted")
	// ErrUnsupported means that the policy does not support the operation, for example Check on a concurrency
	// policy, or Acquire on a rate limit.
	ErrUnsupported = errors.New("the policy does not support this operation")
	// ErrRefused means that the cluster rejected the request for a reason that no other error of
	// this package covers, such as a missing permission.
	ErrRefused = errors.New("refused by the cluster")
)

// These errors end a call of [Keys] that has changed nothing.
var (
	// ErrUnknownReference means that the key has no top-up with the reference, or that the cluster no longer remembers it.
	ErrUnknownReference = errors.New("unknown reference")
	// ErrReferenceReused means that the reference was used with another amount or window. The error also matches [ErrInvalid].
	ErrReferenceReused = fmt.Errorf("the reference was used for another request: %w", ErrInvalid)
)

// These errors end a call of [Reservation.Settle] or [Edge.Settle] that has changed nothing.
var (
	// ErrUnknownReservation means that the ID is unknown, belongs to another caller, or names a reservation
	// that ended more than 10 minutes ago.
	ErrUnknownReservation = errors.New("unknown reservation")
	// ErrSettled means that the reservation has already been settled with other costs.
	ErrSettled = errors.New("the reservation is already settled")
)

// These errors end a call of [Limiter.Wait] whose request was denied.
var (
	// ErrNeverAllowed means that waiting does not help: the cost exceeds the key's limit, burst or prepaid
	// balance, or the key's block or recovery hold has no end.
	ErrNeverAllowed = errors.New("the request can never be admitted")
	// ErrDeadlineTooSoon means that the request cannot be admitted before the deadline of its context. It
	// wraps context.DeadlineExceeded, although that deadline has not passed yet. In a region, a
	// check also fails with it if it needs the root and has less time than the round trip.
	ErrDeadlineTooSoon = fmt.Errorf("%w before the request could be admitted", context.DeadlineExceeded)
)
