package rpc

import (
	"errors"
	"fmt"
	"time"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/server/monitor"
	"github.com/tkcoord/tkcoord/strategy"
	"github.com/tkcoord/tkcoord/transport"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
)

func exchange(d *door, req *tkcoordv1.ExchangeRequest) (fsm.Command, error) {
	if err := d.concerns(req.ClusterId); err != nil {
		return nil, err
	}
	if err := d.node.Replica().Notice().Recovery.Current(req.Generation); err != nil && !err.Learns {
		return nil, err // what it says would not be counted
	}
	if len(req.Asks) > fsm.MaxAsks {
		return nil, tooMany("asks", len(req.Asks), fsm.MaxAsks)
	}
	if len(req.Uses) > fsm.MaxUses {
		return nil, tooMany("uses", len(req.Uses), fsm.MaxUses)
	}
	return ExchangeOf(req), nil
}

// ExchangeOf returns the command for a request. It leaves out asks and uses that are out of range.
func ExchangeOf(req *tkcoordv1.ExchangeRequest) *fsm.Exchange {
	cmd := &fsm.Exchange{
		EdgeID: req.EdgeId, Incarnation: req.Incarnation, Session: escrow.HolderID(req.Session), Seq: req.Seq,
		Generation: req.Generation, Asks: make([]fsm.Ask, 0, len(req.Asks)), Uses: usesOf(req.Uses),
	}
	for _, a := range req.Asks {
		if ask := askOf(a); ask.Validate() == nil {
			cmd.Asks = append(cmd.Asks, ask)
		}
	}
	return cmd
}

func askOf(a *tkcoordv1.Ask) fsm.Ask {
	return fsm.Ask{
		Policy: a.GetPolicy(), Key: a.GetKey(), Window: clock.Millis(a.GetWindowStartMs()),
		Used: escrow.Credits(a.GetUsed()), Returned: escrow.Credits(a.GetReturned()),
		Need: escrow.Credits(a.GetNeed()), Want: escrow.Credits(a.GetWant()),
		Expect: min(max(0, escrow.Credits(a.GetExpect())), escrow.MaxCredits), // a wrong forecast is no reason to refuse
	}
}

func exchanged(d *door, req *tkcoordv1.ExchangeRequest, a *transport.Applied) (*tkcoordv1.ExchangeResponse, error) {
	d.observe(req.Traffic)
	res := ResponseTo(req, a, d.node.Replica().Notice())
	Postpone(d.parent, req, res)
	return res, nil
}

// ResponseTo returns the response to a request whose command was applied. It says what is wrong
// with the asks and uses that were left out.
func ResponseTo(req *tkcoordv1.ExchangeRequest, a *transport.Applied, now *transport.Notice) *tkcoordv1.ExchangeResponse {
	res := &tkcoordv1.ExchangeResponse{
		Session: uint64(a.Session), Answers: make([]*tkcoordv1.Answer, len(req.Asks)), ClockMs: int64(a.Now), Index: a.Index,
		ClusterId: now.ClusterID, Incarnation: req.Incarnation, Seq: req.Seq,
		Generation: now.Recovery.Generation, PolicyVersion: now.PolicyVersion, DriftPpm: uint32(now.Rates.Drift), SlewPpm: uint32(now.Rates.Slew),
		WaitedMs: uint32(a.Waited.Milliseconds()), Shares: sharesFor(req.Uses, a.Shares),
	}
	answers, complete := a.Answers, len(a.Answers) == len(req.Asks)
	for i, ask := range req.Asks {
		if !complete {
			ask := askOf(ask)
			if err := ask.Validate(); err != nil {
				res.Answers[i] = &tkcoordv1.Answer{Problem: problem(err)}
				continue
			}
		}
		res.Answers[i], answers = wireAnswer(&answers[0]), answers[1:]
	}
	return res
}

// longestPatience is at most half the time between two entries of a log in which nothing
// happens, so that a patient exchange costs no more delay than it saves work.
const longestPatience = 250 * time.Millisecond

// patient returns how long a call may wait for others.
func (c *call) patient() time.Duration {
	if r, ok := c.req.(*tkcoordv1.ExchangeRequest); ok {
		return min(time.Duration(r.PatienceMs)*time.Millisecond, longestPatience)
	}
	return 0
}

// observe counts what an edge decided by itself. Only the leader does so, not the nodes
// that passed the exchange on.
func (d *door) observe(traffic []*tkcoordv1.Traffic) {
	for _, t := range traffic[:min(len(traffic), fsm.MaxAsks)] {
		p := d.catalog.find(t.GetPolicy())
		if p == nil || t.Admitted < 0 || t.Denied < 0 || t.Admitted > int64(escrow.MaxCredits) || t.Denied > int64(escrow.MaxCredits) {
			continue
		}
		d.hub.Traffic(monitor.Traffic{
			Policy: p.Name, Strategy: string(p.Strategy), Key: t.Key, Admitted: t.Admitted, Denied: t.Denied, Limit: p.ceiling,
		})
	}
}

// concerns refuses a call that is meant for another cluster than this node's. A
// node that does not know its cluster yet leaves that to the leader.
func (d *door) concerns(wanted string) error {
	own := d.node.Replica().Notice().ClusterID
	if wanted == "" || own == "" || wanted == own {
		return nil
	}
	return detailed(codes.FailedPrecondition, fmt.Sprintf("cluster_id: got %q, this is cluster %q", wanted, own),
		&errdetails.ErrorInfo{Reason: reason.OtherCluster, Domain: reason.Domain, Metadata: map[string]string{reason.ClusterIDKey: own}})
}

func wireAnswer(a *fsm.Answer) *tkcoordv1.Answer {
	if a.Err != nil {
		return &tkcoordv1.Answer{Problem: problem(a.Err)}
	}
	return &tkcoordv1.Answer{
		WindowStartMs: int64(a.Window.Start), WindowEndMs: int64(a.Window.End), Granted: int64(a.Granted),
		TtlMs: int64(a.TTL), Limit: int64(a.Limit), Left: int64(a.Left), RetryAfterMs: int64(a.Retry), WindowMs: int64(a.Length),
		Demand: int64(a.Outlook.Demand), Holders: a.Outlook.Holders, Refusals: a.Outlook.Refusals, Batch: wireBatch(a.Tier),
		Part: int64(a.Part), Headroom: int64(a.Headroom), ClockMs: int64(a.Clock), Rest: problem(a.Rest),
	}
}

// wireBatch returns what a policy says of the batches of edges, nil for nothing.
func wireBatch(t *policy.Tier) *tkcoordv1.Batch {
	if t == nil {
		return nil
	}
	return &tkcoordv1.Batch{
		Size: int64(t.Batch), LowWater: int64(min(t.LowWater, strategy.MaxCost)), ReturnIdleMs: int64(t.ReturnIdleAfter),
		OrderCost: t.OrderCost, StrandPenalty: t.StrandPenalty, Predicted: t.Sizing == policy.PredictiveEOQ,
	}
}

// problemOf maps the refusals of a single ask. A field is named where the error
// is not one that names its own.
var problemOf = []struct {
	err    error
	reason tkcoordv1.Reason
	field  string
}{
	{fsm.ErrUnknownPolicy, tkcoordv1.Reason_REASON_UNKNOWN_POLICY, "policy"},
	{escrow.ErrOverspent, tkcoordv1.Reason_REASON_OVERSPENT, "used"},
	{escrow.ErrBackwards, tkcoordv1.Reason_REASON_BACKWARDS, "used"},
	{fsm.ErrFutureWindow, tkcoordv1.Reason_REASON_FUTURE_WINDOW, "window_start_ms"},
	{fsm.ErrExhausted, tkcoordv1.Reason_REASON_EXHAUSTED, "key"},
	{fsm.ErrUnsupported, tkcoordv1.Reason_REASON_UNSUPPORTED, "policy"},
	{fsm.ErrPending, tkcoordv1.Reason_REASON_PENDING, ""},
	{fsm.ErrParentAway, tkcoordv1.Reason_REASON_PARENT_AWAY, ""},
}

func problem(err error) *tkcoordv1.Problem {
	if err == nil {
		return nil
	}
	if field, ok := errors.AsType[*fsm.FieldError](err); ok {
		return &tkcoordv1.Problem{Reason: tkcoordv1.Reason_REASON_INVALID, Field: field.Field, Message: err.Error()}
	}
	for _, p := range problemOf {
		if errors.Is(err, p.err) {
			return &tkcoordv1.Problem{Reason: p.reason, Field: p.field, Message: err.Error()}
		}
	}
	return &tkcoordv1.Problem{Reason: tkcoordv1.Reason_REASON_UNSPECIFIED, Message: err.Error()}
}
