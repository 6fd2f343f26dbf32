package queue

import (
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A verdict is the leader's prediction of what the log would say to a waiting request.
type verdict struct {
	// decisions has one element for each part, unless err is set. binding is the index of the one that decides the request.
	decisions []strategy.Decision
	binding   int
	err       error
	// isUnlimited has the result of fsm.Machine.IsUnlimited for each part. Such a part waits behind nobody.
	isUnlimited []bool
	// isStored is true if the log has a response for the request's idempotency key.
	isStored bool
	// clock is the time of the test on the cluster clock.
	clock clock.Millis
}

// test tests c against this node's replica. queued is the argument of fsm.Machine.TestBehind.
func (t *Table) test(c *Request, queued []int64) *verdict {
	v := &verdict{clock: t.cfg.Now(), isUnlimited: make([]bool, len(c.Charge.Parts))}
	t.cfg.Replica.Query(func(m *fsm.Machine) {
		v.isStored = c.IdempotencyKey != nil && m.HasResponse(*c.IdempotencyKey)
		v.decisions, v.err = m.TestBehind(c.Charge, queued, v.clock)
		for i := range v.isUnlimited {
			v.isUnlimited[i] = m.IsUnlimited(&c.Charge.Parts[i], v.clock)
		}
	})
	if v.err == nil {
		v.binding = c.Charge.Join(v.decisions).Binding
	}
	return v
}

// decision returns the decision of the binding part. v.err must be nil.
func (v *verdict) decision() *strategy.Decision { return &v.decisions[v.binding] }

func (v *verdict) fits() bool { return v.err == nil && v.decision().Allowed }

// findHeldUp returns the index of a part for which the request must stay behind an earlier one, or -1. isQueued reports whether an
// earlier request waits for the key of a part. v may be nil.
//
// An alternative holds up the request only if no other alternative both fits and is free.
func (v *verdict) findHeldUp(parts []fsm.Part, isQueued func(i int) bool) int {
	fits := v != nil && v.fits()
	queuedAlternative, hasFreeAlternative := -1, false
	for i := range parts {
		isLimited := v == nil || !v.isUnlimited[i]
		isBehind := isLimited && isQueued(i)
		switch {
		case !fits || !parts[i].Alternative:
			if isBehind {
				return i
			}
		case !v.decisions[i].Allowed:
		case isBehind:
			queuedAlternative = i
		default:
			hasFreeAlternative = true
		}
	}
	if hasFreeAlternative {
		return -1
	}
	return queuedAlternative
}

// needsLog reports whether an ordinary call for a waiting request must be proposed. isFirst is true if no earlier request waits
// for any of its keys.
func (v *verdict) needsLog(c *Request, isFirst bool) bool {
	switch {
	case v.isStored:
		return true
	case c.Queueing.Withdraws:
		return false
	case v.err != nil:
		return true
	case v.fits():
		return isFirst
	}
	// The log makes a final denial, and begins its block, unless the request might fit by then and overtake others.
	mayOvertake := !isFirst && retryTimeOf(v.decision()) < maxTestInterval
	return !c.Queueing.CanOutwait(v.decision()) && !mayOvertake
}

// deny turns an admission into a denial by the part with the index i, whose units are kept for earlier requests.
func (v *verdict) deny(i int, parts []fsm.Part, retryAfterMs int64) {
	if parts[i].Alternative { // Another alternative may become free sooner.
		retryAfterMs = 1
	}
	for n := range v.decisions {
		if d := &v.decisions[n]; n == i || (parts[i].Alternative && parts[n].Alternative) {
			*d = strategy.Decision{Reason: strategy.ReasonLimit, Limit: d.Limit, ResetAt: d.ResetAt, RetryAfter: retryAfterMs}
		}
	}
}

// maxRetryTime is the result of retryTimeOf if waiting does not help, and bounds all others.
const maxRetryTime = 24 * time.Hour

// retryTimeOf returns the retry time of a denial, which is at least 1 ms.
func retryTimeOf(d *strategy.Decision) time.Duration {
	return time.Duration(min(max(1, d.Wait()), maxRetryTime.Milliseconds())) * time.Millisecond
}
