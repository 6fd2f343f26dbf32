package wire

import (
	"context"
	"errors"
	"slices"
	"strconv"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/protoadapt"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/fsm"
)

// An ErrorCode is the status code and the reason with which an error is sent to clients.
type ErrorCode struct {
	Err    error
	Code   codes.Code
	Reason string
}

// An ErrorTable converts between errors and gRPC statuses. The first matching row wins.
type ErrorTable []ErrorCode

// MachineErrors lists the errors of the state machine. It must not be modified.
var MachineErrors = ErrorTable{
	{Err: fsm.ErrReplaced, Code: codes.Aborted, Reason: reason.EdgeReplaced},
	{Err: fsm.ErrSession, Code: codes.Aborted, Reason: reason.SessionEnded},
	{Err: fsm.ErrExhausted, Code: codes.ResourceExhausted, Reason: reason.Exhausted},
	{Err: fsm.ErrVersion, Code: codes.FailedPrecondition, Reason: reason.PolicyVersion},
	{Err: fsm.ErrForgetsUsage, Code: codes.FailedPrecondition, Reason: reason.ForgetsUsage},
	{Err: fsm.ErrOtherRequest, Code: codes.InvalidArgument, Reason: reason.IdempotencyKeyReused},
	{Err: fsm.ErrBatchReused, Code: codes.Aborted, Reason: reason.BatchReused},
	{Err: fsm.ErrUnknownPolicy, Code: codes.NotFound, Reason: reason.UnknownPolicy},
	{Err: fsm.ErrUnknownVersion, Code: codes.NotFound, Reason: reason.UnknownVersion},
	{Err: fsm.ErrUnknownPlan, Code: codes.InvalidArgument, Reason: reason.UnknownPlan},
	{Err: fsm.ErrReferenceReused, Code: codes.InvalidArgument, Reason: reason.ReferenceReused},
	{Err: fsm.ErrUnknownReference, Code: codes.NotFound, Reason: reason.UnknownReference},
	{Err: fsm.ErrUnknownReservation, Code: codes.NotFound, Reason: reason.UnknownReservation},
	{Err: fsm.ErrNotHeld, Code: codes.NotFound, Reason: reason.NotHeld},
	{Err: fsm.ErrSettled, Code: codes.FailedPrecondition, Reason: reason.AlreadySettled},
	{Err: fsm.ErrUndone, Code: codes.FailedPrecondition, Reason: reason.Undone},
	{Err: fsm.ErrNotCounted, Code: codes.FailedPrecondition, Reason: reason.NotCounted},
	{Err: fsm.ErrHomeUnreachable, Code: codes.FailedPrecondition, Reason: reason.HomeUnreachable},
	{Err: fsm.ErrLeasedElsewhere, Code: codes.FailedPrecondition, Reason: reason.LeasedElsewhere},
	{Err: fsm.ErrRefundNotAllowed, Code: codes.PermissionDenied, Reason: reason.RefundNotAllowed},
	{Err: fsm.ErrUnsupported, Code: codes.Unimplemented, Reason: reason.Unsupported},
	{Err: region.ErrParentUnreachable, Code: codes.Unavailable, Reason: reason.ParentUnreachable},
	{Err: fsm.ErrForward, Code: codes.Unavailable, Reason: reason.Forward},
	{Err: fsm.ErrDestroyed, Code: codes.FailedPrecondition, Reason: reason.RegionDestroyed},
	{Err: fsm.ErrRegion, Code: codes.FailedPrecondition, Reason: reason.Region},
}

// Status converts the errors in the table, [fsm.FieldError], [fsm.GenerationError] and
// [fsm.EpochError] to status errors, and returns a status error unchanged. It returns nil for any other error. If leader is not
// empty, a status with the code Unavailable names it as the address to try instead. The delay of a
// [RetryError] becomes a RetryInfo detail.
func (t ErrorTable) Status(err error, leader string) error {
	if _, ok := status.FromError(err); ok {
		return err
	}
	if field, ok := errors.AsType[*fsm.FieldError](err); ok {
		violation := &errdetails.BadRequest_FieldViolation{Field: field.Field, Description: err.Error()}
		return withDetails(codes.InvalidArgument, err.Error(),
			&errdetails.ErrorInfo{Reason: reason.Invalid, Domain: reason.Domain},
			&errdetails.BadRequest{FieldViolations: []*errdetails.BadRequest_FieldViolation{violation}})
	}
	if g, ok := errors.AsType[*fsm.GenerationError](err); ok {
		return Error(codes.Aborted, err.Error(), reason.ClusterRecovered, map[string]string{
			reason.GenerationKey: strconv.FormatUint(g.Current, 10),
		})
	}
	if e, ok := errors.AsType[*fsm.EpochError](err); ok {
		return epochStatus(err.Error(), strconv.FormatUint(e.Current, 10), 0)
	}
	for _, row := range t {
		if !errors.Is(err, row.Err) {
			continue
		}
		metadata := MetadataOf(err)
		if row.Code == codes.Unavailable && leader != "" {
			metadata[reason.LeaderKey] = leader
		}
		info := &errdetails.ErrorInfo{Reason: row.Reason, Domain: reason.Domain, Metadata: metadata}
		if retry, ok := errors.AsType[*RetryError](err); ok {
			return withDetails(row.Code, err.Error(), info, &errdetails.RetryInfo{RetryDelay: durationpb.New(retry.Delay)})
		}
		return withDetails(row.Code, err.Error(), info)
	}
	return nil
}

// FromStatus is the reverse of Status for the errors in the table: the result has the message of
// the status error err, and matches the row's error in [errors.Is]. If err has the code
// DeadlineExceeded, the result also matches [context.DeadlineExceeded]. If no row has the reason of
// err, FromStatus returns err.
func (t ErrorTable) FromStatus(err error) error {
	why := reason.Of(err)
	i := slices.IndexFunc(t, func(row ErrorCode) bool { return row.Reason == why })
	if why == "" || i < 0 {
		return err
	}
	s, cause := status.Convert(err), t[i].Err
	if s.Code() == codes.DeadlineExceeded {
		cause = errors.Join(cause, context.DeadlineExceeded)
	}
	if delay := reason.RetryDelay(err); delay > 0 {
		cause = &RetryError{Err: cause, Delay: delay}
	}
	if _, advice := SplitAdvice(err); len(advice) > 0 {
		cause = &AdviceError{Err: cause, Advice: advice}
	}
	return WithMessage(cause, s.Message())
}

// A RetryError adds to an error of an ErrorTable the time that the caller should wait before it
// sends more requests. Clients read the delay with [reason.RetryDelay].
type RetryError struct {
	Err   error
	Delay time.Duration
}

func (e *RetryError) Error() string { return e.Err.Error() }
func (e *RetryError) Unwrap() error { return e.Err }

// Error returns a status error with an ErrorInfo detail. why is one of the constants of package
// reason, and metadata may be nil.
func Error(code codes.Code, message, why string, metadata map[string]string) error {
	return withDetails(code, message, &errdetails.ErrorInfo{Reason: why, Domain: reason.Domain, Metadata: metadata})
}

// withDetails returns a status error with details, or without them if they cannot be encoded.
func withDetails(code codes.Code, message string, details ...protoadapt.MessageV1) error {
	s := status.New(code, message)
	if with, err := s.WithDetails(details...); err == nil {
		s = with
	}
	return s.Err()
}

// WithMessage returns an error that wraps err but has a different message, usually the one that a
// remote node sent.
func WithMessage(err error, message string) error { return remoteError{err, message} }

// A remoteError is the result of WithMessage.
type remoteError struct {
	err     error
	message string
}

func (e remoteError) Error() string { return e.message }
func (e remoteError) Unwrap() error { return e.err }
