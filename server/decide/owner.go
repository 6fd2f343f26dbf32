package decide

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// askOwner has the cluster that owns the policies of q decide it. A region first tries its own log,
// unless it knows that only the root can decide. An edge leaves that choice to a node.
func (d *Decider) askOwner(ctx context.Context, q *request) (Result, error) {
	if d.isAtEdge() {
		return d.execute(ctx, q)
	}
	if !d.node.InRegion() {
		return d.askLog(ctx, q)
	}
	res, err := Result{}, fsm.ErrForward
	if q.beginsInOwnLog() || d.testsKeysAtHome(q) {
		res, err = d.askLog(ctx, q)
	}
	if err == nil && q.Mode == fsm.ModeEach {
		return d.askRootForRest(ctx, q, res)
	}
	if !d.continuesAtParent(q, err) {
		return res, err
	}
	if !q.isKnown { // The leader knows policies that this node did not.
		d.resolve(q)
	}
	switch {
	case q.isMixed():
		return d.askBothOwners(ctx, q)
	case q.every(q.isIncurred):
		return d.askRootForIncurred(ctx, q)
	}
	return d.askRoot(ctx, q)
}

// continuesAtParent reports whether q must be forwarded, after the region's log has failed it with err.
func (d *Decider) continuesAtParent(q *request, err error) (continues bool) {
	// A region further up may be cut off too, and still decide q as the home of its keys, or by its fallbacks.
	mayHaveHomeAbove := q.some(q.isDelegable) && !q.regionMayBeHome
	mayBeDecidedAbove := mayHaveHomeAbove || q.some(q.hasFallback)
	isCutOff := errors.Is(err, region.ErrParentUnreachable) && d.InRegion()
	if isCutOff && mayBeDecidedAbove {
		d.node.Query(func(m *fsm.Machine) { continues = m.ParentMayDecide(q.Parts[0].Policy) })
	}
	return continues || errors.Is(err, fsm.ErrForward)
}

// isMixed reports whether q has policies both of a region and of the root.
func (q *request) isMixed() bool { return q.some(q.isInherited) && q.some(q.isOwn) }

// checkReservation returns the error of fsm.CheckReservedPolicies if q is a reservation. The log would return the same error, but
// during an outage the request would not reach the log, and its caller might fail open.
func (q *request) checkReservation() error {
	if q.Reservation == nil {
		return nil
	}
	return fsm.CheckReservedPolicies(func(yield func(string, bool) bool) {
		for _, p := range q.policies {
			if p.Policy != nil && !yield(p.Name, p.IsInherited) {
				return
			}
		}
	})
}

// beginsInOwnLog reports whether this cluster's log has anything to say about q. A region's log
// decides what its delegated keys, its escrows and its fallbacks cover, and tests the region's own parts of a mixed request.
//
// NB: A request passes through the log even if its key is not at home yet. Otherwise the root could charge the request, and the new
// home its retry.
func (q *request) beginsInOwnLog() bool {
	switch {
	case !q.isKnown || !q.some(q.isInherited):
		return true
	case q.some(q.mayUseFallback) && !q.every(q.isIncurred): // Incurred costs reach the log through askRootForIncurred.
		return true
	case q.Mode == fsm.ModeTest || q.some(q.isIncurred):
		return false
	case q.Reservation != nil:
		return false
	case q.isMixed():
		return q.Mode == fsm.ModeAll && !q.some(q.isAlternative)
	case q.Undoable:
		return false
	}
	isServedFromEscrow := func(i int) bool { return !q.namesLimit(i) && q.policies[i].ServedFromEscrow(q.Operation) }
	return q.some(q.mayBeAtHome) || q.every(isServedFromEscrow)
}

// askLog has this cluster's log decide q, and waits for a recall that may reverse a denial, and for the request's turn.
func (d *Decider) askLog(ctx context.Context, q *request) (Result, error) {
	res, err := d.execute(ctx, q)
	if err == nil && res.Wait != nil {
		res, err = d.awaitRecallOrRenewal(ctx, q, res)
	}
	if err == nil && res.Turn.IsQueued {
		return q.awaitTurn(ctx, res, d.pollLeader)
	}
	if err != nil || res.Wait == nil {
		return res, err
	}
	if isDivisible := q.Mode == fsm.ModeEach && q.Once == (Once{}); isDivisible {
		return d.askLogForOtherKeys(ctx, q, res)
	}
	return res, nil
}

// askLogForOtherKeys completes a request in fsm.ModeEach that could not wait for the recall of one
// of its keys, and has therefore charged none. That key keeps its denial, and the others are
// decided without it. A request with an idempotency key cannot be divided like this, because its
// parts must take effect together.
func (d *Decider) askLogForOtherKeys(ctx context.Context, q *request, res Result) (Result, error) {
	waiting, others := q.partition(func(i int) bool { return q.Parts[i].Key == res.Wait.Key })
	if len(waiting) == 0 || len(others) == 0 {
		return res, nil
	}
	q.MaxWait = time.Nanosecond
	return d.split(ctx, q, res, []group{{name: "other keys", parts: others}}, d.askLog)
}

// askRoot forwards q to the parent.
func (d *Decider) askRoot(ctx context.Context, q *request) (Result, error) {
	if res, err := d.retryWithFallbacks(ctx, q); !errors.Is(err, fsm.ErrForward) {
		return res, err
	}
	res, err := d.forwardAndWait(ctx, q)
	if err == nil && q.isDecidedByParent != nil {
		q.isDecidedByParent.Store(true)
	}
	// A request that was not sent for lack of time is known to be uncharged, unless an earlier attempt has charged it.
	isUncharged := errors.Is(err, ErrDeadlineTooShort) && !q.Once.mayRepeat()
	if isUncharged || (IsUndecided(err) && q.MayFailOpen(d.failsOpen)) {
		return d.denyAtHome(q, err)
	}
	return res, err
}

// retryWithFallbacks has the log of a cut-off region decide q anew, if q may repeat a request from before the cut. The log has stored
// that it has left such a request to the root, and would say so for as long as the caller retries. The error is
// fsm.ErrForward if q still needs the root.
func (d *Decider) retryWithFallbacks(ctx context.Context, q *request) (Result, error) {
	mayBeDecided := q.some(q.mayUseFallback)
	if q.Mode == fsm.ModeEach || q.every(q.isIncurred) { // Some parts would be charged although the others stay undecided.
		mayBeDecided = q.every(q.mayUseFallback)
	}
	if !q.Once.mayRepeat() || !mayBeDecided {
		return Result{}, fsm.ErrForward
	}
	all, _ := q.partition(func(int) bool { return true })
	res, err := d.askLog(ctx, q.subset(group{name: "fallback", parts: all}))
	isIncomplete := slices.ContainsFunc(res.Decisions, func(x strategy.Decision) bool { return isLeftToRoot(&x) })
	if isIncomplete || errors.Is(err, region.ErrParentUnreachable) {
		return Result{}, fsm.ErrForward
	}
	return res, err
}

// execute passes q to Cluster.Execute, unless its batch has already done so.
func (d *Decider) execute(ctx context.Context, q *request) (Result, error) {
	if first := q.firstAttempt; first != nil {
		q.firstAttempt = nil
		return first.Result, first.Err
	}
	return d.send(ctx, q, d.cluster.Execute)
}

// send passes q to a method of Cluster or Node. If the cluster has no room for the response to an optional
// idempotency key, send removes the key from q and tries again. An undoable request fails instead, because its undo would need that key.
func (d *Decider) send(ctx context.Context, q *request, to func(context.Context, *Request) (Result, error)) (Result, error) {
	res, err := to(ctx, &q.Request)
	canDropKey := q.Once.Key != "" && q.Once.IsOptional && !q.Undoable
	if !canDropKey || !errors.Is(err, fsm.ErrExhausted) {
		return res, err
	}
	if q.Once.IsRequestID {
		d.unremembered.Add(1)
	}
	q.Once = Once{}
	return to(ctx, &q.Request)
}

// askBothOwners decides a mixed request, which no single log can decide. The region's own parts are
// tested first, and deny the request if they do not fit. Then the root's parts are charged, and
// then the region's own. If a concurrent request uses up one of the latter in between, the request
// is denied although the root's parts stay charged. No limit is exceeded.
func (d *Decider) askBothOwners(ctx context.Context, q *request) (Result, error) {
	// If this node did not know the policies when the request arrived, it could refuse neither a reservation nor a wait.
	if err := q.checkReservation(); err != nil {
		return Result{}, err
	}
	q.Queueing = nil
	groups, err := q.groupByOwner()
	if err != nil {
		return Result{}, err
	}
	// The region's log has already made the test, unless the request has alternatives. A retry must
	// reach its stored result, and incurred costs are counted whatever a test would say.
	needsTest := q.Mode == fsm.ModeAll && q.some(q.isAlternative) && !q.every(q.isIncurred)
	if !needsTest || q.Once.mayRepeat() {
		return d.split(ctx, q, q.notAsked(), groups, d.askOwner)
	}
	test := *q
	test.Mode, test.Once = fsm.ModeTest, Once{}
	tested, err := d.split(ctx, &test, q.notAsked(), groups[1:], d.askLog)
	if err != nil {
		return Result{}, err
	}
	// hasPassed is true if the other cluster has an alternative that allows the request.
	hasPassed := slices.ContainsFunc(groups[1].parts, func(i int) bool { return q.isAlternative(i) && tested.Decisions[i].Allowed })
	return d.split(ctx, q, tested, groups, func(ctx context.Context, side *request) (Result, error) {
		ask := d.askOwner
		if hasPassed {
			ask = d.askWithOptionalAlternatives
		}
		res, err := ask(ctx, side)
		hasPassed = err == nil && side.some(func(i int) bool { return side.isAlternative(i) && res.Decisions[i].Allowed })
		return res, err
	})
}

// askWithOptionalAlternatives is like askOwner for a request that needs none of its alternatives.
// Those that fit are charged, as parts in shadow mode are.
func (d *Decider) askWithOptionalAlternatives(ctx context.Context, q *request) (Result, error) {
	relaxed := *q
	relaxed.Parts = slices.Clone(q.Parts)
	for i := range relaxed.Parts {
		if p := &relaxed.Parts[i]; p.Alternative {
			p.Alternative, p.Shadow = false, true
		}
	}
	res, err := d.askOwner(ctx, &relaxed)
	for i := range res.Decisions {
		if x := &res.Decisions[i]; q.isAlternative(i) && !q.isInShadow(i) {
			x.Allowed, x.Unenforced = !x.WouldDeny(), false
		}
	}
	return res, err
}
