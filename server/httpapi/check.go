package httpapi

import (
	"cmp"
	"context"
	"net/http"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy/strategy"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
)

// A Part is the cost of a request under one policy.
type Part struct {
	ChargedSubject
	Cost int64 `json:"cost,omitempty" minimum:"1" maximum:"9007199254740991" default:"1" null:"refuse" doc:"The units to charge."`
}

// A Stack is what a check charges.
type Stack struct {
	Part
	Also   []Part `json:"also,omitempty" maxItems:"63" doc:"Further limits on the same request. All parts are charged, or none."`
	AnyOf  bool   `json:"any_of,omitempty" doc:"Allow the request if any part has enough units, and charge each part that has."`
	Strict bool   `json:"strict,omitempty" doc:"If true, no leased credits pay for the check, so it gets the cluster's own count."`

	Undoable bool `json:"undoable,omitempty" doc:"True if the check may be undone after its decision. It needs a request_id or a batch."`
}

// toRequest returns the request for a check of the stack.
func (s *Stack) toRequest(ctx context.Context, waiting Waiting) decide.Request {
	parts := make([]fsm.Part, 1+len(s.Also))
	for i := range parts {
		p := s.partAt(i)
		parts[i] = p.toPart(p.Cost)
		parts[i].Alternative = s.AnyOf && len(parts) > 1
	}
	sharePlan(ctx, parts)
	r := newCheck(parts, waiting)
	r.Undoable = s.Undoable
	if s.Strict {
		r.Credits = decide.NoCredits
	}
	return r
}

// sharePlan gives the plan of the first part to each further part that names none, has the same key, and whose policy has plans from the
// same source. A concurrency limit takes no plan from a request.
func sharePlan(ctx context.Context, parts []fsm.Part) {
	first := &parts[0]
	if first.Requested.Plan == "" || len(parts) == 1 {
		return
	}
	policies := configIn(ctx).Backend.Catalog()
	source := policies.SourceOfRequestedPlans(first.Policy)
	for i := 1; i < len(parts) && source != ""; i++ {
		if p := &parts[i]; p.Requested.Plan == "" && p.Key == first.Key && policies.SourceOfRequestedPlans(p.Policy) == source {
			p.Requested.Plan = first.Requested.Plan
		}
	}
}

func (s *Stack) partAt(i int) *Part {
	if i == 0 {
		return &s.Part
	}
	return &s.Also[i-1]
}

// A CheckRequest is the body of a check.
type CheckRequest struct {
	Stack
	Waiting
	RequestIdentity
	FirstAttempt bool `json:"first_attempt,omitempty" doc:"True if request_id was never sent before. The check may then skip the log."`
}

// toIdentifiedRequest returns the request for the check, with its ID.
func (b *CheckRequest) toIdentifiedRequest(ctx context.Context) *decide.Request {
	r := b.toRequest(ctx, b.Waiting)
	if b.RequestID != "" {
		r.SetRequestID(b.RequestID, b.FirstAttempt)
	}
	return &r
}

// A RequestIdentity has the ID under which a request is retried.
type RequestIdentity struct {
	RequestID string `json:"request_id,omitempty" maxLength:"64" doc:"A random ID, in place of an Idempotency-Key, which retries repeat."`
}

// Waiting says how a request waits for its turn.
type Waiting struct {
	WaitMs    *int64 `json:"wait_ms,omitempty" minimum:"0" doc:"The longest wait for a turn. The default is 0, or the policy's maxDelay."`
	PollMs    *int64 `json:"poll_ms,omitempty" minimum:"0" maximum:"10000" doc:"After how long to respond if the request still waits."`
	ArrivalUs int64  `json:"arrival_us,omitempty" minimum:"0" doc:"From the previous response's field wait, to keep the request's place."`
}

func (w Waiting) toOptions() decide.WaitOptions {
	return decide.WaitOptions{WaitMs: w.WaitMs, PollMs: w.PollMs, Arrival: w.ArrivalUs}
}

// A DebitRequest is the body of a debit.
type DebitRequest struct {
	ChargedSubject
	Cost int64 `json:"cost" minimum:"1" maximum:"9007199254740991" example:"1500" doc:"The units that have been used."`
}

func (s *Server) addChecks(api *router) {
	register(api, operation{
		method: http.MethodPost, path: "/v1/check", id: "check", tag: "Decisions", rpc: throttlekitv1.RateLimiter_Check_FullMethodName,
		summary: "Charge a cost to a key, or to a stack of limits",
		description: "A request that is denied or still queued is charged nothing, and has the status 429. If the cluster cannot " +
			"decide the request, and the node does not fail open, the status is 503.",
		mayDeny: true,
	}, s.check)
	s.addBatchOfChecks(api)
	s.addUndoOfChecks(api)
	register(api, operation{
		method: http.MethodPost, path: "/v1/peek", id: "peek", tag: "Decisions", rpc: tkcoordv1.Charges_Charge_FullMethodName,
		summary: "Get the decision for a cost of 1 without charging it",
	}, s.peek)
	register(api, operation{
		method: http.MethodPost, path: "/v1/debit", id: "debit", tag: "Decisions", rpc: tkcoordv1.Charges_Charge_FullMethodName,
		summary:     "Report a cost that has already been incurred",
		description: "The cost is counted even beyond the limit, or the call fails. The response is allowed if the cost fitted.",
	}, s.debit)
}

func (s *Server) check(ctx context.Context, in *change[CheckRequest]) (*admissionResponse[jsonv1.CheckResponse], error) {
	b := &in.body
	res, v, err := check(ctx, b.toIdentifiedRequest(ctx))
	if err != nil {
		return nil, err
	}
	s.setLimitHeaders(ctx, b.partAt(v.Binding).Policy, v.Decision())
	out := s.describeCheck(&b.Stack, v, &res)
	return &admissionResponse[jsonv1.CheckResponse]{Body: out, isAdmitted: out.Allowed}, nil
}

// newCheck returns the request for a check, which may be paid from the node's credits, and which the node's fail mode may answer.
func newCheck(parts []fsm.Part, waiting Waiting) decide.Request {
	return decide.Request{
		Charge: fsm.Charge{Parts: parts}, Waiting: waiting.toOptions(), Credits: decide.EarnedCredits, FailMode: decide.UseFailMode,
	}
}

// check decides a request from newCheck, and returns its result together with the joined decision.
func check(ctx context.Context, r *decide.Request) (decide.Result, strategy.StackDecision, error) {
	res, err := requestIn(ctx).Charge(ctx, throttlekitv1.RateLimiter_Check_FullMethodName, configIn(ctx).Backend.Decide, r)
	if err != nil {
		return res, strategy.StackDecision{}, err
	}
	v, err := verdictOf(r, &res)
	return res, v, err
}

// verdictOf joins the decisions of a check. If the node's fail mode has answered the check, the result has only one part. A check that
// is neither decided nor admitted fails.
func verdictOf(r *decide.Request, res *decide.Result) (strategy.StackDecision, error) {
	v := r.Join(res.Decisions)
	if d := v.Decision(); !d.Allowed && d.Reason.Undecided() {
		return strategy.StackDecision{}, cmp.Or(res.Failure, error(undecided(d.Reason)))
	}
	if res.IsUndecided {
		v = strategy.StackDecision{Parts: []strategy.Decision{v.Decision()}}
	}
	return v, nil
}

// describeCheck returns the response to a check of a stack that has the result res and the verdict v.
func (s *Server) describeCheck(stack *Stack, v strategy.StackDecision, res *decide.Result) jsonv1.CheckResponse {
	var subjects []jsonv1.Subject
	if len(stack.Also) > 0 { // Only the response for a stack names the parts.
		for i := range 1 + len(stack.Also) {
			subjects = append(subjects, stack.partAt(i).toSubject())
		}
	}
	out := jsonv1.CheckResponseOf(v, subjects, int64(s.cfg.Clock()))
	out.Wait = jsonv1.WaitStatusOf(res.WaitStatus)
	return out
}

func (s *Server) peek(ctx context.Context, in *request[ChargedSubject]) (*response[jsonv1.Decision], error) {
	return s.decideOne(ctx, tkcoordv1.Charges_Charge_FullMethodName, fsm.Charge{Parts: []fsm.Part{in.body.toPart(1)}, Mode: fsm.ModeTest})
}

func (s *Server) debit(ctx context.Context, in *change[DebitRequest]) (*response[jsonv1.Decision], error) {
	charge := fsm.Charge{Parts: []fsm.Part{in.body.toPart(in.body.Cost)}}
	charge.Parts[0].Incurred = true
	return s.decideOne(ctx, tkcoordv1.Charges_Charge_FullMethodName, charge)
}

// decideOne has the cluster decide a charge with one part, as a call of method.
func (s *Server) decideOne(ctx context.Context, method string, charge fsm.Charge) (*response[jsonv1.Decision], error) {
	res, err := requestIn(ctx).Charge(ctx, method, s.cfg.Backend.Decide, &decide.Request{Charge: charge, Credits: decide.EarnedCredits})
	if err != nil {
		return nil, err
	}
	s.setLimitHeaders(ctx, charge.Parts[0].Policy, res.Decisions[0])
	return &response[jsonv1.Decision]{jsonv1.DecisionOf(res.Decisions[0], int64(s.cfg.Clock()))}, nil
}
