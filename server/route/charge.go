package route

import (
	"cmp"
	"crypto/rand"
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/catalog"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/server/queue"
	"github.com/tkcoord/tkcoord/transport"
)

// chargeOperations has the number by which nodes know the charges of each method for which methods.IsCharge is true. Apart from
// an UndoCall, all charges are executed alike. They differ only in who may make them, and in the scope of their idempotency keys.
var chargeOperations = map[string]uint32{
	throttlekitv1.RateLimiter_Check_FullMethodName:     1,
	throttlekitv1.RateLimiter_Peek_FullMethodName:      2,
	throttlekitv1.RateLimiter_Debit_FullMethodName:     4,
	throttlekitv1.RateLimiter_CheckMany_FullMethodName: 9,
	envoyv1.ShouldRateLimit:                            14,
	tkcoordv1.Charges_Charge_FullMethodName:            21,
	tkcoordv1.Charges_Undo_FullMethodName:              undoOperation,
}

func init() {
	for method, number := range chargeOperations {
		register(number, method, decodeCharge)
	}
}

// A ChargeCall is a Call whose request is a charge. It is encoded only if it must go to another node.
type ChargeCall struct {
	Call
	charge *fsm.Charge
	// storesDenial is decide.Once.StoresDenial, and allowsSkippingLog is the result of decide.Request.MaySkipLog.
	storesDenial, allowsSkippingLog bool
	// queueing is a copy of decide.Request.Queueing, or nil. hasTurn is true for a call that the leader's queue proposes.
	queueing *decide.Queueing
	hasTurn  bool
	// inQueue stands for the call in the leader's queues. It is nil until queueRequest is called.
	inQueue *queue.Request
	// These fields are set only if isTimed is true. receivedAt is when this node got the call from another one, sentAt is when
	// it last forwarded the call, and reply is the timing of the reply that it then got.
	receivedAt, sentAt time.Time
	reply              replyTiming
	// charged is the response, without the fields that Call has.
	charged decide.Result
}

// newChargeCall returns the call for r, which shares the charge with r. It panics if the method of r is not in chargeOperations.
func newChargeCall(r *decide.Request) *ChargeCall {
	number, ok := chargeOperations[r.Caller.Method]
	if !ok {
		panic(fmt.Sprintf("route: the method %q of a charge is not in chargeOperations", r.Caller.Method))
	}
	c := &ChargeCall{charge: &r.Charge, storesDenial: r.Once.StoresDenial, allowsSkippingLog: r.MaySkipLog()}
	c.Call = Call{
		number: number, method: r.Caller.Method, priority: operations[number].priority,
		scope: r.Caller.Scope, owner: r.Caller.Owner, idempotencyKey: r.Once.Key, batch: r.Once.Batch, position: r.Once.Position,
		maxPark: r.MaxWait, deadline: r.Deadline,
	}
	c.setRequest(number)
	if r.Queueing != nil {
		c.queueing = new(*r.Queueing)
	}
	if r.Reservation != nil {
		c.reservationOwner = []byte(r.Reservation.Owner)
	}
	return c
}

// setRequest sets c.Request for the operation with the given number.
func (c *ChargeCall) setRequest(number uint32) {
	c.Request = c
	if number == undoOperation {
		c.Request = UndoCall{c}
	}
}

// DecideRequest is the reverse of newChargeCall, for a call that a region has forwarded.
func (c *ChargeCall) DecideRequest() *decide.Request {
	r := &decide.Request{
		Charge: *c.charge, Caller: decide.Caller{Method: c.method, Scope: c.scope, Owner: c.owner}, MaxWait: c.maxPark,
		SkipsCache: !c.maySkipLog(), Deadline: c.deadline, Queueing: c.queueing,
		Once: decide.Once{
			Key: c.idempotencyKey, StoresDenial: c.storesDenial,
			Batch: c.batch, Position: c.position, IsRetry: c.batch != nil && !c.maySkipLog(),
		},
	}
	if r.Reservation != nil {
		r.Reservation.Owner = string(c.reservationOwner)
	}
	return r
}

// maySkipLog reports whether the leader may deny the charge by a read, because no earlier attempt can have been admitted.
func (c *ChargeCall) maySkipLog() bool { return c.allowsSkippingLog && !c.mayHaveRun }

// result returns the result of a charge whose dispatch has returned err.
func (c *ChargeCall) result(err error) (decide.Result, error) {
	switch {
	case err != nil:
		return decide.Result{}, err
	case c.number == undoOperation:
	case len(c.charged.Decisions) != len(c.charge.Parts): // The fingerprints of stored responses rule this out.
		return decide.Result{}, fsm.ErrOtherRequest
	}
	res := c.charged
	res.Index, res.Clock, res.Wait = c.index, c.clock, c.wait
	return res, nil
}

// SetResult stores the result of the charge.
func (c *ChargeCall) SetResult(res decide.Result) {
	c.charged, c.index, c.clock, c.wait = res, res.Index, res.Clock, res.Wait
	c.keepArrival()
}

// keepArrival makes further attempts keep the place that the response has given to the charge.
func (c *ChargeCall) keepArrival() {
	if c.queueing != nil && c.charged.Turn.Arrival != 0 {
		c.queueing.Arrival = c.charged.Turn.Arrival
	}
}

// isTimed reports whether the response needs decide.Turn.DecidedAt.
func (c *ChargeCall) isTimed() bool { return c.queueing != nil || c.charge.Lead > 0 }

// Value implements Request.
func (c *ChargeCall) Value() any { return c.charge }

func (c *ChargeCall) firstPolicy() string      { return c.charge.Parts[0].Policy }
func (c *ChargeCall) countKeys() int           { return len(c.charge.Parts) }
func (c *ChargeCall) isRead() bool             { return c.charge.Mode == fsm.ModeTest }
func (c *ChargeCall) isConfinedByLeader() bool { return false }

func (c *ChargeCall) isIdempotent() bool { return !c.charge.HasEffect() }

// isSingle implements Request. The first item of a batch of the SDK counts as single, because the second one follows at
// once and ends the wait.
func (c *ChargeCall) isSingle() bool {
	standsAlone := c.position == 0 && c.charge.Mode != fsm.ModeEach
	if c.hasTurn { // The caller has waited already.
		return false
	}
	return standsAlone && c.priority == admission.Normal
}

func (c *ChargeCall) isUselessAfterDeadline() bool {
	return !slices.ContainsFunc(c.charge.Parts, func(p fsm.Part) bool { return p.Incurred && p.Cost > 0 })
}

func (c *ChargeCall) requirePolicies(policies *catalog.Snapshot) error {
	for i := range c.charge.Parts {
		name := c.charge.Parts[i].Policy
		e := policies.ByName[name]
		if e == nil || !c.isServedBy(e) {
			return policies.PolicyError(name, policy.Check, c.describeAction())
		}
	}
	return nil
}

// isServedBy reports whether a policy supports the charge. Every policy can describe a key.
func (c *ChargeCall) isServedBy(e *catalog.Entry) bool {
	return e.ServesPart(c.charge.Operation, c.charge.Reservation != nil) || c.charge.IsKeyPeek()
}

// describeAction names what the caller has asked for, in the words of its API.
func (c *ChargeCall) describeAction() string {
	if c.charge.Reservation != nil {
		return "reserve"
	}
	return contractName(c.method)
}

// chargeForLog returns the charge for one attempt. A reservation gets its owner, and a nonce of its own.
func (c *ChargeCall) chargeForLog() *fsm.Charge {
	if c.charge.Reservation == nil {
		return c.charge
	}
	cmd := new(*c.charge)
	cmd.Reservation = new(*cmd.Reservation)
	cmd.Reservation.Owner = string(c.reservationOwner)
	_, _ = rand.Read(cmd.Reservation.Nonce[:]) // Read never fails.
	return cmd
}

func (c *ChargeCall) buildCommand(r *Router) (fsm.Command, error) {
	wrapped, err := c.wrapCommand(c.chargeForLog(), c.storesDenial)
	if _, isBare := wrapped.(*fsm.Charge); isBare && c.owner != "" && c.isJournaled(r.catalog.Current()) {
		wrapped = &fsm.OnBehalf{Caller: c.owner, Command: wrapped} // The journal names the caller.
	}
	return wrapped, err
}

// isJournaled reports whether the charge may have lines in the journal.
func (c *ChargeCall) isJournaled(policies *catalog.Snapshot) bool {
	for i := range c.charge.Parts {
		if e := policies.ByName[c.charge.Parts[i].Policy]; e != nil && (e.IsJournaled() || e.Then != "") {
			return true
		}
	}
	return false
}

func (c *ChargeCall) storeApplied(r *Router, a *transport.Applied) error {
	c.charged = decide.ResultOf(&a.Result, c.index, c.clock)
	if c.isTimed() {
		c.charged.Turn.DecidedAt = time.Now().Add(-time.Duration(r.node.ClusterTime()-c.clock) * time.Millisecond)
	}
	return nil
}

func (c *ChargeCall) read(r *Router) error {
	return r.readReplica(&c.Call, func(m *fsm.Machine) (err error) {
		c.clock = max(c.clock, m.Now())
		c.charged.Decisions, err = m.Test(c.charge, c.clock)
		return err
	})
}

func (c *ChargeCall) encodeRequest(w *tkcoordv1.Call) proto.Message {
	w.StoresDenial, w.MaySkipLog, w.Queueing = c.storesDenial, c.maySkipLog(), queueingToProto(c.queueing)
	w.MaxDelayMs, w.LeadMs = c.charge.MaxDelay, c.charge.Lead
	if c.isTimed() {
		c.sentAt = time.Now()
	}
	w.Limits, w.AtHome = wire.LimitsToProto(c.charge.Parts), wire.HomeViewsToProto(c.charge.AtHome)
	w.NoWait, w.CannotWaitForRoot = c.charge.NoWait, c.charge.CannotWaitForRoot
	return wire.ChargeToProto(c.charge)
}

// decodeCharge is the reverse of ChargeCall.encodeRequest.
func decodeCharge(w *tkcoordv1.Call) (*Call, error) {
	req := new(tkcoordv1.ChargeRequest)
	if err := unmarshalRequest(w, req); err != nil {
		return nil, err
	}
	charge, err := wire.ChargeFromProto(req)
	if err != nil {
		return nil, err
	}
	charge.NoWait, charge.CannotWaitForRoot, charge.AtHome = w.NoWait, w.CannotWaitForRoot, wire.HomeViewsFromProto(w.AtHome)
	charge.MaxDelay, charge.Lead, charge.AsksToWait = w.MaxDelayMs, w.LeadMs, w.Queueing != nil && !w.Queueing.IsDefault
	wire.SetLimits(charge.Parts, w.Limits)
	c := &ChargeCall{charge: &charge, storesDenial: w.StoresDenial, allowsSkippingLog: w.MaySkipLog}
	c.queueing = queueingFromProto(w.Queueing)
	if c.isTimed() {
		c.receivedAt = time.Now()
	}
	c.setRequest(w.Operation)
	return &c.Call, nil
}

func (c *ChargeCall) encodeResponse(w *tkcoordv1.Reply) (proto.Message, error) {
	res, err := c.result(nil)
	if err != nil {
		return nil, err
	}
	w.Balances, w.Queued, w.ArrivalUs = wire.BalancesToProto(res.Balances), res.Turn.IsQueued, res.Turn.Arrival
	if c.isTimed() {
		now := time.Now()
		decidedAt := cmp.Or(res.Turn.DecidedAt, now) // A cache may have answered.
		w.AgeNs, w.HeldNs, w.RepliedAtUs = int64(now.Sub(decidedAt)), int64(now.Sub(c.receivedAt)), now.UnixMicro()
	}
	return wire.ChargeResponse(c.charge, res.Decisions, res.Reservation), nil
}

func (c *ChargeCall) decodeResponse(w *tkcoordv1.Reply) (err error) {
	res := new(tkcoordv1.ChargeResponse)
	if err := unmarshalResponse(w, res); err != nil {
		return err
	}
	c.charged = decide.Result{Balances: wire.BalancesFromProto(w.GetBalances())}
	if c.isTimed() {
		c.reply = measureReply(w, c.sentAt)
		c.charged.Turn = decide.Turn{IsQueued: w.Queued, Arrival: w.ArrivalUs, DecidedAt: c.reply.decidedAt(0)}
		c.keepArrival()
	}
	c.charged.Decisions, c.charged.Reservation, err = wire.ChargeResultFromProto(c.charge, res)
	if err != nil {
		return fmt.Errorf("%w: %w", transport.ErrOutcomeUnknown, err)
	}
	if n := len(c.charged.Balances); n > 0 && n != len(c.charge.Parts) {
		return fmt.Errorf("%w: the reply has %d of %d balances", transport.ErrOutcomeUnknown, n, len(c.charge.Parts))
	}
	return nil
}

func (c *ChargeCall) adaptFromParent(transit time.Duration) {
	for i := range c.charged.Decisions {
		d := &c.charged.Decisions[i]
		exact, contract := shortenRetryTime(d.RetryAfter, transit), shortenRetryTime(d.ContractRetryAfter(), transit)
		d.RetryAfter, d.Contract.RetryAfter = exact, contract-exact
	}
	c.charged.Transit = transit
	if c.isTimed() {
		c.charged.Turn.DecidedAt = c.reply.decidedAt(transit)
	}
}
