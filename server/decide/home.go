package decide

import (
	"context"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/strategy"
)

// A region's log decides the keys that the root has delegated to the region; see docs/decisions/home-regions.md. This file has the few
// steps that such a key needs outside the log.

// isDelegable reports whether the part with the index i has a policy of the root whose keys can have a home.
func (q *request) isDelegable(i int) bool { return q.isInherited(i) && q.policies[i].Delegates() }

// mayBeAtHome reports whether this region may be, or become, the home of the key of the part with the index i.
func (q *request) mayBeAtHome(i int) bool { return q.regionMayBeHome && q.isDelegable(i) }

// testsKeysAtHome reports whether q is a test whose keys are all at home here, as far as this node knows.
func (d *Decider) testsKeysAtHome(q *request) (areHeld bool) {
	if q.Mode == fsm.ModeTest && q.every(q.mayBeAtHome) {
		d.replica.Query(func(m *fsm.Machine) {
			areHeld = q.every(func(i int) bool { return m.IsHomeOf(q.Parts[i].Policy, q.Parts[i].Key) })
		})
	}
	return areHeld
}

// awaitRecallOrRenewal is like Cluster.AwaitRecall. A request waits at most once for the renewal of a delegated key, and then goes
// to the root. An incurred cost that cannot wait for the return of its key is counted without it.
func (d *Decider) awaitRecallOrRenewal(ctx context.Context, q *request, waiting Result) (Result, error) {
	if !q.isKnown {
		d.resolve(q)
	}
	// NB: A node that is catching up may not know the policy yet, or that its region is a home.
	q.NoWait = d.cluster.InRegion() && (!q.isKnown || q.some(q.isDelegable))
	defer func() { q.NoWait = false }()
	res, err := d.cluster.AwaitRecall(ctx, &q.Request, waiting)
	isUnchanged := res.Wait == waiting.Wait // The request could not wait, and was not executed again.
	if err == nil && (q.NoWait && isUnchanged || res.Wait != nil && q.some(q.owesCost)) {
		q.NoWait = true
		return q.send(ctx, d.cluster.Execute)
	}
	return res, err
}

// isLeftToRoot reports whether x is the empty decision that a region's log gives to a part which it has not decided.
func isLeftToRoot(x *strategy.Decision) bool {
	return x.ResetAt == 0 && !x.Allowed && x.Reason == strategy.ReasonNone
}

// askRootForRest completes res, the result of the region's log for independent parts, with the root's decisions for those parts that
// the log has left to the root.
func (d *Decider) askRootForRest(ctx context.Context, q *request, res Result) (Result, error) {
	open, decided := q.partition(func(i int) bool { return isLeftToRoot(&res.Decisions[i]) })
	if len(open) == 0 {
		return res, nil
	}
	rest := group{name: "rest", parts: open}
	atRoot := q.subset(rest)
	answer, err := d.askRoot(ctx, atRoot)
	if len(decided) == 0 {
		return answer, err
	}
	res.merge(rest, d.partialResult(atRoot, answer))
	res.Index = 0
	return res, afterPartialCharge(err)
}

// peekAtHome returns this node's view of each key of q that is at home here, and the zero decision for the others. It returns nil if
// there is no such key.
func (d *Decider) peekAtHome(q *request) (atHome []strategy.Decision) {
	if !q.regionMayBeHome {
		return nil
	}
	now := d.replica.Now()
	d.replica.Query(func(m *fsm.Machine) {
		for i, p := range q.Parts {
			if !m.IsHomeOf(p.Policy, p.Key) {
				continue
			}
			peek := fsm.Charge{Parts: []fsm.Part{{Policy: p.Policy, Key: p.Key, Limit: p.Limit, Requested: p.Requested}}}
			if tested, err := m.Test(&peek, now); err == nil {
				atHome = append(atHome, make([]strategy.Decision, i-len(atHome))...)
				atHome = append(atHome, tested[0])
			}
		}
	})
	return atHome
}

// addUsageAtHome corrects the root's decisions for q by the result of peekAtHome. If the root has decided from its half, its Remaining
// lacks what the home has admitted, and the caller would see it rise.
func (q *request) addUsageAtHome(decisions, atHome []strategy.Decision) {
	// A retry must get the stored response, and the home may know of its cost by then.
	if len(atHome) == 0 || q.Once.mayRepeat() {
		return
	}
	isAdmitted := q.Mode == fsm.ModeEach || q.Mode == fsm.ModeAll && q.admits(decisions)
	charged := make(map[[2]string]int64) // by policy and key, which parts may repeat
	chargedUpTo := make([]int64, len(atHome))
	for i, p := range q.Parts[:len(atHome)] {
		id := [2]string{p.Policy, p.Key}
		if q.isIncurred(i) || isAdmitted && !decisions[i].WouldDeny() {
			charged[id] = min(charged[id]+p.Cost, strategy.MaxCost)
		}
		chargedUpTo[i] = charged[id]
	}
	for i, p := range q.Parts[:len(atHome)] {
		x, left := &decisions[i], atHome[i].Remaining
		if !x.RemainingIsEstimate || isLeftToRoot(&atHome[i]) || left == int64(escrow.MaxCredits) {
			continue
		}
		if of := q.policies[i]; of.HasFixedWindows() && len(of.Windows) == 0 && x.ResetAt != atHome[i].ResetAt {
			continue // The home's usage is that of another window.
		}
		if q.Mode == fsm.ModeEach {
			left = max(0, left-chargedUpTo[i])
		} else {
			left = max(0, left-charged[[2]string{p.Policy, p.Key}])
		}
		if left < x.Remaining {
			x.Remaining, x.Contract.Remaining, x.ResetAt = left, 0, max(x.ResetAt, atHome[i].ResetAt)
		}
	}
}

// denyAtHome answers what it can of a request that has failed with ErrDeadlineTooShort. After that error, a proxy that fails open
// would admit all requests of a key that is close to its limit. The result is as for Decider.decide.
//
// A part whose key is at home here is denied if it exceeds its limit. It is also denied if only its half can have made the region
// forward it, which is so unless the request depends on a remote part or on a part in shadow mode.
func (d *Decider) denyAtHome(q *request, err error) (Result, error) {
	if !q.regionMayBeHome || q.Mode == fsm.ModeTest || q.Reservation != nil || q.Once.mayRepeat() {
		return Result{}, err
	}
	denials, now := d.undecidedParts(q, NoAnswer), d.replica.Now()
	d.replica.Query(func(m *fsm.Machine) {
		for i := range q.Parts {
			if denial, ok := m.DenialAtHome(&q.Parts[i], now); ok && !q.isInShadow(i) {
				denials[i] = denial
			}
		}
	})
	if q.every(func(i int) bool { return !denials[i].Reason.Undecided() }) {
		return Result{Decisions: denials}, nil
	}
	for i, undecided := range d.undecidedParts(q, NoAnswer) {
		if q.Mode == fsm.ModeAll && denials[i].Reason == strategy.ReasonLeasedElsewhere {
			denials[i] = undecided
		}
	}
	return Result{Decisions: denials}, err
}
