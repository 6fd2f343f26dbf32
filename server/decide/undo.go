package decide

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/transport"
)

// An undo cannot know which way the attempts at its request have taken, because that depends on the state of a region at their time. It
// therefore visits every log, and every group of parts, that an attempt can have reached. Each visit is an fsm.Undo, which is harmless
// where there is nothing to give back, and which bars the attempts that are still on their way.

// errDecidedInRegion is the error for the outcome fsm.UndoDecidedInRegion.
var errDecidedInRegion = fmt.Errorf(
	"a region has admitted the request as its key's home, from an escrow or by a fallback, so its undo is %w", fsm.ErrUnsupported)

// Undo gives back what the request r was charged, and sets only Result.Undone. r must repeat the charge, the Once and the waiting options
// of that request, and its Caller must have the method Charges.Undo. Undo is safe to repeat. The errors are those of Decide and of
// fsm.Undo.
func (d *Decider) Undo(ctx context.Context, r *Request) (Result, error) {
	q, err := d.accept(r)
	if err == nil {
		err = cmp.Or(q.Waiting.validate(), q.checkCanBeUndone("undo"))
	}
	if err != nil {
		return Result{}, err
	}
	q.AsksToWait = q.Waiting.asksToWait()
	if now := time.Now(); q.AsksToWait || q.Waiting.Arrival != 0 {
		q.Queueing = &Queueing{Deadline: now, PollEnd: now, Arrival: q.Waiting.Arrival, IsDefault: !q.AsksToWait, Withdraws: true}
	}
	outcome, err := d.undo(ctx, q)
	if err == nil && outcome == fsm.UndoDecidedInRegion {
		return Result{}, errDecidedInRegion
	}
	return Result{Undone: outcome}, err
}

// UndoForRegion is like Undo for a request that a child region has forwarded.
func (d *Decider) UndoForRegion(ctx context.Context, r *Request) (Result, error) {
	q, err := d.accept(r)
	if err != nil {
		return Result{}, err
	}
	outcome, err := d.undo(ctx, q)
	return Result{Undone: outcome}, err
}

// undo undoes a request, or a group of its parts, in this cluster and above it. After an error, it still takes the remaining steps.
func (d *Decider) undo(ctx context.Context, q *request) (fsm.UndoOutcome, error) {
	q.Once.IsRetry, q.Once.IsOptional = true, false
	outcome, err := d.undoInLog(ctx, q)
	if !d.InRegion() || outcome == fsm.UndoDecidedInRegion {
		return outcome, err
	}
	if !q.isKnown {
		d.resolve(q)
	}
	if !q.isMixed() && !q.every(q.isOwn) {
		atRoot, failure := d.node.Forward(ctx, &q.Request)
		if atRoot.Undone == fsm.UndoGivenBack {
			d.node.AwaitUndone(ctx, &q.Request, 0)
		}
		outcome, err = max(outcome, atRoot.Undone), cmp.Or(err, failure)
	}
	for _, g := range q.possibleGroups() {
		ofGroup, failure := d.undo(ctx, q.subset(g))
		outcome, err = max(outcome, ofGroup), cmp.Or(err, failure)
	}
	return outcome, err
}

// undoInLog undoes q in this cluster's log. At an edge, a node takes all steps of the undo.
func (d *Decider) undoInLog(ctx context.Context, q *request) (fsm.UndoOutcome, error) {
	res, err := d.cluster.Execute(ctx, &q.Request)
	if err == nil && res.Wait != nil {
		res, err = d.node.AwaitRecall(ctx, &q.Request, res)
	}
	switch {
	case err != nil:
		return 0, err
	case res.Wait != nil:
		return 0, fmt.Errorf("%w, because the key has not come back from its home in time", transport.ErrNotProposed)
	case res.Undone >= fsm.UndoGivenBack && !d.isAtEdge():
		d.node.AwaitUndone(ctx, &q.Request, res.Index)
	}
	return res.Undone, nil
}

// possibleGroups returns the groups into which a region may have divided q, and which the owner of a policy may then have charged.
func (q *request) possibleGroups() (groups []group) {
	if q.isMixed() {
		groups, _ = q.groupByOwner() // After an error, the request itself was refused.
	}
	if leftOut, rest := q.partition(q.isLeftOutWhenCutOff); len(leftOut) > 0 && len(rest) > 0 {
		groups = append(groups, group{name: enforcedGroup, parts: rest})
	}
	return groups
}

// checkCanBeUndone returns a FieldError for the named field unless an undo could name q.
func (q *request) checkCanBeUndone(field string) error {
	switch {
	case q.Once.Batch == nil && !q.Once.IsRequestID:
		return &fsm.FieldError{Field: field, Value: "a request without a request_id", Want: "one with a request_id, or an item of a batch"}
	case !q.CanBeUndone() || q.some(func(i int) bool { return q.Parts[i].Shadow }):
		const want = "a check or a reservation without incurred parts and without parts that set shadow"
		return &fsm.FieldError{Field: field, Value: "another kind of request", Want: want}
	}
	return nil
}

// checkUndoable returns an error if q is undoable, but its undo could give nothing back. Otherwise its caller would find that out only
// after a request has failed.
func (q *request) checkUndoable() error {
	if !q.Undoable {
		return nil
	}
	if err := q.checkCanBeUndone("undoable"); err != nil || !q.isKnown {
		return err
	}
	if q.Reservation != nil || q.every(q.isInShadow) || q.some(func(i int) bool { return q.policies[i].TakesUndo() }) {
		return nil
	}
	p, advice := q.policies[0], "use fixed windows, or add `applicationRefunds: true`"
	if p.Strategy == policy.LeakyBucket {
		advice = "add a `fixedWindow` limit under `windows`, or do not refund"
	}
	return fmt.Errorf("policy: %q is a %s, so %w: %s", p.Name, p.Strategy, fsm.ErrRefundNotAllowed, advice)
}
