package upstream

import (
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
)

// maxItemBytes bounds the encoded size of a charge in a batch, so that a charge with very long keys cannot fail the others.
const maxItemBytes = 64 << 10

// errNamesLimit is the error for a bug in a front end. The node would decide the charge under another limit.
var errNamesLimit = errors.New("an edge cannot send a charge that names a limit by a number")

// Execute implements decide.Cluster. A plain check joins a batch of the SDK, and any other charge is a call of Charges.Charge.
func (c *Cluster) Execute(ctx context.Context, r *decide.Request) (decide.Result, error) {
	if slices.ContainsFunc(r.Parts, func(p fsm.Part) bool { return p.Limit != 0 || p.Requested.Limit != 0 || p.ReservingRule != 0 }) {
		return decide.Result{}, errNamesLimit
	}
	if r.Caller.Method == tkcoordv1.Charges_Undo_FullMethodName {
		return c.sendUndo(ctx, r)
	}
	req, sentAt := c.convertCharge(r), time.Now()
	send := c.sendAlone
	if c.fitsBatch(r) && proto.Size(req) <= maxItemBytes {
		send = c.sendInBatch
	}
	answer, err := send(ctx, r, req)
	if err != nil {
		return decide.Result{}, err
	}
	return c.convertAnswer(r, answer, sentAt)
}

// convertCharge returns the message for the charge of r.
func (c *Cluster) convertCharge(r *decide.Request) *tkcoordv1.ChargeRequest {
	req := wire.ChargeToProto(&r.Charge)
	req.MayFailOpen = r.MayFailOpen(c.cfg.SDK.Fail == edge.FailOpen)
	return req
}

// convertAnswer returns the result of r, which was first sent at sentAt, and lets the SDK take note of it.
func (c *Cluster) convertAnswer(r *decide.Request, answer *tkcoordv1.BatchResult, sentAt time.Time) (_ decide.Result, err error) {
	res := decide.Result{
		Index: answer.Index, Clock: clock.Millis(answer.Response.GetClockMs()), WaitStatus: answer.Response.GetWait(),
		CacheAge: time.Duration(answer.CacheAgeMs) * time.Millisecond, NoCache: answer.NoCache,
	}
	res.Decisions, res.Reservation, err = wire.ChargeResultFromProto(&r.Charge, answer.Response)
	if err != nil {
		return decide.Result{}, c.newFailure(fmt.Errorf("the response is invalid: %w", err), true, false)
	}
	if res.Clock != 0 {
		c.decidedAt.Store(int64(res.Clock))
	}
	res.Turn.IsQueued = res.WaitStatus.GetQueued()
	c.noteDecisions(r, &res, time.Since(sentAt)+res.CacheAge)
	return res, nil
}

// fitsBatch reports whether r is a charge that Edge.Decide takes, and that will not wait for a turn.
func (c *Cluster) fitsBatch(r *decide.Request) bool {
	mayWait := func(p fsm.Part) bool {
		entry := c.catalog.Lookup(p.Policy)
		return entry == nil || entry.MayPace()
	}
	isPlain := r.Mode == fsm.ModeAll && r.Reservation == nil && r.Once.Key == ""
	return isPlain && r.Queueing == nil && !slices.ContainsFunc(r.Parts, mayWait)
}

// sendInBatch has the SDK send req, which it retries without charging it twice.
func (c *Cluster) sendInBatch(ctx context.Context, _ *decide.Request, req *tkcoordv1.ChargeRequest) (*tkcoordv1.BatchResult, error) {
	if err := c.checkServing(); err != nil {
		return nil, err
	}
	admission.Yield(ctx)
	req.WaitMs = new(int64) // A policy may just have become a leaky bucket.
	res, mayHaveRun, err := c.link.Decide(ctx, req)
	if err != nil {
		return nil, c.newFailure(err, mayHaveRun, errors.Is(err, edge.ErrUnavailable))
	}
	return res, nil
}

// sendAlone sends req, the request for r, as a unary call. Its denial is never cached, because the response does not say whether a
// recall may reverse it.
func (c *Cluster) sendAlone(ctx context.Context, r *decide.Request, req *tkcoordv1.ChargeRequest) (*tkcoordv1.BatchResult, error) {
	req.Strict = true // The node's own leases would compete with those of its edges.
	setOptions(req, r)
	res := new(tkcoordv1.ChargeResponse)
	x := &call{
		method: tkcoordv1.Charges_Charge_FullMethodName, req: req, res: res,
		isRepeatable: r.Once.Key != "" || !r.HasEffect(), persists: r.Outlast != nil && r.Once.Key != "",
	}
	x.hold = time.Duration(r.Lead) * time.Millisecond
	if r.Queueing != nil {
		x.hold += max(time.Millisecond, time.Until(r.Queueing.PollEnd))
	}
	return &tkcoordv1.BatchResult{Response: res, NoCache: true}, c.invoke(ctx, x)
}

// setOptions sets the fields of req that say how r waits, and by which key or ID the cluster recognizes it.
func setOptions(req *tkcoordv1.ChargeRequest, r *decide.Request) {
	req.WaitMs, req.PollMs, req.ArrivalUs = r.Waiting.WaitMs, r.Waiting.PollMs, r.Waiting.Arrival
	// The key of a part of a request is too long to be sent as it is.
	encode := func(scope string) string {
		hash := incoming.Hash(scope, r.Once.Key)
		return base64.RawURLEncoding.EncodeToString(hash[:])
	}
	switch {
	case r.Once.Key == "":
	case r.Once.IsRequestID:
		req.RequestId, req.FirstAttempt = encode(""), !r.Once.IsRetry
	default: // At a node, the keys of different methods never match.
		req.IdempotencyKey = encode(r.Caller.Method)
	}
}

// sendUndo has a node undo r.
func (c *Cluster) sendUndo(ctx context.Context, r *decide.Request) (decide.Result, error) {
	req := &tkcoordv1.UndoRequest{Charge: c.convertCharge(r), Batch: r.Once.Batch, Position: r.Once.Position}
	setOptions(req.Charge, r)
	res := new(tkcoordv1.UndoResponse)
	if err := c.invoke(ctx, &call{method: tkcoordv1.Charges_Undo_FullMethodName, req: req, res: res, isRepeatable: true}); err != nil {
		return decide.Result{}, err
	}
	if res.Outcome == tkcoordv1.UndoOutcome_UNDO_OUTCOME_GIVEN_BACK {
		for i := range r.Parts {
			c.NoteKeyChange(r.Parts[i].Policy, r.Parts[i].Key)
		}
	}
	return decide.Result{Undone: wire.UndoOutcomeOf(res)}, nil
}

// noteDecisions lets the SDK keep the blocks in res, the result of r, which is at most age old. It marks res as not to be cached if one
// of its keys has changed since.
func (c *Cluster) noteDecisions(r *decide.Request, res *decide.Result, age time.Duration) {
	isAdmitted := decide.Admits(&r.Charge, res.Decisions)
	for i := range r.Parts {
		p, d := &r.Parts[i], &res.Decisions[i]
		switch {
		case c.catalog.Lookup(p.Policy) == nil:
		case d.WouldDeny() && c.link.HasChanged(p.Policy, p.Key, age):
			res.NoCache = true
		case isAdmitted || !d.Allowed: // Another part of a denied request may not have been evaluated.
			c.link.NoteDecision(p.Policy, p.Key, p.Requested.Plan, d, age)
		}
	}
}
