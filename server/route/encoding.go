package route

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/bound"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
	"github.com/tkcoord/tkcoord/server/internal/rpclimit"
	"github.com/tkcoord/tkcoord/transport"
)

// encode returns a new message that forwards the call to another node. trace is the encoded span of the request, or nil.
func (c *Call) encode(trace []byte) (w *tkcoordv1.Call, err error) {
	w = &tkcoordv1.Call{
		Operation: c.number, Trace: trace, IdempotencyKey: c.idempotencyKey, Batch: c.batch, Position: c.position,
		Owner: string(c.owner), Scope: c.scope, ReservationOwner: c.reservationOwner, Policies: c.policies, SecretHash: c.fleetDigest,
	}
	w.Request, err = proto.Marshal(c.Request.encodeRequest(w))
	return w, err
}

// DecodeCall returns the call that another node has forwarded in w, which may be nil.
func DecodeCall(w *tkcoordv1.Call) (*Call, error) {
	op, ok := operations[w.GetOperation()]
	if !ok {
		return nil, fmt.Errorf("%w: this node runs another version and does not support operation %d",
			transport.ErrNotLeader, w.GetOperation())
	}
	c, err := op.decode(w)
	if err != nil {
		return nil, err
	}
	c.number, c.method, c.priority, c.trace = w.Operation, op.method, op.priority, w.Trace
	c.idempotencyKey, c.batch, c.position = w.IdempotencyKey, w.Batch, w.Position
	c.owner, c.scope, c.reservationOwner = bound.Owner(w.Owner), w.Scope, w.ReservationOwner
	c.policies, c.fleetDigest = w.Policies, w.SecretHash
	c.maxPark = time.Duration(w.MaxWaitNs)
	if w.TimeLeftMs > 0 { // Only regions set it, and most calls thus need no reading of the clock.
		c.deadline = incoming.DeadlineAfter(time.Now(), w.TimeLeftMs)
	}
	return c, nil
}

// PriorityOf returns the priority of a forwarded call that has not been decoded yet.
func PriorityOf(w *tkcoordv1.Call) admission.Priority {
	if op, ok := operations[w.GetOperation()]; ok {
		return op.priority
	}
	return admission.Normal
}

func unmarshalRequest(w *tkcoordv1.Call, req proto.Message) error {
	if err := rpclimit.Unmarshal(w.Request, req, wire.MaxDecoded); err != nil {
		return &fsm.FieldError{Field: "request", Value: err.Error(), Want: "a " + string(proto.MessageName(req))}
	}
	return nil
}

// EncodeReply stores the response of a call that has succeeded in reply. It appends the encoded response to buffer, and
// returns the extended buffer.
func (r *Router) EncodeReply(c *Call, reply *tkcoordv1.Reply, buffer []byte) []byte {
	res, err := c.Request.encodeResponse(reply)
	if err != nil {
		reply.Status = r.EncodeFailure(err)
		return buffer
	}
	longer, err := proto.MarshalOptions{}.MarshalAppend(buffer, res)
	if err != nil {
		reply.Status = r.EncodeFailure(fmt.Errorf("%w: %w", transport.ErrOutcomeUnknown, err))
		return buffer
	}
	reply.Response, reply.Index, reply.ClockMs = slices.Clip(longer[len(buffer):]), c.index, int64(c.clock)
	reply.Wait = wire.WaitToProto(c.wait)
	return longer
}

// EncodeFailure returns the value of Reply.status for a forwarded call that has failed with err.
func (r *Router) EncodeFailure(err error) []byte {
	timedOut := errors.Is(err, context.DeadlineExceeded)
	if errors.Is(err, transport.ErrNotProposed) {
		// NB: The batch ran out of time, but the caller may still have time. ErrNotLeader makes the
		// relaying node retry.
		err = wire.WithMessage(transport.ErrNotLeader, err.Error())
	}
	s := status.Convert(rpcerr.Status(err, "", r.log)).Proto()
	if timedOut { // The reason still says whether the call may have taken effect.
		s.Code = int32(codes.DeadlineExceeded)
	}
	return rpcerr.Encode(status.FromProto(s))
}

// decodeReply stores another node's response in c, or returns the error that the reply carries.
func (c *Call) decodeReply(reply *tkcoordv1.Reply) error {
	if len(reply.GetStatus()) > 0 {
		return rpcerr.Decode(reply.Status)
	}
	c.index, c.clock, c.wait = reply.GetIndex(), clock.Millis(reply.GetClockMs()), wire.WaitFromProto(reply.GetWait())
	return c.Request.decodeResponse(reply)
}

func unmarshalResponse(reply *tkcoordv1.Reply, res proto.Message) error {
	if err := proto.Unmarshal(reply.GetResponse(), res); err != nil {
		return fmt.Errorf("%w: cannot decode the reply: %w", transport.ErrOutcomeUnknown, err)
	}
	return nil
}
