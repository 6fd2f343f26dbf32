package route

import (
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/internal/methods"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
	"github.com/tkcoord/tkcoord/transport"
)

// A Parent is the link from a node of a region to the parent cluster. It must be safe for
// concurrent use.
type Parent interface {
	// Forward sends a call to the parent and returns the reply. It sends the call more than once
	// only if repeatable is true. Errors wrap region.ErrParentUnreachable if nothing was sent, and
	// otherwise transport.ErrOutcomeUnknown. If ctx ended first, they also wrap its error. If the parent
	// sheds the call, the reply carries its status, and if this node does, the error wraps
	// transport.ErrOverloaded. ctx must have a deadline, and c may be modified.
	// Calls take turns by their policy, which may
	// be "".
	Forward(ctx context.Context, policy string, c *tkcoordv1.Call, repeatable, highPriority bool) (*tkcoordv1.Reply, error)
	// PingTime returns how long the latest ping of the parent's nearest node has taken, or 0 before the first.
	PingTime() time.Duration
	// Describe fills in the parent's addresses, the round-trip time, the recent requests and the current
	// problem of the link, if any.
	Describe(*tkcoordv1.ParentStatus)
	// SetRecentRequests sets the counts of the whole region that the link reports from now on. They may be nil.
	SetRecentRequests(*tkcoordv1.RecentRequests)
}

// InRegion implements decide.Node. It reports whether this node has a link to a parent, and was not given it by mistake.
func (r *Router) InRegion() bool { return r.parent != nil && r.node.UsesParent() }

// ParentState returns what this node's replica knows about the parent.
func (r *Router) ParentState() (p region.ParentState) {
	r.node.Replica().Query(func(m *fsm.Machine) { p = m.Parent() })
	return p
}

// AwaitsJoining reports whether this cluster is a region that has not joined its parent yet.
func (r *Router) AwaitsJoining() bool { return r.InRegion() && r.ParentState().Owner == "" }

// errorOf returns the error of an applied command. That is fsm.ErrForward if the command must be
// forwarded to the parent, or rpcerr.ErrNoLink if this node has no link to the parent.
func (r *Router) errorOf(a *transport.Applied) error {
	switch {
	case !a.ForwardToRoot:
		return a.Err
	case r.parent == nil:
		return rpcerr.ErrNoLink
	}
	return fsm.ErrForward
}

// policiesByOwner returns the name of one policy of c that is inherited from the root, and of one
// that belongs to this cluster. Each name is empty if c has no such policy.
func (r *Router) policiesByOwner(c *Call) (inherited, own string) {
	for _, name := range methods.PoliciesOf(c.Request.Value()) {
		if e := r.catalog.Lookup(name); e != nil && e.IsInherited {
			inherited = name
		} else if e != nil {
			own = name
		}
	}
	return inherited, own
}

// explainUnknownPolicy adds a hint to the error for an unknown policy if this cluster is a region
// that has not joined its parent yet. It returns any other error unchanged.
func (r *Router) explainUnknownPolicy(err error) error {
	if err == nil || !r.AwaitsJoining() {
		return err
	}
	if reason.Of(err) != reason.UnknownPolicy {
		return err
	}
	advised := &wire.AdviceError{
		Err:    errors.New(status.Convert(err).Message() + "; this cluster has not joined its parent"),
		Advice: []string{"run tkcoord region status for the reason"},
	}
	return wire.Error(codes.NotFound, advised.Error(), reason.UnknownPolicy, wire.MetadataOf(advised))
}

// forwardToParent sends c to the parent cluster, and stores the response in c.
func (r *Router) forwardToParent(ctx context.Context, c *Call) error {
	parent := r.ParentState()
	transit := r.transitTime(&parent)
	w, err := c.encode(r.traces.EncodeSpan(ctx))
	if err != nil {
		return err
	}
	if h := w.Batch; h != nil {
		// The parent keeps its own record of the edge's sequence. It therefore recognizes a retry,
		// whichever node of this region forwards it.
		w.Batch = &tkcoordv1.BatchHeader{
			SequenceId: h.SequenceId, Epochs: wire.ParentEpochs(h.Epochs), Number: h.Number, Nonce: h.Nonce,
			Unacknowledged: h.Unacknowledged,
		}
	}
	if q := w.Queueing; q != nil {
		q.WaitNs, q.PollNs = q.WaitNs-int64(transit), q.PollNs-int64(transit)
	}
	if c.maxPark > 0 { // A denial after the wait must still reach the caller in time.
		w.MaxWaitNs = int64(max(c.maxPark-time.Duration(parent.RoundTrip())*time.Millisecond, time.Nanosecond))
	}
	if len(w.Request) > maxForwardedBytes {
		return fmt.Errorf("request of %d bytes, at most %d are forwarded to the root: %w",
			len(w.Request), maxForwardedBytes, transport.ErrTooLarge)
	}
	ctx, cancel, _ := WithTimeout(ctx)
	defer cancel()
	// NB: An unreachable parent takes precedence, because the fail mode applies only to that error.
	if !parent.Unreachable && c.cannotWait(ctx, transit) {
		return decide.ErrDeadlineTooShort
	}
	if !c.deadline.IsZero() {
		w.TimeLeftMs = uint32(max(1, (time.Until(c.deadline) - transit).Milliseconds()))
	}
	admission.Yield(ctx)
	reply, err := r.parent.Forward(ctx, c.Request.firstPolicy(), w, c.isRepeatable(), c.priority == admission.High)
	if errors.Is(err, region.ErrParentUnreachable) && ctx.Err() != nil {
		return fmt.Errorf("%w: %w", rpcerr.ErrNoLink, ctx.Err())
	}
	if err == nil {
		err = wire.FromParent(c.decodeReply(reply))
	}
	if err != nil {
		return err
	}
	c.Request.adaptFromParent(transit)
	return nil
}

// transitTime returns a low estimate of the time that a call and its reply spend between this node and
// the parent. It takes the shorter of two measurements, so that one slow measurement has no effect.
func (r *Router) transitTime(parent *region.ParentState) time.Duration {
	return max(0, min(r.parent.PingTime(), time.Duration(parent.RoundTrip())*time.Millisecond))
}

// shortenRetryTime makes a retry time in the parent's reply, in ms, true at this node. It counts from
// the decision, but the reply and the retry together spend the time transit on the link. A retry time
// stays positive, because 0 means that waiting does not help.
func shortenRetryTime(ms int64, transit time.Duration) int64 {
	return max(ms-transit.Milliseconds(), min(ms, 1))
}

// AdoptFromRegion makes c, which the named region has forwarded, a call of this cluster, and returns its context. granted is what
// the region may do. The claims in c can only reduce that. The call's idempotency key, owner and sequence are scoped to the region.
func (r *Router) AdoptFromRegion(ctx context.Context, c *Call, region string, granted *fsm.RegionAccess) (context.Context, error) {
	// If this cluster is itself a region, its local policies are not visible to its own regions.
	if _, own := r.policiesByOwner(c); own != "" && r.ParentState().Owner != "" {
		return nil, fmt.Errorf("policy: %s: %w", wire.Quote(own), fsm.ErrUnknownPolicy)
	}
	c.policies = granted.Policies.Intersect(c.policies)
	if c.method != tkcoordv1.Keys_RefundKey_FullMethodName {
		c.KeyChange.envoyRefund = nil
	}
	if c.ChangesKeys() {
		// The refund of an Envoy needs a rule instead of applicationRefunds; see Router.confineCounts.
		needsApplicationRefunds := !granted.MayChangeKeys && c.KeyChange.envoyRefund == nil
		c.KeyChange.ByApplication = c.KeyChange.ByApplication || needsApplicationRefunds
		c.KeyChange.noWait = false
	}
	c.scope, c.owner = incoming.RegionScope(region, c.scope), fsm.RegionOwner(region).Member(c.owner.String())
	if len(c.reservationOwner) > 0 {
		c.reservationOwner = incoming.RegionScope(region, c.reservationOwner)
	}
	if c.batch != nil {
		c.batch.SequenceId = incoming.ScopeSequence(incoming.RegionScope(region, nil), c.batch.SequenceId)
	}
	return incoming.NewContext(ctx, &incoming.Call{RegionOwner: c.owner}), nil
}

// Scope returns the scope of the caller of c in this cluster; see incoming.CallerScope.
func (c *Call) Scope() []byte { return c.scope }
