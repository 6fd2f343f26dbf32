package rpc

import (
	"context"
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/rpclimit"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/transport"
	spb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

// A call is one request with its context and, at the end, its answer.
type call struct {
	*operation
	number         uint32 // of the operation
	req            proto.Message
	idempotencyKey string          // idempotency key, "" if it has none
	secretDigest   []byte          // digest of the secret that the caller of Fleet showed; nil for other services
	trace          []byte          // the span at the node that passed it on, nil if it is not traced
	wire           *tkcoordv1.Call // made when the call is first passed on; never changed

	scope    []byte   // the caller that the idempotency key belongs to, see callerScope
	policies []string // the policies whose slots the call may name, see door.confine; empty allows all

	// The answer: an error, or a response with the log entry that decided, or the last
	// one before a read, and the cluster clock at that entry. Both are 0 if the cluster
	// did not decide.
	err   error
	res   proto.Message
	index uint64
	clock clock.Millis
}

// newCall returns the call of a client, with the idempotency key in its request or its
// metadata.
func newCall(ctx context.Context, req proto.Message) (c *call, err error) {
	n := operationNumbers[typeName(req)]
	c = &call{operation: operations[n], number: n, req: req}
	if r, ok := req.(interface{ GetIdempotencyKey() string }); ok {
		c.idempotencyKey, err = idempotencyKeyOf(ctx, r.GetIdempotencyKey())
	}
	if c.idempotencyKey != "" {
		c.scope = callerScope(callerIn(ctx))
	}
	if c.needs == policy.Reserve {
		c.secretDigest = presentedDigest(ctx, reason.FleetSecretHeader)
	}
	return c, err
}

// isRepeatable reports whether a call may be sent again without counting twice: it
// changes nothing the second time, or it has an idempotency key.
func (c *call) isRepeatable() bool {
	if req, ok := c.req.(*tkcoordv1.ConsumeRequest); ok && c.idempotencyKey == "" {
		return !slices.ContainsFunc(req.GetParts(), func(p *throttlekitv1.Part) bool { return p.GetCost() > 0 })
	}
	_, counts := c.req.(interface{ GetIdempotencyKey() string })
	return !counts || c.idempotencyKey != ""
}

// policy returns the name of the policy that a call is about, "" if it is about none.
func (c *call) policy() string {
	if r, ok := c.req.(interface{ GetPolicy() string }); ok {
		return r.GetPolicy()
	}
	return ""
}

// toWire returns the call as it is passed on, with the span that it is asked in.
func (c *call) toWire(trace []byte) (*tkcoordv1.Call, error) {
	if c.wire != nil {
		return c.wire, nil
	}
	req, err := proto.Marshal(c.req)
	if err != nil {
		return nil, err
	}
	c.wire = &tkcoordv1.Call{
		Operation: c.number, Request: req, IdempotencyKey: c.idempotencyKey, Trace: trace, SecretHash: c.secretDigest, Scope: c.scope, Policies: c.policies,
	}
	return c.wire, nil
}

// decodeCall reads a call that another node passed on. If it cannot be read, its err is set.
func (c *call) decodeCall(w *tkcoordv1.Call) {
	c.number, c.idempotencyKey, c.trace, c.secretDigest = w.GetOperation(), w.GetIdempotencyKey(), w.GetTrace(), w.GetSecretHash()
	c.scope, c.policies = w.GetScope(), w.GetPolicies()
	if int(c.number) >= len(operations) || operations[c.number] == nil {
		c.err = fmt.Errorf("%w: it is of another version and has no operation %d", transport.ErrNotLeader, c.number)
		return
	}
	c.operation = operations[c.number]
	c.req = c.newRequest()
	if err := rpclimit.Unmarshal(w.GetRequest(), c.req, maxDecoded); err != nil {
		c.err = &fsm.FieldError{Field: "request", Value: err.Error(), Want: "a " + string(typeName(c.req))}
	}
}

// decodeReply takes the answer of another node.
func (c *call) decodeReply(r *tkcoordv1.Reply) error {
	if len(r.GetStatus()) > 0 {
		return decodeStatus(r.Status)
	}
	c.res, c.index, c.clock = c.newResponse(), r.GetIndex(), clock.Millis(r.GetClockMs())
	if err := proto.Unmarshal(r.GetResponse(), c.res); err != nil {
		return fmt.Errorf("%w: unreadable answer: %w", transport.ErrOutcomeUnknown, err)
	}
	return nil
}

// decodeStatus returns the error that another node had.
func decodeStatus(encoded []byte) error {
	var s spb.Status
	if err := proto.Unmarshal(encoded, &s); err != nil || s.Code == 0 {
		return fmt.Errorf("%w: unreadable answer: %v", transport.ErrOutcomeUnknown, err)
	}
	return codeOf.FromStatus(status.ErrorProto(&s))
}
