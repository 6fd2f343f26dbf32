// Package reason lists the error reasons and the metadata keys of tkcoord's gRPC services.
//
// A node attaches a google.rpc.ErrorInfo detail to the errors that it returns. Programs should act
// on the reason in that detail, because the text of a status is meant for people, and a proxy
// between the client and the node can produce any status code.
//
//	if reason.Of(err) == reason.UnknownPolicy {
//		// The request names a policy that the cluster does not have.
//	}
package reason

import (
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/status"
)

// Domain is the domain of every ErrorInfo detail that a node sends.
const Domain = "tkcoord"

// These reasons mean that the request itself was rejected.
const (
	// Invalid means that a field is out of range. A BadRequest detail names the field.
	Invalid = "INVALID"
	// TooLarge means that the request exceeds a size limit, such as that of one log entry.
	TooLarge = "TOO_LARGE"
	// UnknownPolicy means that the cluster has no policy with the requested name.
	UnknownPolicy = "UNKNOWN_POLICY"
	// UnknownPlan means that the policy has no plan with the requested name.
	UnknownPlan = "UNKNOWN_PLAN"
	// Unsupported means that the policy does not support the requested operation.
	Unsupported = "UNSUPPORTED"
	// RefundNotAllowed means that the policy does not let applications reset or refund its keys, or that no
	// policy of an undoable check could take its units back.
	RefundNotAllowed = "REFUND_NOT_ALLOWED"
	// HomeUnreachable means that a reset, a refund or a revocation has failed, because the key's home region does not answer.
	HomeUnreachable = "HOME_UNREACHABLE"
	// LeasedElsewhere means that a key's billing period cannot change yet, because the key still has leases or a home from before its
	// policy got billingPeriods. Nothing has changed, and the same request succeeds once those have come back.
	LeasedElsewhere = "LEASED_ELSEWHERE"
	// NotCounted means that a cost which was already incurred cannot be counted, for example because the policy has no room for the key.
	NotCounted = "NOT_COUNTED"
	// Exhausted means that a table of the cluster is full, such as the keys of a policy.
	Exhausted = "EXHAUSTED"
	// IdempotencyKeyReused means that the idempotency key was already used for a different request.
	IdempotencyKeyReused = "IDEMPOTENCY_KEY_REUSED"
	// ReferenceReused means that the reference of a top-up or a refund was already used with another amount or window.
	ReferenceReused = "REFERENCE_REUSED"
	// UnknownReference means that the key has no top-up with the reference, or that the cluster no longer remembers it.
	UnknownReference = "UNKNOWN_REFERENCE"
	// UnknownReservation means that a settlement names no reservation that its caller has made, or one that
	// ended too long ago.
	UnknownReservation = "UNKNOWN_RESERVATION"
	// AlreadySettled means that the reservation was already settled with other costs.
	AlreadySettled = "ALREADY_SETTLED"
	// Undone means that the request was undone, so that it is not executed again under the same ID.
	Undone = "UNDONE"
	// NotHeld means that a revocation names a fencing token under which no permits and no slot are held.
	NotHeld = "NOT_HELD"
	// OtherCluster means that the request is addressed to a different cluster. See ClusterIDKey.
	OtherCluster = "OTHER_CLUSTER"
	// Forbidden means that the caller's role does not allow the request.
	Forbidden = "FORBIDDEN"
	// Reconnect means that the caller's credentials have changed or expired, so that the caller
	// must open a new connection. A request that is rejected for this reason was not executed.
	Reconnect = "RECONNECT"
)

// These reasons mean that the cluster could not decide the request.
const (
	// NotLeader means that the node could not reach a leader. The request was not executed, and
	// can be sent to another node. See LeaderKey.
	NotLeader = "NOT_LEADER"
	// ClusterUnreachable means that an edge process has had no contact with its cluster for longer than an election takes. The
	// request was not executed. Another edge may still decide it, but a retry at this edge does not help for now.
	ClusterUnreachable = "CLUSTER_UNREACHABLE"
	// NotServing means that the node is not ready, has an alarm or is shutting down. See LeaderKey.
	NotServing = "NOT_SERVING"
	// Overloaded means that a node shed the request, because the caller sends more than its share of
	// what the cluster can serve. The request was not executed. See RetryDelay.
	Overloaded = "OVERLOADED"
	// NoSpace means that too many nodes are short of disk space. The request was not executed.
	NoSpace = "NO_SPACE"
	// OutcomeUnknown means that the request may or may not have been executed.
	OutcomeUnknown = "OUTCOME_UNKNOWN"
)

// These reasons end the session of an edge or a region.
const (
	// SessionEnded means that the cluster no longer has the session.
	SessionEnded = "SESSION_ENDED"
	// EdgeReplaced means that another process has opened a session under the same edge ID.
	EdgeReplaced = "EDGE_REPLACED"
	// ClusterRecovered means that the cluster was recovered or restored from a backup after the
	// session began. See GenerationKey.
	ClusterRecovered = "CLUSTER_RECOVERED"
)

// These reasons refuse an item of a batch, which the sender must then put into a new batch.
const (
	// SequenceEpoch means that the batch does not have the current epoch of its sequence. See
	// EpochKey and LevelKey.
	SequenceEpoch = "SEQUENCE_EPOCH"
	// BatchReused means that the batch was acknowledged, or that its number belongs to another batch.
	BatchReused = "BATCH_REUSED"
)

// These reasons occur only in administrative requests.
const (
	// PolicyVersion means that the policies are not at the version that the request expects.
	PolicyVersion = "POLICY_VERSION"
	// ForgetsUsage means that a change of policies would forget usage or key records, and that the request
	// does not accept that.
	ForgetsUsage = "FORGETS_USAGE"
	// PolicyFile means that the node takes its policies from a file, and that the change would not make them equal to that file.
	PolicyFile = "POLICY_FILE"
	// UnknownVersion means that the history does not have the requested version of the policies.
	UnknownVersion = "UNKNOWN_VERSION"
	// ClusterVersion means that the cluster version, or a voter's version, does not allow the request.
	ClusterVersion = "CLUSTER_VERSION"
	// TransferFailed means that a leadership transfer did not complete.
	TransferFailed = "TRANSFER_FAILED"
	// Ambiguous means that the node name in the request matches several members.
	Ambiguous = "AMBIGUOUS"
	// Quorum means that the membership change would cost the cluster its quorum.
	Quorum = "QUORUM"
)

// These reasons occur only in a tree of regions.
const (
	// ParentUnreachable means that the region needs its parent to decide, and cannot reach it.
	ParentUnreachable = "PARENT_UNREACHABLE"
	// DeadlineTooShort means that the region needs its parent to decide, and that the parent's reply
	// would arrive after the request's deadline. The request was not executed.
	DeadlineTooShort = "DEADLINE_TOO_SHORT"
	// Forward means that only the root can decide the request. A client sees it only if the node has no
	// link to a parent.
	Forward = "FORWARD"
	// Region means that the request does not fit the cluster's position in its tree.
	Region = "REGION"
	// RegionDestroyed means that the parent has declared the calling region destroyed.
	RegionDestroyed = "REGION_DESTROYED"
)

// These are the keys in the metadata of an ErrorInfo detail.
const (
	// LeaderKey holds the leader's gRPC address. It is absent if the node knows no leader.
	LeaderKey = "leader"
	// AdviceKey holds the part of the error's message that tells an operator what to do, with one line
	// for each piece of advice. It is absent if the node has no advice apart from the message.
	AdviceKey = "advice"
	// ClusterIDKey holds the ID of the cluster that answered.
	ClusterIDKey = "cluster_id"
	// GenerationKey holds the cluster's current generation, in decimal.
	GenerationKey = "generation"
	// EpochKey holds the current epoch of a sequence of batches, in decimal.
	EpochKey = "epoch"
	// LevelKey says which cluster an epoch belongs to, in decimal: 0 is the cluster that answered, 1
	// is its parent, and so on.
	LevelKey = "level"
)

// Info returns the ErrorInfo detail of an error that a node returned, or nil if err has no detail
// in Domain. The getters of the result may be called on nil.
func Info(err error) *errdetails.ErrorInfo {
	for _, d := range status.Convert(err).Details() {
		if info, ok := d.(*errdetails.ErrorInfo); ok && info.Domain == Domain {
			return info
		}
	}
	return nil
}

// Of returns the reason of an error that a node returned, or "" if err has none.
func Of(err error) string { return Info(err).GetReason() }

// IsOutcomeUnknown reports whether a request that was sent, and that failed with the reason why, may have been executed. A node that
// attaches any reason other than OutcomeUnknown has not executed the request. An error without a reason did not come from a node.
func IsOutcomeUnknown(why string) bool { return why == "" || why == OutcomeUnknown }

// Leader returns the leader's gRPC address from an error that a node returned, or "" if err has none.
func Leader(err error) string { return Info(err).GetMetadata()[LeaderKey] }

// RetryDelay returns how long a node has asked the caller to wait before it sends more requests, or
// 0 if err has no google.rpc.RetryInfo detail. Every error with the reason Overloaded has one.
// Callers should add random jitter, so that they do not all return at the same moment.
func RetryDelay(err error) time.Duration {
	for _, d := range status.Convert(err).Details() {
		if info, ok := d.(*errdetails.RetryInfo); ok {
			return max(0, info.GetRetryDelay().AsDuration())
		}
	}
	return 0
}
