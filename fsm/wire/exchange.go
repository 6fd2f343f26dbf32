package wire

import (
	"errors"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// ExchangeCommand converts a request of Edge.Exchange to cluster c. It omits the lease requests and
// concurrency reports that are out of range; ExchangeResponse reports those as problems.
func ExchangeCommand(req *tkcoordv1.ExchangeRequest, c Cluster) (*fsm.Exchange, error) {
	if err := c.CheckID(req.ClusterId); err != nil {
		return nil, err
	}
	if err := c.Recovery.CheckGeneration(req.Generation); err != nil {
		return nil, err
	}
	if len(req.LeaseRequests) > fsm.MaxLeaseRequests {
		return nil, tooMany("lease_requests", len(req.LeaseRequests), fsm.MaxLeaseRequests)
	}
	if len(req.ConcurrencyReports) > fsm.MaxConcurrencyReports {
		return nil, tooMany("concurrency_reports", len(req.ConcurrencyReports), fsm.MaxConcurrencyReports)
	}
	cmd := &fsm.Exchange{
		EdgeID: req.EdgeId, Incarnation: req.Incarnation, Session: escrow.HolderID(req.Session), Seq: req.Seq,
		Generation: req.Generation, Leases: make([]fsm.LeaseRequest, 0, len(req.LeaseRequests)),
		ConcurrencyReports: validConcurrencyReports(req.ConcurrencyReports),
	}
	for _, a := range req.LeaseRequests {
		if request := leaseRequestFromProto(a); request.Validate() == nil {
			cmd.Leases = append(cmd.Leases, request)
		}
	}
	return cmd, nil
}

func leaseRequestFromProto(a *tkcoordv1.LeaseRequest) fsm.LeaseRequest {
	return fsm.LeaseRequest{
		Policy: a.GetPolicy(), Key: a.GetKey(), Window: clock.Millis(a.GetWindowStartMs()),
		Used: escrow.Credits(a.GetUsed()), Returned: escrow.Credits(a.GetReturned()),
		Need: escrow.Credits(a.GetNeed()), Want: escrow.Credits(a.GetWant()),
		Leave: a.GetLeave(), Unrecoverable: escrow.Credits(a.GetUnrecoverable()),
		Assumed:     escrow.Credits(a.GetAssumed()),
		AcceptsHome: a.GetAcceptsHome(),
		// An expected demand or a typical cost that is out of range is clamped and not rejected,
		// because it is only a forecast.
		TypicalCost: min(max(0, escrow.Credits(a.GetTypicalCost())), escrow.MaxCredits),
		Expect:      min(max(0, escrow.Credits(a.GetExpectedDemand())), escrow.MaxCredits),
	}
}

// ExchangeResponse returns the response to a request whose command was applied. Each lease request
// or concurrency report that ExchangeCommand omitted gets a Problem that says what is wrong with
// it.
func ExchangeResponse(req *tkcoordv1.ExchangeRequest, a Applied, c Cluster) *tkcoordv1.ExchangeResponse {
	res := &tkcoordv1.ExchangeResponse{
		Session: uint64(a.Session), LeaseResponses: make([]*tkcoordv1.LeaseResponse, len(req.LeaseRequests)), ClockMs: int64(a.Now),
		Index:     a.Index,
		ClusterId: c.ID, Incarnation: req.Incarnation, Seq: req.Seq,
		Generation: c.Recovery.Generation, PolicyVersion: c.PolicyVersion, DriftPpm: uint32(c.Rates.Drift), SlewPpm: uint32(c.Rates.Slew),
		WaitedMs: uint32(a.Waited.Milliseconds()), Shares: sharesFor(req.ConcurrencyReports, a.Shares),
	}
	// a.Leases has no results for the lease requests that ExchangeCommand omitted.
	results, complete := a.Leases, len(a.Leases) == len(req.LeaseRequests)
	for i, request := range req.LeaseRequests {
		if !complete {
			request := leaseRequestFromProto(request)
			if err := request.Validate(); err != nil {
				res.LeaseResponses[i] = &tkcoordv1.LeaseResponse{Problem: problemToProto(err)}
				continue
			}
		}
		res.LeaseResponses[i], results = leaseResponseToProto(&results[0]), results[1:]
	}
	return res
}

func leaseResponseToProto(a *fsm.LeaseResponse) *tkcoordv1.LeaseResponse {
	if a.Err != nil {
		return &tkcoordv1.LeaseResponse{Problem: problemToProto(a.Err)}
	}
	return &tkcoordv1.LeaseResponse{
		WindowStartMs: int64(a.Window.Start), WindowEndMs: int64(a.Window.End), Granted: int64(a.Granted),
		TtlMs: int64(a.TTL), Limit: int64(a.Limit), Available: int64(a.Left), RetryAfterMs: int64(a.RetryAfter), WindowMs: int64(a.Length),
		Demand: int64(a.Outlook.Demand), Holders: a.Outlook.Holders, Batch: batchToProto(a.Leasing),
		TenantFairShare: int64(a.TenantFairShare), TenantAvailable: int64(a.Headroom), ClockMs: int64(a.RootClock),
		Remaining: int64(a.Remaining), ReportWithinMs: int64(a.ReportWithin), ResetAfterMs: int64(a.ResetAfter),
		RemainingAgeMs: int64(a.RemainingAge),
	}
}

// RecallsToProto converts the recalls for one holder to the notices of its Watch stream.
func RecallsToProto(recalls []fsm.Recall) (notices []*tkcoordv1.RecallNotice) {
	for _, r := range recalls {
		notices = append(notices, &tkcoordv1.RecallNotice{
			Policy: r.Policy, Key: r.Key, ReturnCredits: r.Return, Delegation: r.Delegation, Renews: r.Renews,
		})
	}
	return notices
}

// WaitToProto converts the Wait of a result for a Reply. It returns nil if w is nil.
func WaitToProto(w *fsm.Wait) *tkcoordv1.Wait {
	if w == nil {
		return nil
	}
	return &tkcoordv1.Wait{
		Budget: []byte(w.Budget), Policy: w.Policy, Key: []byte(w.Key), Cost: int64(w.Cost), DeadlineMs: int64(w.Deadline),
	}
}

// WaitFromProto is the inverse of WaitToProto.
func WaitFromProto(w *tkcoordv1.Wait) *fsm.Wait {
	if w == nil {
		return nil
	}
	return &fsm.Wait{
		Budget: fsm.BudgetID(w.Budget), Policy: w.Policy, Key: string(w.Key),
		Cost: escrow.Credits(w.Cost), Deadline: clock.Millis(w.DeadlineMs),
	}
}

// batchToProto converts a policy's rules for the batch sizes of edges. It returns nil if t is nil.
func batchToProto(t *policy.Leasing) *tkcoordv1.Batch {
	if t == nil {
		return nil
	}
	return &tkcoordv1.Batch{
		Size: int64(t.Batch), LowWater: int64(min(t.LowWater, strategy.MaxCost)), ReturnIdleMs: int64(t.ReturnIdleAfter),
		OrderCost: t.OrderCost, StrandPenalty: t.StrandPenalty, Predicted: t.Sizing == policy.PredictiveEOQ,
	}
}

// problemTable maps the errors of a single lease request or concurrency report to the reason and
// the field of a Problem. An [fsm.FieldError] is not listed, because it names its own field.
var problemTable = []struct {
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
	{region.ErrNoEscrow, tkcoordv1.Reason_REASON_NO_ESCROW, ""},
	{region.ErrParentUnreachable, tkcoordv1.Reason_REASON_PARENT_UNREACHABLE, ""},
}

func problemToProto(err error) *tkcoordv1.Problem {
	if err == nil {
		return nil
	}
	if field, ok := errors.AsType[*fsm.FieldError](err); ok {
		return &tkcoordv1.Problem{Reason: tkcoordv1.Reason_REASON_INVALID, Field: field.Field, Message: err.Error()}
	}
	for _, p := range problemTable {
		if errors.Is(err, p.err) {
			return &tkcoordv1.Problem{Reason: p.reason, Field: p.field, Message: err.Error()}
		}
	}
	return &tkcoordv1.Problem{Reason: tkcoordv1.Reason_REASON_UNSPECIFIED, Message: err.Error()}
}
