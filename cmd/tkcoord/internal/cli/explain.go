package cli

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/tkcoord/tkcoord/api/reason"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// errUnknownOutcome: a change was sent and no answer arrived. It may have been
// made, may be made later, or never.
var errUnknownOutcome = errors.New("the outcome is not known: the change may have been made")

// errInterrupted: the command was interrupted, and has changed nothing.
var errInterrupted = errors.New("interrupted")

// errPoliciesChanged: somebody else changed the policies since they were read.
var errPoliciesChanged = errors.New("the policies changed meanwhile")

// hintsByReason says what may help, by the reason that a node gives for a refusal.
var hintsByReason = map[string]string{
	reason.UnknownPolicy: "tkcoord policy get --counters lists the policies",
	reason.Overloaded:    "try again later",
	reason.TooLarge:      "split the change into smaller ones",
}

// explainRPCError turns the error of a call that was sent to addr into one for people.
func explainRPCError(ctx context.Context, addr string, timeout time.Duration, e retrySafety, err error) error {
	why := reason.Of(err)
	code := status.Code(err)
	timedOut := code == codes.DeadlineExceeded || errors.Is(ctx.Err(), context.DeadlineExceeded)
	canceled := code == codes.Canceled && ctx.Err() != nil
	switch {
	case why == reason.PolicyVersion:
		return errPoliciesChanged
	case e != retrySafe && (timedOut || canceled || code == codes.Unavailable || code == codes.Unknown):
		return fmt.Errorf("%s: %w: %w", addr, errUnknownOutcome, describeRPCError(err))
	case timedOut:
		return hint(fmt.Errorf("%s: no answer in %v", addr, timeout), "try a longer --timeout")
	case canceled:
		return errInterrupted
	case code == codes.Unimplemented && why == "":
		return hint(fmt.Errorf("%s: the node does not know this call", addr), "is its version older than %s?", buildVersion())
	}
	if h := hintsByReason[why]; h != "" {
		return hint(describeRPCError(err), "%s", h)
	}
	return describeRPCError(err)
}

// describeRPCError returns the text of a gRPC error without its code. Where the text
// alone would not say enough, the code is put into words.
func describeRPCError(err error) error {
	s := status.Convert(err)
	text := s.Message()
	switch {
	case text == "":
		text = s.Code().String()
	case s.Code() == codes.DeadlineExceeded:
		text = "no answer in time"
	case s.Code() == codes.Canceled:
		return errInterrupted
	case s.Code() == codes.PermissionDenied, s.Code() == codes.Unauthenticated:
		text = "not allowed: " + text
	}
	return errors.New(text)
}
