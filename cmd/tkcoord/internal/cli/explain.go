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

// errChanged: somebody else changed the policies since they were read.
var errChanged = errors.New("the policies changed meanwhile")

// hints says what may help, by the reason that a node gives for a refusal.
var hints = map[string]string{
	reason.UnknownPolicy: "tkcoord policy get --counters lists the policies",
	reason.Overloaded:    "try again later",
	reason.TooLarge:      "split the change into smaller ones",
}

// explain turns the error of a call that was sent to addr into one for people.
func explain(ctx context.Context, addr string, timeout time.Duration, e effect, err error) error {
	why := reason.Of(err)
	code := status.Code(err)
	late := code == codes.DeadlineExceeded || errors.Is(ctx.Err(), context.DeadlineExceeded)
	stopped := code == codes.Canceled && ctx.Err() != nil
	switch {
	case why == reason.PolicyVersion:
		return errChanged
	case e != repeats && (late || stopped || code == codes.Unavailable || code == codes.Unknown):
		return fmt.Errorf("%s: %w: %w", addr, errUnknownOutcome, describe(err))
	case late:
		return hint(fmt.Errorf("%s: no answer in %v", addr, timeout), "try a longer --timeout")
	case stopped:
		return errInterrupted
	case code == codes.Unimplemented && why == "":
		return hint(fmt.Errorf("%s: the node does not know this call", addr), "is its version older than %s?", buildVersion())
	}
	if h := hints[why]; h != "" {
		return hint(describe(err), "%s", h)
	}
	return describe(err)
}

// describe returns the text of a gRPC error without its code. Where the text
// alone would not say enough, the code is put into words.
func describe(err error) error {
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
