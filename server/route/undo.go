package route

import (
	"context"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/server/catalog"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/transport"
)

// undoOperation is the number by which nodes know an UndoCall. A node that does not know the number refuses the call, whereas it would
// ignore a flag, and charge the request.
const undoOperation = 29

// An UndoCall is the Request of a ChargeCall that undoes its charge. It is encoded like the charge, but the leader exempts it from
// flood protection, and does not let it wait for a turn.
type UndoCall struct{ *ChargeCall }

func (UndoCall) isRead() bool                  { return false }
func (UndoCall) isIdempotent() bool            { return true }
func (UndoCall) isUselessAfterDeadline() bool  { return false }
func (UndoCall) adaptFromParent(time.Duration) {}

// requirePolicies implements Request. If one policy of a stack has been deleted, the others must still get their units back.
func (UndoCall) requirePolicies(*catalog.Snapshot) error { return nil }

func (c UndoCall) buildCommand(*Router) (fsm.Command, error) {
	request, err := c.identify(c.chargeForLog(), false)
	if err != nil {
		return nil, err
	}
	return fsm.OnBehalfOf(c.owner, &fsm.Undo{Request: request}), nil
}

func (c UndoCall) storeApplied(r *Router, a *transport.Applied) error {
	c.charged = decide.Result{Undone: a.Undone}
	if c.queueing != nil && c.queueing.Arrival != 0 && a.Wait == nil {
		r.queues.RemoveUndone(c.queueRequest())
	}
	return nil
}

func (c UndoCall) encodeResponse(*tkcoordv1.Reply) (proto.Message, error) {
	return wire.UndoResponse(c.charged.Undone), nil
}

func (c UndoCall) decodeResponse(w *tkcoordv1.Reply) error {
	res := new(tkcoordv1.UndoResponse)
	err := unmarshalResponse(w, res)
	c.charged = decide.Result{Undone: wire.UndoOutcomeOf(res)}
	return err
}

// AwaitUndone implements decide.Node.
func (r *Router) AwaitUndone(ctx context.Context, req *decide.Request, index uint64) {
	if index != 0 {
		r.awaitAppliedEverywhere(ctx, index)
		return
	}
	changes := make([]transport.KeyChange, len(req.Parts))
	for i := range changes {
		changes[i] = transport.KeyChange{Policy: req.Parts[i].Policy, Key: req.Parts[i].Key}
	}
	r.node.Replica().KeyChanges().Add(changes)
}
