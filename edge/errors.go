package edge

import "errors"

// Errors of Check when it could not get a decision. A denial is a decision and
// not an error.
var (
	// ErrUnavailable: the coordinator did not answer for longer than
	// Config.UnavailableAfter, and the key has no credits. The fail policy decided.
	ErrUnavailable = errors.New("no coordinator and no credits")
	// ErrOtherCluster: what answers is another cluster than the one this edge
	// belongs to. It is joined with ErrUnavailable, see Config.ClusterID.
	ErrOtherCluster = errors.New("another cluster answers")
	// ErrClosed: the edge was closed.
	ErrClosed = errors.New("the edge is closed")
	// ErrReplaced: another process uses the same EdgeID, and took it from this
	// edge twice within a minute. This edge spends what it still holds and then
	// denies. It takes the EdgeID back after a minute.
	ErrReplaced = errors.New("another process runs with this edge_id")
	// ErrFull: a Guard has no room for the request, and the caller may not wait any longer; or
	// Semaphore.TryAcquire would have to wait.
	ErrFull = errors.New("the concurrency limit is reached")
	// ErrLost: permits or a share were not renewed in time, or the cluster has taken them back. Others may hold
	// them.
	ErrLost = errors.New("the permits are lost")
	// ErrReleased: permits were given back.
	ErrReleased = errors.New("the permits were released")
)

// Errors of Check for requests that are always denied. The fail policy does not
// apply: neither a misspelt policy nor many invented keys may switch a limit
// off.
var (
	// ErrUnknownPolicy: the cluster has no such policy. The answer is remembered
	// for about a second, or until the policies change.
	ErrUnknownPolicy = errors.New("unknown policy")
	// ErrInvalid: the policy's name, the key or n is out of range.
	ErrInvalid = errors.New("out of range")
	// ErrTooManyKeys: the edge has Config.MaxKeys keys, and cannot forget any of
	// them yet.
	ErrTooManyKeys = errors.New("too many keys at this edge")
	// ErrContended: the cluster kept granting credits, but until the edge's timeout
	// other requests took them first, or they had expired when they arrived. The latter
	// happens if the policy's windows are shorter than a round trip to the cluster.
	ErrContended = errors.New("the granted credits were spent or expired before the request could use them")
	// ErrExhausted: a bound of the cluster is reached: keys of the policy, or
	// holders of the budget.
	ErrExhausted = errors.New("a bound of the cluster is reached")
	// ErrUnsupported: the policy does not serve this operation. Debit is for
	// meters, Check and Allow are for all that limit requests.
	ErrUnsupported = errors.New("not an operation of this policy")
	// ErrRefused: the cluster refused the request for a reason that this version
	// of the package does not know.
	ErrRefused = errors.New("refused by the cluster")
)
