package rpc

import (
	"context"
	"errors"
	"log/slog"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/internal/wire"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/transport"
	"github.com/tkcoord/tkcoord/transport/membership"
)

// errorTable maps errors to gRPC codes and reasons. The first match wins, so ErrOutcomeUnknown must
// come before the context errors that it may wrap.
var errorTable = slices.Concat(wire.ErrorTable{
	// The command may still commit. Repeating an exchange is safe, because it reports totals.
	{Err: transport.ErrOutcomeUnknown, Code: codes.Unknown, Reason: reason.OutcomeUnknown},
	// This code keeps clients from retrying a failed leadership transfer at once, which could delay
	// other requests.
	{Err: membership.ErrTransferFailed, Code: codes.FailedPrecondition, Reason: reason.TransferFailed},
	// Nothing was proposed, so the client can retry at another node.
	{Err: transport.ErrNotLeader, Code: codes.Unavailable, Reason: reason.NotLeader},
	{Err: transport.ErrOverloaded, Code: codes.ResourceExhausted, Reason: reason.Overloaded},
	{Err: transport.ErrNoSpace, Code: codes.Unavailable, Reason: reason.NoSpace},
	{Err: transport.ErrTooLarge, Code: codes.InvalidArgument, Reason: reason.TooLarge},
	// Nothing was proposed.
	{Err: decide.ErrDeadlineTooShort, Code: codes.DeadlineExceeded, Reason: reason.DeadlineTooShort},
	{Err: context.DeadlineExceeded, Code: codes.DeadlineExceeded},
	{Err: context.Canceled, Code: codes.Canceled},
	{Err: transport.ErrNotProposed, Code: codes.Unavailable, Reason: reason.NotLeader},
	{Err: errNotServing, Code: codes.Unavailable, Reason: reason.NotServing},
}, wire.MachineErrors, wire.ErrorTable{
	{Err: errBypassesFile, Code: codes.FailedPrecondition, Reason: reason.PolicyFile},
	{Err: transport.ErrClusterVersion, Code: codes.FailedPrecondition, Reason: reason.ClusterVersion},
	{Err: transport.ErrOldVoter, Code: codes.FailedPrecondition, Reason: reason.ClusterVersion},
	{Err: transport.ErrClockNotAccepted, Code: codes.FailedPrecondition},
	{Err: transport.ErrBootstrapAborted, Code: codes.FailedPrecondition},
	{Err: membership.ErrUnknownMember, Code: codes.NotFound},
	{Err: transport.ErrAmbiguous, Code: codes.InvalidArgument, Reason: reason.Ambiguous},
	{Err: membership.ErrQuorum, Code: codes.FailedPrecondition, Reason: reason.Quorum},
})

// errNotServing means that this node refuses requests: transport.Node.AwaitServing returns an error, the
// node is shutting down, or a region has called a cluster that has not joined its own parent yet.
var errNotServing = errors.New("this node does not serve")

// toStatus converts err to a gRPC status error, and returns nil for nil. leader is the address at
// which the client should retry, or "" if none is known. An error that errorTable does not cover
// becomes codes.Internal, and its message is logged but not sent to the client.
func toStatus(err error, leader string, log *slog.Logger) error {
	if err == nil {
		return nil
	}
	if errors.Is(err, transport.ErrOverloaded) {
		err = &wire.RetryError{Err: err, Delay: admission.RetryDelay}
	}
	if s := errorTable.Status(err, leader); s != nil {
		return s
	}
	log.Error("request failed", "err", err)
	return status.Error(codes.Internal, "internal error, see the node's log")
}
