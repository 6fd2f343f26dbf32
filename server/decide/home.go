package decide

import (
	"context"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy/strategy"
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
		d.node.Query(func(m *fsm.Machine) {
			areHeld = q.every(func(i int) bool { return m.IsHomeOf(q.Parts[i].Policy, q.Parts[i].Key) })
		})
	}
	return areHeld
}

// awaitRecallOrRenewal is like Node.AwaitRecall. A request waits at most once for the renewal of a delegated key, and then goes
// to the root. An incurred cost that cannot wait for the return of its key is counted without it.
func (d *Decider) awaitRecallOrRenewal(ctx context.Context, q *request, waiting Result) (Result, error) {
	if !q.isKnown {
		d.resolve(q)
	}
	// NB: A node that is catching up may not know the policy yet, or that its region is a home.
	q.NoWait = d.node.InRegion() && (!q.isKnown || q.some(q.isDelegable))
	defer func() { q.NoWait = false }()
	res, err := d.node.AwaitRecall(ctx, &q.Request, waiting)
	if err != nil {
		return res, err
	}
	hasNotWaited := q.NoWait && res.Wait == waiting.Wait // The request could not wait, and was not executed again.
	isUncounted := res.Wait != nil && q.some(q.owesCost)
	if hasNotWaited || isUncounted {
		q.NoWait = true
		return d.send(ctx, q, d.cluster.Execute)
	}
	return res, nil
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
	if q.Once.Key != "" && q.some(func(i int) bool { return res.Decisions[i].Allowed }) {
		atRoot.Once.StoresDenial = true
	}
	answer, err := d.askRoot(ctx, atRoot)
	if len(decided) == 0 {
		return answer, err
	}
	res.merge(rest, d.partialResult(atRoot, answer))
	res.Index = 0
	return res, afterPartialCharge(err)
}

// forward has the parent decide q. It sends the numbers of the keys that are at home here along, as this node knows them.
func (d *Decider) forward(ctx context.Context, q *request) (Result, error) {
	if q.regionMayBeHome {
		now := d.view.Now()
		d.node.Query(func(m *fsm.Machine) { q.AtHome = m.ViewsAtHome(q.Parts, now) })
		defer func() { q.AtHome = nil }()
	}
	return d.send(ctx, q, d.node.Forward)
}

// MayFailOpen reports whether r may be admitted if nobody decides it, by its caller or by a Decider with the given Config.FailsOpen.
func (r *Request) MayFailOpen(failsOpen bool) bool {
	return r.leavesFailureToCaller() || (r.FailMode == UseFailMode && failsOpen)
}

// leavesFailureToCaller reports whether the caller of r, a proxy or an edge, may admit r after an error.
func (r *Request) leavesFailureToCaller() bool {
	return r.FailMode == DenyIfClosed || r.CallerMayFailOpen
}

// denyAtHome turns err, the failure to forward q, into denials for the keys that are at home here. Failing open would otherwise admit
// all requests of exactly those keys that are close to their limits. The result is as for Decider.decide.
//
// If all keys of q are enforced and at home, the region has forwarded q only because of its halves, and all parts are denied.
// Otherwise the error stands. A stack may then have been forwarded for its other parts, so it keeps only the denials of those keys
// that exceed their whole limits.
func (d *Decider) denyAtHome(q *request, err error) (Result, error) {
	if !q.regionMayBeHome || !q.isPlainCharge() {
		return Result{}, err
	}
	denials, now := make(map[int]strategy.Decision), d.view.Now() // by the index of the part
	d.node.Query(func(m *fsm.Machine) {
		for i := range q.Parts {
			if denial, ok := m.DenialAtHome(&q.Parts[i], now); ok && !q.isInShadow(i) {
				denials[i] = denial
			}
		}
	})
	if len(denials) == len(q.Parts) {
		err = nil
	}
	decisions := d.undecidedParts(q, NoAnswer)
	mayBeForwardedForOthers := err != nil && q.Mode != fsm.ModeEach
	for i, denial := range denials {
		exceedsWholeLimit := !strategy.PropertiesOf(denial.Reason).HeldElsewhere
		if exceedsWholeLimit || !mayBeForwardedForOthers {
			decisions[i] = denial
		}
	}
	return Result{Decisions: decisions}, err
}
