package decide

import (
	"context"
	"time"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// record reports the result of q, which took the given time, to the Recorder.
func (d *Decider) record(ctx context.Context, q *request, res *Result, took time.Duration) {
	switch {
	case q.Mode == fsm.ModeTest || !q.isKnown: // A policy may just have been deleted.
	case res.Turn.IsQueued: // A later call will decide the request.
	case q.Queueing != nil && q.Queueing.Withdraws:
	case q.Mode == fsm.ModeEach:
		for i := range q.Parts {
			d.recordPart(ctx, q, res, i, took/time.Duration(len(q.Parts)))
		}
	case res.IsUndecided:
		whole := q.Join(res.Decisions)
		d.recorder.Outcome(ctx, q.policies[whole.Binding].Policy, q.Parts[whole.Binding].Key, whole.Decision())
	default:
		// An admitted request is counted under the parts that were charged, and a denied one under
		// the parts that have denied it. The binding part comes last, so that the request's span
		// describes it.
		whole := q.Join(res.Decisions)
		for n := range q.Parts {
			i := (whole.Binding + 1 + n) % len(q.Parts)
			if q.isIncurred(i) || explains(&res.Decisions[i], whole) {
				d.recordPart(ctx, q, res, i, took)
			}
		}
	}
}

// explains reports whether the decision of a part has contributed to that of its whole request.
func explains(part *strategy.Decision, whole strategy.StackDecision) bool {
	wouldHaveDenied := part.Shadowed() && !part.Reason.Undecided()
	if wouldHaveDenied && whole.Decision().Reason == strategy.ReasonNone {
		return false // Another alternative has admitted the request, so enforcement would have changed nothing.
	}
	return part.Allowed == whole.Parts[whole.Binding].Allowed
}

// recordPart records the decision of the part with the index i.
func (d *Decider) recordPart(ctx context.Context, q *request, res *Result, i int, took time.Duration) {
	part, p, decision := &q.Parts[i], q.policies[i].Policy, res.Decisions[i]
	// A block in the answer of a fail mode comes from the View; see keepBlocks.
	isFromFailMode := res.IsUndecided && (decision.Reason.Undecided() || strategy.PropertiesOf(decision.Reason).IsBlock)
	switch {
	case isFromFailMode:
		d.recorder.Outcome(ctx, p, part.Key, decision)
	case decision.Reason.Undecided() && !decision.Unenforced: // Another part has denied the request.
	case q.IsCrossing():
		d.recorder.Outcome(ctx, p, part.Key, decision)
	case part.Cost > 0 || decision.WouldDeny():
		d.recorder.Decision(ctx, p.Name, p.ContractStrategy(), part.Key, part.Cost, decision, took)
	}
}
