package frontends

import (
	"math"
	"slices"
)

// The reference charges a leaky bucket on arrival, as throttlekit.v1 does. The other front ends let the request wait, and charge it
// at its turn. Both ways must have the same outcome if the bucket is the request's only limit, or if the request has nothing to wait for.
// Package acceptance covers the other waits.

// leadMs is how long before its turn a waiting request is charged.
const leadMs = 50

// waitsByDefault reports whether a front end lets q wait in a queue.
func waitsByDefault(via *frontEnd, q request) bool {
	return via.api != contractAPI && q.mode != incurred && q.has(func(p *policySpec) bool { return p.isLeaky() && !p.shadow })
}

// isAloneInBucket reports whether a leaky bucket is the only limit of q, and its denial has no effect.
func (q request) isAloneInBucket() bool {
	p := q.parts[0].policy
	return len(q.parts) == 1 && len(p.limits) == 1 && q.mode != reserve
}

// chargeAtTurn records that q, whose decision on arrival is d, is really charged at its turn. The time matters to a later call under
// another plan, because a bucket drains at the rate of that call's plan from its last charge on.
func (r *reference) chargeAtTurn(via *frontEnd, q request, d decision) {
	if !waitsByDefault(via, q) || !q.isAloneInBucket() || !d.Allowed || d.DelayMs <= leadMs {
		return
	}
	p := q.parts[0]
	c := r.key(p.keyID).counts[0]
	c.turnAt = r.now(p.policy) + d.DelayMs - leadMs
	c.turnLimit, _ = r.limitOf(p.subject, c.spec)
}

// mayDifferByWaiting reports whether q may be decided or charged otherwise at its turn than on its arrival.
func (w *world) mayDifferByWaiting(via *frontEnd, q request) bool {
	if !waitsByDefault(via, q) {
		return false
	}
	for _, t := range w.ref.testTogether(q.parts) {
		bucket := t.byLimit[0]
		if t.policy.isLeaky() && (bucket.DelayMs > leadMs || bucket.Reason == reasonLimit || bucket.Reason == reasonBlocked) {
			maxDelay := t.policy.limits[0].params().MaxDelay
			isAtDeadline := float64(bucket.DelayMs) > maxDelay-5
			// Units that were charged under a faster plan can overfill the bucket, and still drain in that plan's time. The
			// request's turn then comes sooner than the bucket's own rate says.
			turnAtOwnRate := maxDelay + float64(bucket.RetryAfterMs)
			drainsSooner := bucket.Reason == reasonLimit && float64(bucket.resetAfterMs) <= max(maxDelay, turnAtOwnRate-5)
			if !q.isAloneInBucket() || isAtDeadline || drainsSooner {
				return true
			}
			if bucket.Reason != reasonBlocked {
				continue
			}
		}
		if slices.ContainsFunc(t.byLimit, func(d decision) bool { return !d.Allowed && d.wait() <= leakyPeriod.Milliseconds() }) {
			return true
		}
	}
	return false
}

// followsFromWaiting reports whether a mismatch is a number that refers to the request's turn, instead of to its arrival, or the
// retry time of a stack, which is shorter by the time that the retry may wait.
func (m *mismatch) followsFromWaiting() bool {
	if !waitsByDefault(m.via, m.request) {
		return false
	}
	got, _ := m.got.(int64)
	want, _ := m.want.(int64)
	if !m.request.isAloneInBucket() {
		return lastName(m.path) == "retry_after_ms" && m.request.has(func(p *policySpec) bool {
			if !p.isLeaky() {
				return false
			}
			defaultWait := p.limits[0].params().MaxDelay - leadMs
			return math.Abs(float64(want-got)-defaultWait) <= 2
		})
	}
	delay, _ := m.wantFields["delay_ms"].(int64)
	return delay > leadMs && lastName(m.path) == "remaining" && got > want
}
