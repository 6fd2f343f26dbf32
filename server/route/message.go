package route

import (
	"context"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/catalog"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/internal/methods"
	"github.com/tkcoord/tkcoord/transport"
)

// A MessageCall is a Call of an Operation.
type MessageCall[Q, R proto.Message] struct {
	Call
	op *Operation[Q, R]
	// In is the request, and Out its response.
	In  Q
	Out R
}

// wrap returns a call for req that has no caller yet.
func (op *Operation[Q, R]) wrap(req Q) *MessageCall[Q, R] {
	c := &MessageCall[Q, R]{op: op, In: req}
	c.Call = Call{Request: c, number: op.number, method: op.method, priority: methods.Priority(op.method)}
	return c
}

// A keyedRequest has a field for an idempotency key. Such requests are those that a repetition would count twice.
type keyedRequest interface{ GetIdempotencyKey() string }

// newCall returns the call for the request of the caller in ctx. It takes the idempotency key from the request or from the
// caller's headers, and fails if that key is malformed.
func (op *Operation[Q, R]) newCall(ctx context.Context, req Q) (c *MessageCall[Q, R], err error) {
	from := incoming.FromContext(ctx)
	c = op.wrap(req)
	c.owner = incoming.OwnerOf(ctx)
	if keyed, ok := any(req).(keyedRequest); ok {
		c.idempotencyKey, err = incoming.IdempotencyKey(ctx, keyed.GetIdempotencyKey())
	}
	if c.idempotencyKey != "" {
		c.scope = incoming.CallerScope(from.Caller)
	}
	if op.prepare != nil {
		op.prepare(&c.Call, from, req)
	}
	return c, err
}

// newCallFor returns a call for req that is a step of the call whole, on behalf of the same caller.
func (op *Operation[Q, R]) newCallFor(whole *Call, req Q) *MessageCall[Q, R] {
	c := op.wrap(req)
	c.owner, c.reservationOwner, c.policies = whole.owner, whole.reservationOwner, whole.policies
	return c
}

// decodeCall is the reverse of MessageCall.encodeRequest.
func (op *Operation[Q, R]) decodeCall(w *tkcoordv1.Call) (*Call, error) {
	c := op.wrap(newMessage[Q]())
	if err := unmarshalRequest(w, c.In); err != nil {
		return nil, err
	}
	c.KeyChange = keyChangeFromProto(w)
	return &c.Call, nil
}

// Value implements Request.
func (c *MessageCall[Q, R]) Value() any { return c.In }

func (c *MessageCall[Q, R]) firstPolicy() string {
	if batch, ok := c.Value().(*tkcoordv1.SetKeysRequest); ok && len(batch.Changes) > 0 {
		return batch.PolicyOf(batch.Changes[0])
	}
	if named, ok := c.Value().(interface{ GetPolicy() string }); ok {
		return named.GetPolicy()
	}
	return ""
}

func (c *MessageCall[Q, R]) countKeys() int {
	if c.op.countKeys == nil {
		return 1
	}
	return c.op.countKeys(c.In)
}

func (c *MessageCall[Q, R]) isRead() bool                 { return c.op.read != nil }
func (c *MessageCall[Q, R]) isSingle() bool               { return c.priority == admission.Normal && !c.isKeyCall() }
func (c *MessageCall[Q, R]) isUselessAfterDeadline() bool { return c.op.isUselessAfterDeadline }
func (c *MessageCall[Q, R]) isConfinedByLeader() bool {
	return c.op.isConfinedByLeader || c.isKeyCall()
}

func (c *MessageCall[Q, R]) isIdempotent() bool {
	_, countsTwice := c.Value().(keyedRequest)
	return c.Request.isRead() || !countsTwice
}

func (c *MessageCall[Q, R]) requirePolicies(policies *catalog.Snapshot) error {
	if c.op.needs == nil {
		return nil
	}
	name := c.firstPolicy()
	if c.isServedBy(policies.ByName[name]) {
		return nil
	}
	return policies.PolicyError(name, *c.op.needs, contractName(c.method))
}

// isServedBy reports whether the operation needs a policy, and e, which may be nil, is one that supports it.
func (c *MessageCall[Q, R]) isServedBy(e *catalog.Entry) bool {
	if e == nil || c.op.needs == nil {
		return false
	}
	return e.Serves(*c.op.needs)
}

func (c *MessageCall[Q, R]) buildCommand(r *Router) (fsm.Command, error) {
	cmd, err := c.op.toCommand(r, &c.Call, c.In)
	switch {
	case err != nil:
		return nil, err
	case cmd == nil:
		return nil, c.storeApplied(r, nil)
	case c.isKeyCall():
		return c.wrapKeyCommand(cmd), nil
	}
	return c.wrapCommand(cmd, false)
}

func (c *MessageCall[Q, R]) storeApplied(r *Router, a *transport.Applied) (err error) {
	c.Out, err = c.op.toResponse(r, c.In, a)
	return err
}

func (c *MessageCall[Q, R]) read(r *Router) (err error) {
	c.Out, err = c.op.read(r, &c.Call, c.In)
	return err
}

func (c *MessageCall[Q, R]) encodeRequest(w *tkcoordv1.Call) proto.Message {
	c.KeyChange.encode(w)
	return c.In
}

func (c *MessageCall[Q, R]) encodeResponse(*tkcoordv1.Reply) (proto.Message, error) {
	return c.Out, nil
}

func (c *MessageCall[Q, R]) decodeResponse(w *tkcoordv1.Reply) error {
	c.Out = newMessage[R]()
	return unmarshalResponse(w, c.Out)
}

func (c *MessageCall[Q, R]) adaptFromParent(transit time.Duration) {
	if c.op.adaptFromParent != nil {
		c.op.adaptFromParent(c.Out, transit)
	}
}
