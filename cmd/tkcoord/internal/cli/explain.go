package cli

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// errUnknownOutcome means that a change was sent and no response arrived. The change may have been
// applied, may be applied later, or may never be applied.
var errUnknownOutcome = errors.New("the outcome is not known: the change may have been made")

// errInterrupted means that the command was interrupted before it changed anything.
var errInterrupted = errors.New("interrupted")

// errPoliciesChanged means that another caller changed the policies after the command read them.
var errPoliciesChanged = errors.New("the policies were changed concurrently")

const overloadHint = "try again, and see docs/operators/operations.md#overload"

// hintsByReason maps the reason of a node's error to advice for the user.
var hintsByReason = map[string]string{
	reason.UnknownPolicy:     "tkcoord policy get --counters lists the policies",
	reason.UnknownVersion:    "tkcoord policy history lists the versions",
	reason.Overloaded:        "the node shed this call, so nothing was changed; " + overloadHint,
	reason.NoSpace:           "tkcoord status names the nodes that need more disk space",
	reason.TooLarge:          "split the change into smaller ones",
	reason.ForgetsUsage:      "the usage began after the plan was made: run the command again for a new plan",
	reason.ParentUnreachable: "tkcoord region status shows the link to the parent",
}

// isFinalRefusal reports whether an UNAVAILABLE with the given reason means that the request was not executed, and that neither
// another node nor an immediate retry would do better.
func isFinalRefusal(why string) bool { return why == reason.NoSpace || why == reason.ParentUnreachable }

// explainRPCError converts the error of an RPC that was sent to addr into an error for the user.
func explainRPCError(ctx context.Context, addr string, timeout time.Duration, e retrySafety, err error) error {
	why := reason.Of(err)
	code := status.Code(err)
	timedOut := code == codes.DeadlineExceeded || errors.Is(ctx.Err(), context.DeadlineExceeded)
	canceled := code == codes.Canceled && ctx.Err() != nil
	switch {
	case why == reason.PolicyVersion:
		return errPoliciesChanged
	case isFinalRefusal(why):
	case e != retrySafe && (timedOut || canceled || code == codes.Unavailable || code == codes.Unknown):
		return fmt.Errorf("%s: %w: %w", addr, errUnknownOutcome, describeRPCError(err))
	case timedOut:
		return hint(fmt.Errorf("%s: no answer in %v", addr, timeout), "try a longer --timeout")
	case canceled:
		return errInterrupted
	case code == codes.Unimplemented && why == "":
		return hint(fmt.Errorf("%s: the node does not support this call", addr), "is its version older than %s?", buildVersion())
	}
	if h := hintsByReason[why]; h != "" {
		return addDefaultHint(describeRPCError(err), h)
	}
	return describeRPCError(err)
}

// explainEdgeError converts an error of an edge that client.edgeConfig has configured into an error
// for the user. timeout is how long the edge waits for a cluster that does not answer.
func explainEdgeError(err error, timeout time.Duration) error {
	// NB: the first four cases are answers of the cluster, although their errors wrap ErrUnavailable.
	switch {
	case errors.Is(err, edge.ErrOtherCluster):
		return err
	case errors.Is(err, edge.ErrParentUnreachable):
		return addHints(edge.ErrParentUnreachable, hintsByReason[reason.ParentUnreachable])
	case errors.Is(err, edge.ErrOverloaded):
		return hint(edge.ErrOverloaded, overloadHint)
	case reason.Of(err) == reason.NoSpace:
		return addHints(errors.New("the cluster is short of disk space"), hintsByReason[reason.NoSpace])
	case errors.Is(err, edge.ErrUnavailable), errors.Is(err, context.DeadlineExceeded):
		// The edge's own timeout and the context's deadline expire together, so either error can occur.
		return hint(fmt.Errorf("no answer in %v", timeout), leaderHint)
	}
	return err
}

// describeRPCError returns the message of a gRPC error without its status code. If the message
// alone is not enough, the code is described in words. The node's advice becomes the result's hints.
func describeRPCError(err error) error {
	s := status.Convert(err)
	text, advice := wire.SplitAdvice(err)
	switch {
	case text == "":
		text = s.Code().String()
	case s.Code() == codes.DeadlineExceeded:
		text = "no answer in time"
	case s.Code() == codes.Canceled:
		return errInterrupted
	case s.Code() == codes.Unauthenticated:
		return hint(errors.New("not allowed: "+text), "give a token with --token-file or %s; "+
			"a standalone node prints at its start where its tokens are", tokenVariable)
	case s.Code() == codes.PermissionDenied:
		text = "not allowed: " + text
	}
	return addHints(errors.New(text), advice...)
}
