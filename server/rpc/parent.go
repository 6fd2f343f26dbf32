package rpc

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/wire"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/decide"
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

// inRegion reports whether this node has a link to a parent, and was not given it by mistake.
func (d *dispatcher) inRegion() bool { return d.parent != nil && d.node.UsesParent() }

func (d *dispatcher) parentState() (p region.ParentState) {
	d.node.Replica().Query(func(m *fsm.Machine) { p = m.Parent() })
	return p
}

// errNoLink means that this node could not send a call to the parent, although the region has not found
// the parent to be unreachable. Clients get the reason FORWARD, because another node may do better.
var errNoLink = wire.WithMessage(region.ErrParentUnreachable, "this node has no connection to the parent of its region")

// errorOf returns the error of an applied command. That is fsm.ErrForward if the command must be
// forwarded to the parent, or errNoLink if this node has no link to the parent.
func (d *dispatcher) errorOf(a *transport.Applied) error {
	switch {
	case !a.ForwardToRoot:
		return a.Err
	case d.parent == nil:
		return errNoLink
	}
	return fsm.ErrForward
}

// policiesByOwner returns the name of one policy of c that is inherited from the root, and of one
// that belongs to this cluster. Each name is empty if c has no such policy.
func (d *dispatcher) policiesByOwner(c *call) (inherited, own string) {
	for name := range c.policyNames {
		if e := d.catalog.find(name); e != nil && e.inherited {
			inherited = name
		} else if e != nil {
			own = name
		}
	}
	return inherited, own
}

// dispatchInRegion implements dispatch on a node of a region. It forwards calls that only the root
// can decide to the parent, and dispatches the other calls within this cluster.
func (d *dispatcher) dispatchInRegion(ctx context.Context, c *call) error {
	if c.isKeyCall() {
		return d.dispatchKeyCallInRegion(ctx, c)
	}
	switch req := c.req.(type) {
	case *throttlekitv1.ReleaseRequest:
		if id, ok := strings.CutPrefix(req.LeaseId, parentSlotPrefix); ok {
			req.LeaseId = id
			return d.forwardToParent(ctx, c)
		}
	case *throttlekitv1.HeartbeatRequest:
		return d.heartbeatInRegion(ctx, c, req)
	case *tkcoordv1.SettleRequest:
		return d.settleInRegion(ctx, c, req)
	}
	err := fsm.ErrForward
	// The catalog may be behind the leader, which then finds that the policy is the root's.
	if e := d.catalog.find(c.policy()); e == nil || !e.inherited || !e.Serves(c.needs) || d.readsKeyAtHome(c) {
		err = d.dispatchInCluster(ctx, c)
	}
	if errors.Is(err, fsm.ErrForward) {
		return d.forwardToParent(ctx, c)
	}
	return d.explainUnknownPolicy(err)
}

// readsKeyAtHome reports whether c only reads one key that, as far as this node knows, is at home in this region.
func (d *dispatcher) readsKeyAtHome(c *call) (isHeld bool) {
	req, ok := c.req.(interface{ GetKey() string })
	if !ok || !c.isRead() {
		return false
	}
	d.node.Replica().Query(func(m *fsm.Machine) {
		// The key may be in its stored form already.
		isHeld = m.IsHomeOf(c.policy(), req.GetKey()) || m.IsHomeOf(c.policy(), escrow.KeyOf(req.GetKey()))
	})
	return isHeld
}

// explainUnknownPolicy adds a hint to the error for an unknown policy if this cluster is a region
// that has not joined its parent yet. It returns any other error unchanged.
func (d *dispatcher) explainUnknownPolicy(err error) error {
	if err == nil || !d.inRegion() || reason.Of(err) != reason.UnknownPolicy || d.parentState().Owner != "" {
		return err
	}
	text := status.Convert(err).Message() + "; this cluster has not joined its parent: run tkcoord region status for the reason"
	return wire.Error(codes.NotFound, text, reason.UnknownPolicy, nil)
}

// parentSlotPrefix marks the lease ID of a slot that the parent cluster granted.
const parentSlotPrefix = "up."

// forwardToParent sends c to the parent cluster, and stores the response in c.
func (d *dispatcher) forwardToParent(ctx context.Context, c *call) error {
	parent := d.parentState()
	transit := d.transitTime(&parent)
	atParent := *c
	if h := c.batch; h != nil {
		// The parent keeps its own record of the edge's sequence. It therefore recognizes a retry,
		// whichever node of this region forwards it.
		atParent.batch = &tkcoordv1.BatchHeader{
			SequenceId: h.SequenceId, Epochs: wire.ParentEpochs(h.Epochs), Number: h.Number, Nonce: h.Nonce,
			Unacknowledged: h.Unacknowledged,
		}
	}
	if q := c.waitQueue; q != nil {
		atParent.waitQueue = &tkcoordv1.WaitQueue{Cost: q.Cost, RoundTripMs: q.RoundTripMs + uint32(transit.Milliseconds())}
	}
	w, err := atParent.toWire(d.traces.encodeSpan(ctx))
	if err != nil {
		return err
	}
	if c.maxPark > 0 { // A denial after the wait must still reach the caller in time.
		w.MaxWaitNs = int64(max(c.maxPark-time.Duration(parent.RoundTrip())*time.Millisecond, time.Nanosecond))
	}
	if len(w.Request) > maxForwardedBytes {
		return fmt.Errorf("request of %d bytes, at most %d are forwarded to the root: %w",
			len(w.Request), maxForwardedBytes, transport.ErrTooLarge)
	}
	ctx, cancel, _ := withDispatchTimeout(ctx)
	defer cancel()
	// NB: An unreachable parent takes precedence, because the fail mode applies only to that error.
	if !parent.Unreachable && c.cannotWait(ctx, transit) {
		return decide.ErrDeadlineTooShort
	}
	if !c.deadline.IsZero() {
		w.TimeLeftMs = uint32(max(1, (time.Until(c.deadline) - transit).Milliseconds()))
	}
	admission.Yield(ctx)
	reply, err := d.parent.Forward(ctx, c.policy(), w, c.isRepeatable(), c.priority == admission.High)
	if errors.Is(err, region.ErrParentUnreachable) && ctx.Err() != nil {
		return fmt.Errorf("%w: %w", errNoLink, ctx.Err())
	}
	if err == nil {
		err = wire.FromParent(c.decodeReply(reply))
	}
	if err != nil {
		return err
	}
	c.shortenRetryTimes(transit)
	if a, ok := c.res.(*throttlekitv1.AdmitResponse); ok && a.LeaseId != "" {
		a.LeaseId = parentSlotPrefix + a.LeaseId
	}
	if c.charge == nil { // Charges.serve sends the headers of a charge, which may take further steps.
		sendIndexHeaders(ctx, c.index, c.clock)
	}
	return nil
}

// forwardRequestToParent creates a call for req, forwards it to the parent cluster and returns the
// response.
func forwardRequestToParent[Response proto.Message](ctx context.Context, d *dispatcher, req proto.Message) (none Response, err error) {
	c, err := newCall(ctx, req)
	if err == nil {
		err = d.forwardToParent(ctx, c)
	}
	if err != nil {
		return none, err
	}
	return c.res.(Response), nil
}

// heartbeatInRegion renews the slots of this cluster and those of its parent. If the parent does
// not respond but some local slots were renewed, the parent's slots are reported as reclaimed, so
// that the client can keep the others.
func (d *dispatcher) heartbeatInRegion(ctx context.Context, c *call, req *throttlekitv1.HeartbeatRequest) error {
	parentReq := &throttlekitv1.HeartbeatRequest{}
	for _, id := range req.LeaseIds {
		if id, ok := strings.CutPrefix(id, parentSlotPrefix); ok {
			parentReq.LeaseIds = append(parentReq.LeaseIds, id)
		}
	}
	res := &throttlekitv1.HeartbeatResponse{}
	if len(parentReq.LeaseIds) < len(req.LeaseIds) || len(parentReq.LeaseIds) == 0 {
		if err := d.dispatchInCluster(ctx, c); err != nil || len(parentReq.LeaseIds) == 0 {
			return err
		}
		res = c.res.(*throttlekitv1.HeartbeatResponse)
	}
	atParent := &call{operation: c.operation, number: c.number, req: parentReq, policies: c.policies, owner: c.owner}
	if err := d.forwardToParent(ctx, atParent); err != nil && len(res.LiveIds) == 0 {
		return err
	}
	// parentRes is nil if the parent did not respond.
	parentRes, _ := atParent.res.(*throttlekitv1.HeartbeatResponse)
	for _, id := range parentRes.GetLiveIds() {
		res.LiveIds = append(res.LiveIds, parentSlotPrefix+id)
	}
	res.ReclaimedIds, res.NextDeadline = wire.ReclaimedIDs(req.LeaseIds, res.LiveIds), cmp.Or(res.NextDeadline, parentRes.GetNextDeadline())
	c.res = res
	return nil
}

// acquireAtRoot forwards an Acquire request for an inherited policy to the parent. The response
// gets this cluster's ID, because the edge rejects responses from any other cluster.
func (e *Edge) acquireAtRoot(ctx context.Context, req *tkcoordv1.AcquireRequest) (*tkcoordv1.AcquireResponse, error) {
	if err := e.dispatcher.checkClusterID(req.ClusterId); err != nil {
		return nil, err
	}
	// The parent has another cluster ID, and its wait must end before the forwarded call times out.
	req.ClusterId, req.WaitMs = "", min(req.WaitMs, defaultLeaderWait.Milliseconds())
	res, err := forwardRequestToParent[*tkcoordv1.AcquireResponse](ctx, e.dispatcher, req)
	if err != nil {
		return nil, toStatus(err, "", e.log)
	}
	e.dispatcher.recordRefusedPermit(req, res)
	if req.Token == 0 && res.Token != 0 {
		e.dispatcher.decider.SampleConcurrency(req.Policy)
	}
	res.ClusterId = e.dispatcher.node.Replica().Notice().ClusterID
	return res, nil
}

// mayBeRootTicket reports whether this region may have forwarded the ticket to its parent, which is
// the case if the local replica does not know the ticket.
func (e *Edge) mayBeRootTicket(ticket []byte) bool {
	if !e.dispatcher.inRegion() || len(ticket) != len(fsm.TicketID{}) {
		return false
	}
	here := false
	e.dispatcher.node.Replica().Query(func(m *fsm.Machine) { here, _ = m.TicketStatus(fsm.TicketID(ticket)) })
	return !here
}
