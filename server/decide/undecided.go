package decide

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy/strategy"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/transport"
)

// UnavailableRetryDelay is the retry time of a request that is denied because the cluster cannot
// decide. It is about the duration of an election.
const UnavailableRetryDelay = time.Second

// ErrDeadlineTooShort means that a region has not forwarded a request, because the parent's reply would
// arrive after the request's deadline. The parent is unreachable for that request alone, which is no outage.
var ErrDeadlineTooShort = fmt.Errorf("the deadline is shorter than a round trip, so %w in time: %w",
	region.ErrParentUnreachable, context.DeadlineExceeded)

// IsUndecided reports whether err says that no cluster could decide a request, as opposed to having
// refused it.
func IsUndecided(err error) bool {
	return slices.ContainsFunc([]error{
		transport.ErrOutcomeUnknown, transport.ErrNotLeader, transport.ErrNotProposed, transport.ErrNoSpace, region.ErrParentUnreachable,
	}, func(target error) bool { return errors.Is(err, target) })
}

// IsInvalid reports whether err says that this node or another one has refused a request as invalid.
func IsInvalid(err error) bool {
	_, isFieldError := errors.AsType[*fsm.FieldError](err)
	return isFieldError || reason.Of(err) == reason.Invalid
}

// UndecidedInShadow returns the decision of a limit in shadow mode on a request that nobody has
// decided.
func UndecidedInShadow(limit int64, why strategy.Reason) strategy.Decision {
	d := strategy.Decision{Reason: why, Limit: limit, Remaining: limit, RemainingIsEstimate: true}
	d.AdmitInShadow()
	return d
}

// answerUndecided answers a request that has arrived at begin and has failed with err, or returns
// an error. Shadow mode admits a request that needs no enforced limit, and Request.FailMode applies
// to all others. Neither hides a misspelled policy, and neither answers a test or an incurred cost.
//
// partial has the decisions of the parts that were decided before the failure, if there are any. A
// denial among them stands, and in fsm.ModeEach the FailMode applies only to the other parts.
func (d *Decider) answerUndecided(ctx context.Context, q *request, begin time.Time, partial Result, err error) (Result, error) {
	// The caller must learn that a cost may be uncounted, so that it can repeat the request.
	hidesCost := q.FailMode == ReturnError && q.some(q.owesCost)
	if !q.isKnown || q.Mode == fsm.ModeTest || hidesCost {
		return Result{}, err
	}
	isDecided := func(i int) bool { return len(partial.Decisions) > 0 && !partial.Decisions[i].Reason.Undecided() }
	// Unless the caller needs an answer for each part, one denial answers the request.
	if q.Mode == fsm.ModeAll || q.leavesFailureToCaller() {
		if IsUndecided(err) && !q.admitsIf(func(i int) bool { return !isDecided(i) || partial.Decisions[i].Allowed }) {
			return partial, nil
		}
	}
	if IsUndecided(err) && q.isAdmittedByShadowMode() {
		return Result{Decisions: d.undecidedParts(q, NoAnswer), Failure: err}, nil
	}
	isDeniedAnyway := !q.admitsIf(func(i int) bool { return !q.failsClosed(i) || q.isIncurred(i) })
	callerMayFailOpen := q.FailMode == DenyIfClosed && !isDeniedAnyway
	if q.FailMode == ReturnError || callerMayFailOpen {
		return Result{}, err
	}
	decisions := 1
	if q.Mode == fsm.ModeEach {
		decisions = len(q.Parts)
	}
	cause := d.cluster.Diagnose(ctx, begin, decisions, err)
	if cause == Refusal {
		return Result{}, err
	}
	res := Result{Decisions: d.undecidedParts(q, cause), IsUndecided: true, Failure: err}
	for i := range q.Parts {
		if q.Mode == fsm.ModeEach && isDecided(i) {
			res.Decisions[i] = partial.Decisions[i]
		}
	}
	return res, d.keepBlocks(q, res.Decisions)
}

// undecidedParts returns the decision of each part of a request that nobody has decided. An
// enforced part is allowed only if the cause is an Outage, the node fails open, and the part's
// policy does not fail closed.
func (d *Decider) undecidedParts(q *request, cause Cause) []strategy.Decision {
	why, retry := strategy.ReasonUnavailable, UnavailableRetryDelay
	if cause == Overload {
		why, retry = strategy.ReasonOverloaded, admission.RetryDelay
	}
	decisions := make([]strategy.Decision, len(q.Parts))
	for i, p := range q.policies {
		x := strategy.Decision{Reason: why, Limit: p.ReportedLimit, RemainingIsEstimate: true}
		switch {
		case q.isInShadow(i):
			x = UndecidedInShadow(p.ReportedLimit, why)
		case q.failsClosed(i) && p.NeverResets():
			x.RetryAfter = retry.Milliseconds()
		case q.failsClosed(i) && cause != Overload: // The ThrottleKit contract specifies a denial until the end of the window.
			now := d.view.Now()
			end := p.Cadence.At(now).End
			x.ResetAt, x.RetryAfter = int64(end), max(1, int64(end-now))
			x.CorrectRetryAfter(retry.Milliseconds())
		case cause == Outage && d.failsOpen:
			x.Allowed, x.Remaining = true, x.Limit
		default:
			x.CorrectRetryAfter(retry.Milliseconds())
		}
		decisions[i] = x
	}
	return decisions
}

// failsClosed reports whether the part with the index i is denied during an outage, whatever the
// fail mode is.
func (q *request) failsClosed(i int) bool {
	return q.policies[i].Policy != nil && q.policies[i].FailsClosed() && !q.Parts[i].Shadow
}

// isAdmittedByShadowMode reports whether q is admitted whatever its enforced parts would say.
func (q *request) isAdmittedByShadowMode() bool { return q.isKnown && q.admitsIf(q.isInShadow) }

// admitsIf reports whether q is admitted if exactly the parts are allowed for whose indexes
// isAllowed is true.
func (q *request) admitsIf(isAllowed func(i int) bool) bool {
	decisions := make([]strategy.Decision, len(q.Parts))
	for i := range decisions {
		decisions[i].Allowed = isAllowed(i)
	}
	return q.admits(decisions)
}

// keepBlocks replaces the decision of each part by a denial if the View says that its key is blocked. It fails if a part names an
// unknown plan, so that a FailMode does not hide a misspelled name.
func (d *Decider) keepBlocks(q *request, decisions []strategy.Decision) error {
	for i := range q.Parts {
		block, err := d.view.FindBlock(&q.Parts[i], q.Reservation)
		if err != nil {
			return err
		}
		if block != nil {
			decisions[i] = *block
		}
	}
	return nil
}

// decideWithoutShadow is called when the owner has failed to decide q with err. If some parts in
// shadow mode may be the cause, it decides q without them. Otherwise it returns partial and err.
func (d *Decider) decideWithoutShadow(ctx context.Context, q *request, partial Result, err error) (Result, error) {
	leftOut, rest := q.partition(q.mayCause(err))
	isAdmittedAnyway := len(rest) == 0 && IsUndecided(err) // See answerUndecided.
	if len(leftOut) == 0 || isAdmittedAnyway {
		return partial, err
	}
	res, shadow := q.notAsked(), group{parts: leftOut}
	res.merge(shadow, &Result{Decisions: d.undecidedParts(q.subset(shadow), NoAnswer)})
	if len(rest) == 0 {
		return res, nil
	}
	return d.split(ctx, q, res, []group{{name: enforcedGroup, parts: rest}}, d.askOwner)
}

// mayCause returns a function that reports whether the part with the index i is in shadow mode and
// may have caused err, after which q has charged nothing. In a region that is cut off, that is a
// part under a policy of the root. A part that the caller has put into shadow mode may also be
// one that cannot be combined with the others.
func (q *request) mayCause(err error) func(i int) bool {
	isCutOff := errors.Is(err, region.ErrParentUnreachable)
	isPlainStack := q.Mode == fsm.ModeAll && q.Reservation == nil && !q.some(q.isIncurred)
	return func(i int) bool {
		if !q.isKnown || !isPlainStack || q.isAlternative(i) {
			return false
		}
		needsRoot := isCutOff && q.isLeftOutWhenCutOff(i)
		mayBeIncompatible := IsInvalid(err) && q.Parts[i].Shadow
		return needsRoot || mayBeIncompatible
	}
}

// isLeftOutWhenCutOff reports whether decideWithoutShadow may leave out the part with the index i because the root is unreachable.
func (q *request) isLeftOutWhenCutOff(i int) bool {
	return q.isInherited(i) && q.isInShadow(i) && !q.isAlternative(i)
}
