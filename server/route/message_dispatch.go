package route

import (
	"context"
	"errors"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
)

// Dispatch executes the request of the caller in ctx wherever it must be executed. While there is no leader, it waits for one,
// within the limits of WithTimeout. A request under a policy in shadow mode is allowed even if nobody can decide it. The
// error is the status that the ThrottleKit contract specifies.
func Dispatch[Q, R proto.Message](ctx context.Context, r *Router, op *Operation[Q, R], req Q) (none R, _ error) {
	begin := time.Now()
	c, err := op.newCall(ctx, req)
	if err == nil {
		r.Confine(&c.Call, incoming.FromContext(ctx).Caller)
		err = c.dispatch(ctx, r)
	}
	if err != nil && !c.allowInShadow(r, err) {
		return none, r.CallerStatus(ctx, begin, err)
	}
	return c.Out, nil
}

// TryLeader makes one attempt to execute the request of the caller in ctx at the leader of this cluster. It does not wait for
// an election, because the caller retries at another node. The errors are those of Router.dispatchUntilDecided.
func TryLeader[Q, R proto.Message](ctx context.Context, r *Router, op *Operation[Q, R], req Q) (none R, _ error) {
	c, err := op.newCall(ctx, req)
	if err == nil {
		err = r.dispatchOnce(ctx, &c.Call, r.node.LeaderChanged())
	}
	if err != nil {
		return none, err
	}
	return c.Out, nil
}

// AskParent has the parent of this region execute the request of the caller in ctx. The error is a status error.
func AskParent[Q, R proto.Message](ctx context.Context, r *Router, op *Operation[Q, R], req Q) (none R, _ error) {
	c, err := op.newCall(ctx, req)
	if err == nil {
		err = c.forwardToParent(ctx, r)
	}
	if err != nil {
		return none, rpcerr.Status(err, "", r.log)
	}
	return c.Out, nil
}

// A Message is a MessageCall of any Operation.
type Message interface {
	// ExecuteForRegion executes a call that a region has forwarded and that Router.AdoptFromRegion has accepted.
	ExecuteForRegion(context.Context, *Router) error
}

// ExecuteForRegion implements Message. The region applies shadow mode itself.
func (c *MessageCall[Q, R]) ExecuteForRegion(ctx context.Context, r *Router) error {
	if err := c.dispatch(ctx, r); err != nil {
		return err
	}
	if c.ChangesKeys() {
		c.awaitInForce(ctx, r)
	}
	return nil
}

// dispatch executes c in this cluster or at its parent, and stores the response. The errors are those of Router.dispatchUntilDecided.
func (c *MessageCall[Q, R]) dispatch(ctx context.Context, r *Router) error {
	switch {
	case !r.InRegion():
		return c.dispatchInCluster(ctx, r)
	case c.isKeyCall():
		return c.dispatchKeyCallInRegion(ctx, r)
	case c.op.dispatchInRegion != nil:
		return c.op.dispatchInRegion(ctx, r, c)
	}
	return c.dispatchByPolicy(ctx, r)
}

// dispatchInCluster is like dispatch, but never forwards to the parent cluster.
func (c *MessageCall[Q, R]) dispatchInCluster(ctx context.Context, r *Router) error {
	if err := r.dispatchUntilDecided(ctx, &c.Call); err != nil {
		return err
	}
	if c.wait != nil {
		if err := r.awaitRecall(ctx, &c.Call); err != nil {
			return err
		}
	}
	if c.wait != nil && c.isKeyCall() {
		// A reset, a refund or a revocation has waited in vain. The key gets back only the usage that the holders have reported.
		c.KeyChange.noWait = true
		if err := r.dispatchUntilDecided(ctx, &c.Call); err != nil {
			return err
		}
	}
	if c.op.endsDenials != nil && c.op.endsDenials(c.Out) {
		r.awaitKeyChange(ctx, &c.Call)
	}
	incoming.SendIndex(ctx, c.index, c.clock)
	return nil
}

// dispatchByPolicy implements dispatch on a node of a region. It forwards a call that only the root
// can decide to the parent, and dispatches any other call within this cluster.
func (c *MessageCall[Q, R]) dispatchByPolicy(ctx context.Context, r *Router) error {
	e := r.catalog.Lookup(c.firstPolicy())
	belongsToRoot := c.isServedBy(e) && e.IsInherited
	if belongsToRoot && !c.readsKeyAtHome(r) {
		return c.forwardToParent(ctx, r)
	}
	// The catalog may be behind the leader, which then finds that the policy is the root's.
	err := c.dispatchInCluster(ctx, r)
	if errors.Is(err, fsm.ErrForward) {
		return c.forwardToParent(ctx, r)
	}
	return r.explainUnknownPolicy(err)
}

// readsKeyAtHome reports whether c only reads one key that, as far as this node knows, is at home in this region.
func (c *MessageCall[Q, R]) readsKeyAtHome(r *Router) (isHeld bool) {
	req, ok := c.Value().(interface{ GetKey() string })
	if !ok || !c.Request.isRead() {
		return false
	}
	r.node.Replica().Query(func(m *fsm.Machine) {
		// The key may be in its stored form already.
		isHeld = m.IsHomeOf(c.firstPolicy(), req.GetKey()) || m.IsHomeOf(c.firstPolicy(), escrow.KeyOf(req.GetKey()))
	})
	return isHeld
}

// forwardToParent is Router.forwardToParent, and also sends the index that the client may have asked for.
func (c *MessageCall[Q, R]) forwardToParent(ctx context.Context, r *Router) error {
	if err := r.forwardToParent(ctx, &c.Call); err != nil {
		return err
	}
	incoming.SendIndex(ctx, c.index, c.clock)
	return nil
}

// allowInShadow stores a response and returns true if c has failed with err because nobody could decide it, and asks for a slot or
// a Fleet lease under a policy in shadow mode, which must not deny it. Package decide does the same for charges.
func (c *MessageCall[Q, R]) allowInShadow(r *Router, err error) bool {
	if c.op.allowInShadow == nil || !decide.IsUndecided(err) {
		return false
	}
	e := r.catalog.Lookup(c.firstPolicy())
	if !c.isServedBy(e) || !e.Shadow {
		return false
	}
	c.Out = c.op.allowInShadow(r, e)
	return true
}
