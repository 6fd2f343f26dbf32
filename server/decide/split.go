package decide

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy/strategy"
	"github.com/tkcoord/tkcoord/transport"
)

// A group consists of parts of a request that are decided together.
type group struct {
	// name tells the group from the other groups of its request. It becomes a part of the group's
	// idempotency key.
	name string
	// parts has the indexes of the parts, in ascending order.
	parts []int
	// isOptional is true if the parts are in shadow mode, and no failure of theirs may fail the
	// request.
	isOptional bool
}

// enforcedGroup is the name of the group that remains of a request without its parts in shadow mode.
const enforcedGroup = "enforced"

// split decides groups of the parts of q, one after the other, by passing each to decide. It stores
// their decisions in res, which has those of all other parts, and returns res.
//
// Once q is denied or a group has failed, only groups of incurred parts are still decided. A group
// in shadow mode that nobody can decide is admitted without a charge. After an error, the earlier
// groups stay charged, and a repetition of q with the same Once completes the others. res then has
// the decisions of those groups, and an undecided reason for the parts that have none.
func (d *Decider) split(
	ctx context.Context, q *request, res Result, groups []group, decide func(context.Context, *request) (Result, error),
) (Result, error) {
	var failure error
	hasCharged := false
	isDenied := func() bool { return q.Mode == fsm.ModeAll && !q.admits(res.Decisions) }
	for _, g := range groups {
		sub := q.subset(g)
		mayBeSkipped := !sub.some(sub.isIncurred)
		if mayBeSkipped && failure != nil {
			res.merge(g, d.partialResult(sub, Result{}))
			continue
		}
		if mayBeSkipped && isDenied() {
			continue
		}
		decided, err := decideGroup(ctx, g, sub, decide)
		hasCharged = hasCharged || (err == nil && q.Mode != fsm.ModeTest)
		res.merge(g, d.partialResult(sub, decided))
		isAdmittedUncharged := IsUndecided(err) && sub.isAdmittedByShadowMode()
		if !g.isOptional && !isAdmittedUncharged {
			failure = cmp.Or(failure, err)
		}
	}
	if hasCharged {
		failure = afterPartialCharge(failure)
	}
	return res, failure
}

// afterPartialCharge returns the error of a request of which some parts were charged, and the others have had the error err, which
// may be nil.
func afterPartialCharge(err error) error {
	if IsUndecided(err) || errors.Is(err, transport.ErrOverloaded) {
		return fmt.Errorf("%w: some parts were charged, and the others have failed: %w", transport.ErrOutcomeUnknown, err)
	}
	if errors.Is(err, fsm.ErrNotCounted) {
		return fmt.Errorf("%w; other parts were counted, so repeat the request only with the same idempotency key", err)
	}
	return err
}

// decideGroup passes sub, the request for the group g, to decide. An optional group gets only three quarters of the time that is
// left, so that the response is not late. Incurred parts that do not depend on each other are not merged, so none can fail another.
func decideGroup(ctx context.Context, g group, sub *request, decide func(context.Context, *request) (Result, error)) (Result, error) {
	if end, ok := ctx.Deadline(); ok && g.isOptional {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, time.Until(end)*3/4)
		defer cancel()
	}
	areIndependent := sub.every(sub.isIncurred) && !sub.some(sub.isAlternative)
	if sub.Mode == fsm.ModeAll && areIndependent {
		sub.separateParts()
	}
	return decide(ctx, sub)
}

// partialResult returns res, the result of q, unless q has failed without any decision. All parts are then undecided.
func (d *Decider) partialResult(q *request, res Result) *Result {
	if len(res.Decisions) == 0 {
		return &Result{Decisions: d.undecidedParts(q, NoAnswer)}
	}
	return &res
}

// subset returns the request that consists of the parts of g. Its parts are its own. If q takes
// effect once, so does the subset, by an idempotency key that a repetition of q derives again.
func (q *request) subset(g group) *request {
	sub := *q
	sub.Parts, sub.policies, sub.firstAttempt = make([]fsm.Part, len(g.parts)), make([]Policy, len(g.parts)), nil
	sub.AtHome = nil // The views refer to the indexes of all parts.
	for n, i := range g.parts {
		sub.Parts[n], sub.policies[n] = q.Parts[i], q.policies[i]
	}
	if g.isOptional || sub.every(sub.isIncurred) {
		sub.Queueing = nil
	}
	isChosenByNode := q.Once.IsOptional && !q.Once.IsRequestID
	switch h := q.Once.Batch; {
	case h != nil:
		key := GeneratedKeyPrefix + fmt.Sprintf("%x/%d/%x/%d/%s", h.SequenceId, h.Number, h.Nonce, q.Once.Position, g.name)
		sub.Once = Once{Key: key, StoresDenial: true}
		if q.Once.IsOptional {
			sub.Once.IsRequestID, sub.Once.IsOptional, sub.Once.IsRetry = true, true, true
		}
	case isChosenByNode && q.Reservation == nil && !sub.some(sub.owesCost): // Only the incurred costs need that key.
		sub.Once = Once{}
	case q.Once.Key != "":
		sub.Once.Key += "\x00" + g.name
	}
	return &sub
}

// separateParts makes each part of q independent of the others.
func (q *request) separateParts() {
	q.Mode = fsm.ModeEach
	for i := range q.Parts {
		q.Parts[i].Alternative = false
	}
}

// notAsked returns a result in which no part of q denies the request. Its decisions stand for the
// parts that are never asked, because another group has denied the request.
func (q *request) notAsked() Result {
	res := Result{Decisions: make([]strategy.Decision, len(q.Parts)), IsLocal: true}
	for i, p := range q.policies {
		res.Decisions[i] = strategy.Decision{
			Allowed: true, Unenforced: q.isInShadow(i), Limit: p.ReportedLimit, Remaining: p.ReportedLimit, RemainingIsEstimate: true,
		}
	}
	return res
}

// merge stores decided, which is the result of the parts of g, in r.
func (r *Result) merge(g group, decided *Result) {
	if len(decided.Balances) > 0 && len(r.Balances) == 0 {
		r.Balances = make([]fsm.Balance, len(r.Decisions))
	}
	for n, i := range g.parts {
		r.Decisions[i] = decided.Decisions[n]
		if len(decided.Balances) > 0 {
			r.Balances[i] = decided.Balances[n]
		}
	}
	r.IsLocal = r.IsLocal && decided.IsLocal
	r.Wait, r.Clock = cmp.Or(r.Wait, decided.Wait), cmp.Or(decided.Clock, r.Clock)
	if !decided.Turn.DecidedAt.IsZero() {
		r.Turn = decided.Turn
	}
}

// groupByOwner returns the root's parts of a mixed request, followed by the region's. It fails if
// both have an alternative that is not incurred, unless Request.MixesAlternatives allows that.
func (q *request) groupByOwner() ([]group, error) {
	inherited, own := q.partition(q.isInherited)
	mustNotMix := q.Mode == fsm.ModeAll && !q.MixesAlternatives && !q.every(q.isIncurred)
	if mustNotMix && q.haveAlternatives(inherited, own) {
		value := fmt.Sprintf("%q of the root and %q of this region", q.Parts[inherited[0]].Policy, q.Parts[own[0]].Policy)
		return nil, &fsm.FieldError{Field: "also", Value: value, Want: "policies of one cluster, since any_of is set"}
	}
	groups := []group{{name: "inherited", parts: inherited}, {name: "own", parts: own}}
	if q.every(q.isIncurred) { // An unreachable root must not keep the region from counting its own costs.
		slices.Reverse(groups)
	}
	return groups, nil
}

// groupByIncurred returns the incurred parts of q, followed by the others, or nil if one command
// can decide all of them. A command that counts an incurred cost cannot wait for a recall, so the
// other parts would be denied needlessly. In a region, incurred parts of the root's policies also
// take a way of their own.
func (q *request) groupByIncurred() []group {
	mayNeedGroups := q.some(q.isIncurred) && (q.some(q.owesCost) || q.some(q.isInherited))
	if !mayNeedGroups {
		return nil
	}
	if !q.isKnown || q.some(q.namesUnknownPlan) { // The log must refuse the request before any of it is charged.
		return nil
	}
	incurred, others := q.partition(q.isIncurred)
	if len(others) == 0 || q.haveAlternatives(incurred, others) {
		return nil
	}
	return []group{{name: "incurred", parts: incurred}, {name: "not incurred", parts: others}}
}

// groupByIndependentShadow returns the rest of q, followed by an optional group with the parts that the caller has put into shadow
// mode and that could delay or fail the rest: incurred costs, and parts under the root's policies. It returns nil if q has no such
// part, or no enforced one.
func (q *request) groupByIndependentShadow() []group {
	isIndependent := func(i int) bool {
		if !q.Parts[i].Shadow || q.isAlternative(i) {
			return false
		}
		return q.owesCost(i) || q.isInherited(i)
	}
	if !q.isKnown || q.Mode == fsm.ModeTest || q.Reservation != nil {
		return nil
	}
	if !q.some(isIndependent) || q.every(q.isInShadow) {
		return nil
	}
	shadow, rest := q.partition(isIndependent)
	return []group{{name: "without shadow", parts: rest}, {name: "independent shadow", parts: shadow, isOptional: true}}
}

// groupByShadow returns the enforced parts of q, and an optional group for each policy that has
// parts in shadow mode.
func (q *request) groupByShadow() (enforced group, inShadow []group) {
	shadow, others := q.partition(q.isInShadow)
	for _, i := range shadow {
		name := "shadow " + q.Parts[i].Policy
		n := slices.IndexFunc(inShadow, func(g group) bool { return g.name == name })
		if n < 0 {
			n, inShadow = len(inShadow), append(inShadow, group{name: name, isOptional: true})
		}
		inShadow[n].parts = append(inShadow[n].parts, i)
	}
	return group{name: enforcedGroup, parts: others}, inShadow
}

// haveAlternatives reports whether each of two lists of indexes has an alternative.
func (q *request) haveAlternatives(first, second []int) bool {
	return slices.ContainsFunc(first, q.isAlternative) && slices.ContainsFunc(second, q.isAlternative)
}
