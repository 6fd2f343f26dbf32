package edge

import "errors"

// These errors report that the edge could not get a decision from the cluster, or the state of
// slots and permits. A rate limit denial is a [Decision], not an error.
var (
	// ErrUnavailable means that the key has no credits and the cluster has not responded for
	// Config.UnavailableAfter, or is a region that is cut off from its parent. The fail policy
	// decided the request.
	ErrUnavailable = errors.New("the cluster is unreachable and the edge has no credits")
	// ErrOtherCluster means that the response came from a different cluster than the one this edge
	// belongs to. An error that wraps it also wraps ErrUnavailable. See Config.ClusterID.
	ErrOtherCluster = errors.New("a different cluster responded")
	// ErrClosed means that the edge has been closed.
	ErrClosed = errors.New("the edge is closed")
	// ErrReplaced means that another process uses the same EdgeID, and has taken it over from this
	// edge twice within a minute. This edge spends the credits that it still holds, and then denies
	// requests. It reclaims the EdgeID after a minute.
	ErrReplaced = errors.New("another process runs with this edge_id")
	// ErrFull means that a Guard has no capacity for the request and the caller may not wait any
	// longer, or that Semaphore.TryAcquire would have to wait.
	ErrFull = errors.New("the concurrency limit is reached")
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
	// ErrUnknownPolicy means that the cluster has no policy with this name. The edge caches the
	// error for about a second, or until the policies change.
	ErrUnknownPolicy = errors.New("unknown policy")
	// ErrInvalid means that an argument, such as the policy name, the key or n, is out of range.
	ErrInvalid = errors.New("out of range")
	// ErrTooManyKeys means that the edge already has Config.MaxKeys keys and cannot evict any of
	// them yet, or that it already has limiters or meters for 10,000 policies.
	ErrTooManyKeys = errors.New("too many keys at this edge")
	// ErrContended means that the cluster kept granting credits, but until the edge's timeout they
	// were always taken by other requests first or had expired on arrival. Credits expire on
	// arrival if the policy's window is shorter than a round trip to the cluster.
	ErrContended = errors.New("the granted credits were spent or expired before the request could use them")
	// ErrExhausted means that the cluster has reached one of its capacity limits: the number of
	// keys of the policy, or the number of holders of the budget.
	ErrExhausted = errors.New("a capacity limit of the cluster is reached")
	// ErrUnsupported means that the policy does not support the operation, for example Debit on a
	// policy without a token budget, or Check on a concurrency policy.
	ErrUnsupported = errors.New("the policy does not support this operation")
	// ErrRefused means that the cluster rejected the request for a reason that no other error of
	// this package covers, such as a missing permission.
	ErrRefused = errors.New("refused by the cluster")
)
