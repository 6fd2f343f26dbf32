package rpc

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	spb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/bound"
	"github.com/tkcoord/tkcoord/internal/policy"
	"github.com/tkcoord/tkcoord/internal/rpclimit"
	"github.com/tkcoord/tkcoord/internal/wire"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/transport"
)

// A call is one request on its way through the dispatcher, together with its metadata and, once it
// has been executed, its result.
type call struct {
	*operation
	// number is the index of the operation in operations.
	number uint32
	// The request is either req or, if the operation is a charge, charge.
	req    proto.Message
	charge *fsm.Charge
	// idempotencyKey is empty if the request has no idempotency key.
	idempotencyKey string
	// storesDenial is decide.Once.StoresDenial.
	storesDenial bool
	// batch and position identify an item of Edge.Decide, which needs no idempotency key. batch is nil
	// for all other calls. Its sequence ID is scoped to the caller, and the items of a batch share it.
	batch    *tkcoordv1.BatchHeader
	position uint32
	// envoyRefund is nil unless the call is a refund for an Envoy, and has the limit in its descriptor, or 0. Only nodes
	// can set it; see Call.limits.
	envoyRefund *tkcoordv1.PartLimits
	// maxPark bounds how long the call may wait for recalls. If it is 0, only its deadline does.
	maxPark time.Duration
	// deadline is decide.Request.Deadline.
	deadline time.Time
	// waitQueue is decide.Request.WaitQueue. It is never modified.
	waitQueue *tkcoordv1.WaitQueue
	// secretDigest is the digest of the secret that a Fleet caller presented. It is nil if the
	// caller presented none, and for other services.
	secretDigest []byte
	// trace is the encoded span of the node that forwarded the call, or nil if the call is not
	// traced.
	trace []byte
	// gateName is set only for a call that this node makes on its own behalf; see Call.gate_name.
	gateName string
	// audit is the note for the audit record of a change to keys, or nil if the call leaves no record.
	audit *fsm.AuditNote
	// byApplication is fsm.AdjustKey.ByApplication.
	byApplication bool
	// noWait is true for a reset, a refund, a revocation or a restart that must not wait for a recall.
	noWait bool
	// maySkipLog is true if the leader may deny the charge by a read, because no earlier attempt can have been admitted.
	maySkipLog bool

	// scope identifies the caller that the idempotency key belongs to; see callerScope.
	scope []byte
	// reservationOwner identifies the caller of a reservation or a Settle, and dryRun is
	// fsm.Settle.DryRun; see the same fields of tkcoordv1.Call.
	reservationOwner []byte
	dryRun           bool
	// owner is the caller against whose part of the bounds the call counts.
	owner bound.Owner
	// policies lists the policies whose slots, reservations or counts the call may change; see dispatcher.confine. An empty
	// list allows all policies.
	policies []string

	// The result of the call is either err, or res for req, or charged for charge. index is the log
	// index of the entry that decided the call or, for a read, of the last entry applied before the
	// read. clock is the cluster time of the decision or read. index and clock are 0 if the cluster
	// did not decide the call.
	err     error
	res     proto.Message
	charged decide.Result
	index   uint64
	clock   clock.Millis
	// wait is not nil if the result is a denial that a recall may reverse; see
	// dispatcher.awaitRecall.
	wait *fsm.Wait
}

// newCall creates the call for a client's request that is not a charge. It takes the idempotency
// key from the request or from the metadata in ctx, and fails if that key is malformed.
func newCall(ctx context.Context, req proto.Message) (c *call, err error) {
	n := operationNumbers[typeName(req)]
	c = &call{operation: operations[n], number: n, req: req, owner: ownerIn(ctx)}
	if r, ok := req.(interface{ GetIdempotencyKey() string }); ok {
		c.idempotencyKey, err = idempotencyKeyOf(ctx, r.GetIdempotencyKey())
	}
	if c.idempotencyKey != "" {
		c.scope = callerScope(callerIn(ctx))
	}
	if n == settleOperation {
		c.reservationOwner = callerScope(callerIn(ctx))
	}
	if c.needs == policy.FleetLease {
		c.secretDigest = presentedDigest(ctx, reason.FleetSecretHeader)
	}
	return c, err
}

// isSingle reports whether the call may wait for those of other callers; see transport.Request.Single. The first item of a
// batch of the SDK counts as single, because the second one follows at once and ends the wait.
func (c *call) isSingle() bool {
	return c.priority == admission.Normal && c.position == 0 && (c.charge == nil || c.charge.Mode != fsm.ModeEach) && !c.isKeyCall()
}

// isRead reports whether the leader answers the call from its state, without a log entry.
func (c *call) isRead() bool {
	return c.read != nil || c.charge != nil && c.charge.Mode == fsm.ModeTest
}

// isRepeatable reports whether the call can be sent again without being counted twice, because a
// repetition has no effect or because the cluster recognizes it.
func (c *call) isRepeatable() bool {
	if c.batch != nil || c.idempotencyKey != "" || c.isRead() {
		return true
	}
	if c.charge != nil {
		return c.charge.Reservation == nil && !slices.ContainsFunc(c.charge.Parts, func(p fsm.Part) bool { return p.Cost > 0 })
	}
	// The requests that have a field for an idempotency key are those that a repetition would count
	// twice.
	_, counts := c.req.(interface{ GetIdempotencyKey() string })
	return !counts
}

// countKeys returns the number of keys, slots or budgets that the call names.
func (c *call) countKeys() int {
	if c.charge != nil {
		return len(c.charge.Parts)
	}
	switch req := c.req.(type) {
	case *throttlekitv1.HeartbeatRequest:
		return len(req.LeaseIds)
	case *tkcoordv1.SettleRequest:
		return len(req.Costs)
	case *tkcoordv1.SetKeysRequest:
		return len(req.Changes)
	case *tkcoordv1.ExchangeRequest:
		return len(req.LeaseRequests) + len(req.ConcurrencyReports)
	case *tkcoordv1.RegionExchangeRequest:
		return len(req.Exchange.GetLeaseRequests()) + len(req.Exchange.GetConcurrencyReports())
	}
	return 1
}

// policy returns the name of the first policy in the request, or "" if the request names no policy.
func (c *call) policy() string {
	if c.charge != nil {
		return c.charge.Parts[0].Policy
	}
	if r, ok := c.req.(*tkcoordv1.SetKeysRequest); ok && len(r.Changes) > 0 {
		return r.PolicyOf(r.Changes[0])
	}
	if r, ok := c.req.(interface{ GetPolicy() string }); ok {
		return r.GetPolicy()
	}
	return ""
}

// policyNames iterates over the policies of a charge or of a SetKeys, or yields the result of policy for
// any other call.
func (c *call) policyNames(yield func(string) bool) {
	if r, ok := c.req.(*tkcoordv1.SetKeysRequest); ok {
		slices.Values(r.Policies())(yield)
		return
	}
	if c.charge == nil {
		yield(c.policy())
		return
	}
	for i := range c.charge.Parts {
		if !yield(c.charge.Parts[i].Policy) {
			return
		}
	}
}

// toWire encodes the call for forwarding to another node. trace is the encoded span of the request,
// or nil.
func (c *call) toWire(trace []byte) (*tkcoordv1.Call, error) {
	w := &tkcoordv1.Call{
		Operation: c.number, IdempotencyKey: c.idempotencyKey, Trace: trace, SecretHash: c.secretDigest,
		Scope: c.scope, Policies: c.policies, Owner: string(c.owner), Batch: c.batch, Position: c.position, WaitQueue: c.waitQueue,
		GateName: c.gateName, NoWait: c.noWait, ReservationOwner: c.reservationOwner, DryRun: c.dryRun, MaySkipLog: c.maySkipLog,
		ByApplication: c.byApplication, StoresDenial: c.storesDenial,
	}
	req := c.req
	if c.charge != nil {
		req, w.Limits = wire.ChargeToProto(c.charge), wire.LimitsToProto(c.charge.Parts)
		w.NoWait, w.CannotWaitForRoot, w.AtHome = c.charge.NoWait, c.charge.CannotWaitForRoot, wire.HomeViewsToProto(c.charge.AtHome)
		w.Tentative = c.charge.Reservation != nil && c.charge.Reservation.Tentative
	}
	if c.envoyRefund != nil {
		w.Limits = []*tkcoordv1.PartLimits{c.envoyRefund}
	}
	if c.audit != nil {
		w.Audit = wire.NoteToProto(c.audit)
	}
	var err error
	w.Request, err = proto.Marshal(req)
	if err != nil {
		return nil, err
	}
	return w, nil
}

// decodeCall initializes c from a call that another node has forwarded. It sets c.err if the call
// cannot be decoded.
func (c *call) decodeCall(w *tkcoordv1.Call) {
	c.number, c.idempotencyKey, c.trace, c.secretDigest = w.GetOperation(), w.GetIdempotencyKey(), w.GetTrace(), w.GetSecretHash()
	c.scope, c.policies, c.owner = w.GetScope(), w.GetPolicies(), bound.Owner(w.GetOwner())
	c.batch, c.position, c.noWait = w.GetBatch(), w.GetPosition(), w.GetNoWait()
	c.reservationOwner, c.dryRun, c.maySkipLog, c.waitQueue = w.GetReservationOwner(), w.GetDryRun(), w.GetMaySkipLog(), w.GetWaitQueue()
	c.byApplication, c.storesDenial = w.GetByApplication(), w.GetStoresDenial()
	if w.GetAudit() != nil {
		c.audit = new(wire.NoteFromProto(w.Audit))
	}
	if int(c.number) >= len(operations) || operations[c.number] == nil {
		c.err = fmt.Errorf("%w: this node runs another version and does not support operation %d", transport.ErrNotLeader, c.number)
		return
	}
	c.operation = operations[c.number]
	req := c.newRequest()
	switch err := rpclimit.Unmarshal(w.GetRequest(), req, maxDecoded); {
	case err != nil:
		c.err = &fsm.FieldError{Field: "request", Value: err.Error(), Want: "a " + string(typeName(req))}
	case c.isCharge:
		c.err = c.decodeCharge(req.(*tkcoordv1.ChargeRequest), w)
	default:
		c.req = req
		if limits := w.GetLimits(); len(limits) > 0 {
			c.envoyRefund = limits[0]
		}
	}
}

// decodeReply stores another node's response in c, or returns the error that the reply carries.
func (c *call) decodeReply(r *tkcoordv1.Reply) error {
	if len(r.GetStatus()) > 0 {
		return decodeStatus(r.Status)
	}
	c.res, c.index, c.clock = c.newResponse(), r.GetIndex(), clock.Millis(r.GetClockMs())
	c.wait = wire.WaitFromProto(r.GetWait())
	if err := proto.Unmarshal(r.GetResponse(), c.res); err != nil {
		return fmt.Errorf("%w: cannot decode the reply: %w", transport.ErrOutcomeUnknown, err)
	}
	if c.charge != nil {
		return c.decodeChargeReply(c.res.(*tkcoordv1.ChargeResponse), r)
	}
	return nil
}

// encodeStatus encodes a status for a Reply or a response of Edge.Decide.
func encodeStatus(s *status.Status) []byte {
	p := s.Proto()
	p.Message = strings.ToValidUTF8(p.Message, "?")
	encoded, _ := proto.Marshal(p) // Marshal cannot fail, because the message is now valid UTF-8.
	return encoded
}

// decodeStatus converts the encoded status in another node's reply back to the error that the other
// node encoded.
func decodeStatus(encoded []byte) error {
	var s spb.Status
	if err := proto.Unmarshal(encoded, &s); err != nil || s.Code == 0 {
		return fmt.Errorf("%w: cannot decode the reply: %v", transport.ErrOutcomeUnknown, err)
	}
	return errorTable.FromStatus(status.ErrorProto(&s))
}
