// Package rpc serves the gRPC services of a node, which are called its doors.
// It translates requests into commands and results into responses, passes calls
// on from a follower to the leader, and has the one table of error codes.
package rpc

import (
	"context"
	"errors"
	"log/slog"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/wire"
	"github.com/tkcoord/tkcoord/transport"
	"github.com/tkcoord/tkcoord/transport/membership"
)

// codeOf maps errors to codes. The first match wins, so an outcome that is
// unknown comes before the context error it wraps.
var codeOf = slices.Concat(wire.ErrorTable{
	// The command may still commit. Repeating an exchange is safe, because it reports totals.
	{Err: transport.ErrOutcomeUnknown, Code: codes.Unknown, Reason: reason.OutcomeUnknown},
	// An immediate retry could delay other requests.
	{Err: membership.ErrNotHandedOver, Code: codes.FailedPrecondition, Reason: reason.TransferFailed},
	// Nothing was proposed, so the client can retry at another node.
	{Err: transport.ErrNotLeader, Code: codes.Unavailable, Reason: reason.NotLeader},
	{Err: transport.ErrOverloaded, Code: codes.ResourceExhausted, Reason: reason.Overloaded},
	{Err: transport.ErrTooLarge, Code: codes.InvalidArgument, Reason: reason.TooLarge},
	// Nothing was proposed.
	{Err: context.DeadlineExceeded, Code: codes.DeadlineExceeded},
	{Err: context.Canceled, Code: codes.Canceled},
	{Err: transport.ErrNotProposed, Code: codes.Unavailable, Reason: reason.NotLeader},
	{Err: errNotServing, Code: codes.Unavailable, Reason: reason.NotServing},
}, wire.MachineErrors, wire.ErrorTable{
	{Err: transport.ErrLevel, Code: codes.FailedPrecondition, Reason: reason.ClusterVersion},
	{Err: transport.ErrOldVoter, Code: codes.FailedPrecondition, Reason: reason.ClusterVersion},
	{Err: transport.ErrNotFounded, Code: codes.FailedPrecondition},
	{Err: membership.ErrUnknownMember, Code: codes.NotFound},
	{Err: membership.ErrTransferring, Code: codes.FailedPrecondition, Reason: reason.Transferring},
	{Err: transport.ErrAmbiguous, Code: codes.InvalidArgument, Reason: reason.Ambiguous},
	{Err: membership.ErrQuorum, Code: codes.FailedPrecondition, Reason: reason.Quorum},
})

// errNotServing: there is an alarm for this node, or it is shutting down.
var errNotServing = errors.New("this node does not serve")

// toStatus translates an error into a status; nil stays nil. leader is the
// address to try instead, "" if none is known. An error that is not in codeOf
// becomes Internal, and its text is only logged.
func toStatus(err error, leader string, log *slog.Logger) error {
	if err == nil {
		return nil
	}
	if s := codeOf.Status(err, leader); s != nil {
		return s
	}
	log.Error("request failed", "err", err)
	return status.Error(codes.Internal, "internal error, see the node's log")
}
