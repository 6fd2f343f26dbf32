// Package rpc serves the gRPC services of a node, which are called its doors.
// It translates requests into commands and results into responses, passes calls
// on from a follower to the leader, and has the one table of error codes.
package rpc

import (
	"context"
	"errors"
	"log/slog"
	"strconv"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// Domain is the domain of every ErrorInfo detail.
const Domain = "tkcoord"

// Reasons of an ErrorInfo, for programs. The text of a status is for people.
const (
	ReasonSessionEnded  = "SESSION_ENDED"
	ReasonEdgeReplaced  = "EDGE_REPLACED"
	ReasonOtherCluster  = "OTHER_CLUSTER"     // with the metadata cluster_id
	ReasonRecovered     = "CLUSTER_RECOVERED" // with the metadata generation and learns
	ReasonExhausted     = "EXHAUSTED"
	ReasonUnknownPolicy = "UNKNOWN_POLICY"
	ReasonVersion       = "POLICY_VERSION"
	ReasonLevel         = "LEVEL"
	ReasonNotLeader     = "NOT_LEADER"
	ReasonNotServing    = "NOT_SERVING"
	ReasonOverloaded    = "OVERLOADED"
	ReasonTooLarge      = "TOO_LARGE"
	ReasonUnknown       = "OUTCOME_UNKNOWN"
	ReasonNotHandedOver = "NOT_HANDED_OVER"
	ReasonTransferring  = "TRANSFERRING"
	ReasonAmbiguous     = "AMBIGUOUS"
	ReasonQuorum        = "QUORUM"
	ReasonInvalid       = "INVALID"
	ReasonUnsupported   = "UNSUPPORTED"
	ReasonForbidden     = "FORBIDDEN"        // the caller's role does not allow it
	ReasonReconnect     = "RECONNECT"        // the caller's credentials have changed or expired; a refused call was not executed
	ReasonParentAway    = "PARENT_AWAY"      // this region cannot decide without its parent
	ReasonForward       = "FORWARD"          // the root decides this, and this node has no parent to ask
	ReasonRegion        = "REGION"           // it does not fit the place of a cluster in its tree
	ReasonDestroyed     = "REGION_DESTROYED" // the parent has declared the calling region destroyed
	ReasonOtherRequest  = "OTHER_REQUEST"    // the idempotency key was used for another one
)

// codeOf maps errors to codes. The first match wins, so an outcome that is
// unknown comes before the context error it wraps.
var codeOf = []struct {
	err    error
	code   codes.Code
	reason string
}{
	{transport.ErrOutcomeUnknown, codes.Unknown, ReasonUnknown},                 // it may still commit: ask again, totals make that safe
	{transport.ErrNotHandedOver, codes.FailedPrecondition, ReasonNotHandedOver}, // trying again at once may hold others up
	{transport.ErrNotLeader, codes.Unavailable, ReasonNotLeader},                // nothing was proposed: retry elsewhere
	{transport.ErrOverloaded, codes.ResourceExhausted, ReasonOverloaded},
	{transport.ErrTooLarge, codes.InvalidArgument, ReasonTooLarge},
	{context.DeadlineExceeded, codes.DeadlineExceeded, ""}, // nothing was proposed
	{context.Canceled, codes.Canceled, ""},
	{transport.ErrNotProposed, codes.Unavailable, ReasonNotLeader},
	{errNotServing, codes.Unavailable, ReasonNotServing},
	{fsm.ErrReplaced, codes.Aborted, ReasonEdgeReplaced},
	{fsm.ErrSession, codes.Aborted, ReasonSessionEnded},
	{fsm.ErrExhausted, codes.ResourceExhausted, ReasonExhausted},
	{fsm.ErrVersion, codes.FailedPrecondition, ReasonVersion},
	{fsm.ErrOtherRequest, codes.InvalidArgument, ReasonOtherRequest},
	{fsm.ErrUnknownPolicy, codes.NotFound, ReasonUnknownPolicy},
	{fsm.ErrUnsupported, codes.Unimplemented, ReasonUnsupported},
	{fsm.ErrParentAway, codes.Unavailable, ReasonParentAway},
	{fsm.ErrForward, codes.Unavailable, ReasonForward},
	{fsm.ErrDestroyed, codes.FailedPrecondition, ReasonDestroyed},
	{fsm.ErrRegion, codes.FailedPrecondition, ReasonRegion},
	{transport.ErrLevel, codes.FailedPrecondition, ReasonLevel},
	{transport.ErrOldVoter, codes.FailedPrecondition, ReasonLevel},
	{transport.ErrNotFounded, codes.FailedPrecondition, ""},
	{transport.ErrUnknownMember, codes.NotFound, ""},
	{transport.ErrTransferring, codes.FailedPrecondition, ReasonTransferring},
	{transport.ErrAmbiguous, codes.InvalidArgument, ReasonAmbiguous},
	{transport.ErrQuorum, codes.FailedPrecondition, ReasonQuorum},
}

// errNotServing: there is an alarm for this node, or it is shutting down.
var errNotServing = errors.New("this node does not serve")

// toStatus translates an error into a status; nil stays nil. leader is the
// address to try instead, "" if none is known. An error that is not in codeOf
// becomes Internal, and its text is only logged.
func toStatus(err error, leader string, log *slog.Logger) error {
	if err == nil {
		return nil
	}
	if _, ok := status.FromError(err); ok {
		return err // from the leader, or made for the wire already
	}
	if field, ok := errors.AsType[*fsm.FieldError](err); ok {
		return detailed(codes.InvalidArgument, err.Error(),
			&errdetails.ErrorInfo{Reason: ReasonInvalid, Domain: Domain},
			&errdetails.BadRequest{FieldViolations: []*errdetails.BadRequest_FieldViolation{{Field: field.Field, Description: err.Error()}}})
	}
	if g, ok := errors.AsType[*fsm.GenerationError](err); ok {
		return detailed(codes.Aborted, err.Error(), &errdetails.ErrorInfo{Reason: ReasonRecovered, Domain: Domain, Metadata: map[string]string{
			"generation": strconv.FormatUint(g.Current, 10), "learns": strconv.FormatBool(g.Learns),
		}})
	}
	for _, c := range codeOf {
		if !errors.Is(err, c.err) {
			continue
		}
		info := &errdetails.ErrorInfo{Reason: c.reason, Domain: Domain}
		if c.code == codes.Unavailable && leader != "" {
			info.Metadata = map[string]string{"leader": leader}
		}
		return detailed(c.code, err.Error(), info)
	}
	log.Error("request failed", "err", err)
	return status.Error(codes.Internal, "internal error, see the node's log")
}
