package upstream

import (
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
	"github.com/tkcoord/tkcoord/transport"
)

// A failure is the error of a call to the cluster. It is a status error, and also matches the error that a node's own Decider
// would have got; see decide.Cluster.
type failure struct {
	status *status.Status
	cause  error
	// isOutage is true if there is evidence that the cluster cannot decide. A caller's flood or short deadline is no such evidence.
	isOutage bool
}

func (f *failure) Error() string              { return f.status.Message() }
func (f *failure) Unwrap() error              { return f.cause }
func (f *failure) GRPCStatus() *status.Status { return f.status }

// statusIn returns the status of gRPC or of a node that err wraps, without the prefixes that the SDK has added, or nil.
func statusIn(err error) *status.Status {
	var inner interface{ GRPCStatus() *status.Status }
	if errors.As(err, &inner) {
		return inner.GRPCStatus()
	}
	return nil
}

// isFinalError reports whether a node has refused a call with err, so that no retry would help for now.
func isFinalError(err error) bool {
	s := statusIn(err)
	switch s.Code() {
	case codes.OK, codes.Unknown, codes.Canceled:
		return false
	case codes.Unavailable, codes.DeadlineExceeded:
		why := reason.Of(s.Err())
		return why == reason.ParentUnreachable || why == reason.NoSpace || why == reason.DeadlineTooShort
	}
	return reason.Of(s.Err()) != reason.OtherCluster
}

// newFailure converts the last error of a call. mayHaveRun is true if the cluster may have executed the call.
// hasOutlastedElection is true if the call, or the edge as a whole, has been failing for longer than an election takes.
func (c *Cluster) newFailure(err error, mayHaveRun, hasOutlastedElection bool) *failure {
	s := statusIn(err)
	if isFinalError(err) {
		return c.fromAnswer(s, mayHaveRun)
	}
	message := err.Error()
	if s != nil {
		message = s.Message()
	}
	cause, why := transport.ErrNotProposed, reason.NotLeader
	// Each failure starts an exchange. Nodes give priority to exchanges, so those still succeed if callers merely overload the cluster.
	isOutage := hasOutlastedElection && !errors.Is(err, edge.ErrClosed) && c.link.SinceExchange() >= c.cfg.SDK.UnavailableAfter/2
	if kind := kindOf(err); kind == wrongCredential || kind == wrongCluster {
		isOutage = false
		c.policies.requestFetch() // It finds out whether all nodes refuse the edge.
	}
	switch {
	case mayHaveRun:
		cause, why = transport.ErrOutcomeUnknown, reason.OutcomeUnknown
	case isOutage:
		cause, why = rpcerr.ErrClusterUnreachable, reason.ClusterUnreachable
	}
	public := wire.Error(codes.Unavailable, "the edge received no decision from its cluster: "+wire.ValidUTF8(message), why, nil)
	return &failure{status: status.Convert(public), cause: cause, isOutage: isOutage}
}

// checkServing returns a *failure while the process is not ready. The edge then sends nothing for its callers, because its credential
// might give them more rights than the role client has.
func (c *Cluster) checkServing() error {
	problem := c.CheckReady()
	if problem == nil {
		return nil
	}
	public := wire.Error(codes.Unavailable, "the edge is not ready: "+wire.ValidUTF8(problem.Error()), reason.NotServing, nil)
	return &failure{status: status.Convert(public), cause: rpcerr.ErrEdgeNotReady}
}

// fromAnswer converts the status with which a node has refused a call. mayHaveRun is true if an earlier attempt may have had an effect.
func (c *Cluster) fromAnswer(s *status.Status, mayHaveRun bool) *failure {
	f := &failure{status: s, cause: rpcerr.FromStatus(s.Err())}
	switch why := reason.Of(s.Err()); {
	case why == reason.ParentUnreachable, why == reason.NoSpace:
		f.isOutage = true
	case s.Code() == codes.Unauthenticated: // The caller would otherwise look for the mistake in its own token.
		p := s.Proto()
		p.Message = "the cluster refuses the credential of this edge: " + p.Message
		f.status = status.FromProto(p)
		c.policies.requestFetch()
	}
	if mayHaveRun && decide.IsUndecided(f.cause) {
		f.cause = fmt.Errorf("%w: %w", transport.ErrOutcomeUnknown, f.cause)
	}
	return f
}

// Diagnose implements decide.Cluster. A request whose caller has stopped waiting is no evidence of an outage, so it never fails open.
func (c *Cluster) Diagnose(ctx context.Context, _ time.Time, _ int, err error) decide.Cause {
	if rpcerr.IsRefusal(ctx, rpcerr.Public(err, c.cfg.Log)) {
		return decide.Refusal
	}
	if f, ok := errors.AsType[*failure](err); ok && f.isOutage && c.IsServing() {
		return decide.Outage
	}
	return decide.NoAnswer
}
