// Package rpc serves the gRPC services of a node, which are called its doors.
// It translates requests into commands and results into responses, passes calls
// on from a follower to the leader, and has the one table of error codes.
package rpc

import (
	"context"
	"errors"
	"log/slog"
	"strconv"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// codeOf maps errors to codes. The first match wins, so an outcome that is
// unknown comes before the context error it wraps.
var codeOf = []struct {
	err    error
	code   codes.Code
	reason string
}{
	{transport.ErrOutcomeUnknown, codes.Unknown, reason.OutcomeUnknown},          // it may still commit: ask again, totals make that safe
	{transport.ErrNotHandedOver, codes.FailedPrecondition, reason.NotHandedOver}, // trying again at once may hold others up
	{transport.ErrNotLeader, codes.Unavailable, reason.NotLeader},                // nothing was proposed: retry elsewhere
	{transport.ErrOverloaded, codes.ResourceExhausted, reason.Overloaded},
	{transport.ErrTooLarge, codes.InvalidArgument, reason.TooLarge},
	{context.DeadlineExceeded, codes.DeadlineExceeded, ""}, // nothing was proposed
	{context.Canceled, codes.Canceled, ""},
	{transport.ErrNotProposed, codes.Unavailable, reason.NotLeader},
	{errNotServing, codes.Unavailable, reason.NotServing},
	{fsm.ErrReplaced, codes.Aborted, reason.EdgeReplaced},
	{fsm.ErrSession, codes.Aborted, reason.SessionEnded},
	{fsm.ErrExhausted, codes.ResourceExhausted, reason.Exhausted},
	{fsm.ErrVersion, codes.FailedPrecondition, reason.PolicyVersion},
	{fsm.ErrOtherRequest, codes.InvalidArgument, reason.OtherRequest},
	{fsm.ErrUnknownPolicy, codes.NotFound, reason.UnknownPolicy},
	{fsm.ErrUnsupported, codes.Unimplemented, reason.Unsupported},
	{fsm.ErrParentAway, codes.Unavailable, reason.ParentUnreachable},
	{fsm.ErrForward, codes.Unavailable, reason.Forward},
	{fsm.ErrDestroyed, codes.FailedPrecondition, reason.RegionDestroyed},
	{fsm.ErrRegion, codes.FailedPrecondition, reason.Region},
	{transport.ErrLevel, codes.FailedPrecondition, reason.ClusterVersion},
	{transport.ErrOldVoter, codes.FailedPrecondition, reason.ClusterVersion},
	{transport.ErrNotFounded, codes.FailedPrecondition, ""},
	{transport.ErrUnknownMember, codes.NotFound, ""},
	{transport.ErrTransferring, codes.FailedPrecondition, reason.Transferring},
	{transport.ErrAmbiguous, codes.InvalidArgument, reason.Ambiguous},
	{transport.ErrQuorum, codes.FailedPrecondition, reason.Quorum},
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
			&errdetails.ErrorInfo{Reason: reason.Invalid, Domain: reason.Domain},
			&errdetails.BadRequest{FieldViolations: []*errdetails.BadRequest_FieldViolation{{Field: field.Field, Description: err.Error()}}})
	}
	if g, ok := errors.AsType[*fsm.GenerationError](err); ok {
		return detailed(codes.Aborted, err.Error(), &errdetails.ErrorInfo{Reason: reason.ClusterRecovered, Domain: reason.Domain, Metadata: map[string]string{
			reason.GenerationKey: strconv.FormatUint(g.Current, 10), reason.LearnsKey: strconv.FormatBool(g.Learns),
		}})
	}
	for _, c := range codeOf {
		if !errors.Is(err, c.err) {
			continue
		}
		info := &errdetails.ErrorInfo{Reason: c.reason, Domain: reason.Domain}
		if c.code == codes.Unavailable && leader != "" {
			info.Metadata = map[string]string{reason.LeaderKey: leader}
		}
		return detailed(c.code, err.Error(), info)
	}
	log.Error("request failed", "err", err)
	return status.Error(codes.Internal, "internal error, see the node's log")
}
