// Package rpcerr converts the errors of a node to gRPC statuses, which all front ends take as their errors.
package rpcerr

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"

	spb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/fsm/wire"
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
	{Err: ErrNotServing, Code: codes.Unavailable, Reason: reason.NotServing},
}, wire.MachineErrors, wire.ErrorTable{
	{Err: ErrBypassesFile, Code: codes.FailedPrecondition, Reason: reason.PolicyFile},
	{Err: transport.ErrClusterVersion, Code: codes.FailedPrecondition, Reason: reason.ClusterVersion},
	{Err: transport.ErrOldVoter, Code: codes.FailedPrecondition, Reason: reason.ClusterVersion},
	{Err: transport.ErrClockNotAccepted, Code: codes.FailedPrecondition},
	{Err: transport.ErrBootstrapAborted, Code: codes.FailedPrecondition},
	{Err: membership.ErrUnknownMember, Code: codes.NotFound},
	{Err: transport.ErrAmbiguous, Code: codes.InvalidArgument, Reason: reason.Ambiguous},
	{Err: membership.ErrQuorum, Code: codes.FailedPrecondition, Reason: reason.Quorum},
})

// ErrNotServing means that this node refuses requests: transport.Node.Serving returns an error, the
// node is shutting down, or a region has called a cluster that has not joined its own parent yet.
var ErrNotServing = errors.New("this node does not serve")

// ErrNoLink means that this node could not send a call to the parent, although the region has not found
// the parent to be unreachable. Clients get the reason FORWARD, because another node may do better.
var ErrNoLink = wire.WithMessage(region.ErrParentUnreachable, "this node has no connection to the parent of its region")

// These errors of an edge process match transport.ErrNotProposed, but have reasons of their own.
var (
	ErrClusterUnreachable = wire.WithMessage(transport.ErrNotProposed, "the edge has lost its cluster")
	ErrEdgeNotReady       = wire.WithMessage(transport.ErrNotProposed, "the edge is not ready")
)

// ErrBypassesFile means that the policies would differ from the node's policy file after a change.
var ErrBypassesFile = errors.New("this node takes its policies from a file")

// Status converts err to a gRPC status error, and returns nil for nil. leader is the address at
// which the client should retry, or "" if none is known. An error that errorTable does not cover
// becomes codes.Internal, and its message is logged but not sent to the client.
func Status(err error, leader string, log *slog.Logger) error {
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

// Public converts err to a status error for clients of throttlekit.v1. In that contract,
// UNAVAILABLE is the only code that blames the service and not the request, so it is used whenever
// the cluster could not decide; but see route.Router.CallerStatus.
func Public(err error, log *slog.Logger) error {
	for _, u := range []struct {
		err    error
		reason string
	}{
		{transport.ErrOutcomeUnknown, reason.OutcomeUnknown},
		{ErrClusterUnreachable, reason.ClusterUnreachable},
		{ErrEdgeNotReady, reason.NotServing},
		{transport.ErrNotLeader, reason.NotLeader},
		{transport.ErrNotProposed, reason.NotLeader},
		{transport.ErrNoSpace, reason.NoSpace},
		{decide.ErrDeadlineTooShort, reason.DeadlineTooShort},
		{ErrNoLink, reason.Forward},
		{region.ErrParentUnreachable, reason.ParentUnreachable},
	} {
		if errors.Is(err, u.err) {
			return wire.Error(codes.Unavailable, err.Error(), u.reason, wire.MetadataOf(err))
		}
	}
	return Status(err, "", log)
}

// Exhausted returns the status for err, which says that a caller has reached a bound.
func Exhausted(err error) error {
	return wire.Error(codes.ResourceExhausted, err.Error(), reason.Exhausted, nil)
}

// Reconnect returns the status for a call whose credentials have changed since they were
// presented. Its code is UNAVAILABLE, which clients retry, because the caller may have valid ones by now.
func Reconnect(text string) error {
	return wire.Error(codes.Unavailable, wire.ValidUTF8(text), reason.Reconnect, nil)
}

// Forbidden returns the status for a call that the caller's permissions do not allow.
func Forbidden(text string) error {
	return wire.Error(codes.PermissionDenied, text, reason.Forbidden, nil)
}

// KeepOutcomeUnknown adjusts the error of a retry that follows an attempt with an unknown outcome.
// If err says that the retry had no effect, the outcome of the call as a whole is still unknown.
func KeepOutcomeUnknown(err error) error {
	for _, notExecuted := range []error{transport.ErrNotLeader, transport.ErrNotProposed, transport.ErrOverloaded, transport.ErrNoSpace} {
		if errors.Is(err, notExecuted) {
			return fmt.Errorf("%w: an earlier attempt may have taken effect, and the last attempt failed: %w",
				transport.ErrOutcomeUnknown, err)
		}
	}
	return err
}

// Encode encodes a status for a Reply or a response of Edge.Decide.
func Encode(s *status.Status) []byte {
	p := s.Proto()
	p.Message = strings.ToValidUTF8(p.Message, "?")
	encoded, _ := proto.Marshal(p) // Marshal cannot fail, because the message is now valid UTF-8.
	return encoded
}

// Decode converts the encoded status in another node's reply back to the error that the other
// node encoded.
func Decode(encoded []byte) error {
	var s spb.Status
	if err := proto.Unmarshal(encoded, &s); err != nil || s.Code == 0 {
		return fmt.Errorf("%w: cannot decode the reply: %v", transport.ErrOutcomeUnknown, err)
	}
	return FromStatus(status.ErrorProto(&s))
}

// FromStatus converts a status error of another node back to the error that the other node converted.
func FromStatus(err error) error { return errorTable.FromStatus(err) }

// IsRefusal reports whether public, the result of Public for a request with the context ctx, has the cause decide.Refusal.
func IsRefusal(ctx context.Context, public error) bool {
	switch status.Code(public) {
	case codes.NotFound, codes.Unimplemented, codes.InvalidArgument, codes.PermissionDenied, codes.Unauthenticated:
		return true
	}
	why := reason.Of(public)
	isShed := why == reason.Exhausted || why == reason.Overloaded
	isHeaderRefused := why == reason.SequenceEpoch || why == reason.BatchReused
	return isShed || isHeaderRefused || why == reason.Undone || errors.Is(ctx.Err(), context.Canceled)
}
