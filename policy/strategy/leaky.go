package strategy

import "math"

// A LeakyBucket shapes traffic instead of denying it: each unit leaves the queue 1000/rate ms after
// the previous one, and a request learns how long it must wait. Policies use it through the
// strategy Leaky.
//
// If the clock goes backwards, the queue appears longer, so fewer requests are admitted.
type LeakyBucket struct {
	// t is the time between two units, and maxQueue is the longest allowed wait. Both are in ms.
	t, maxQueue float64
}

// A LeakyResult is the outcome of one request to a LeakyBucket.
type LeakyResult struct {
	Admitted bool
	// Delay is how many ms an admitted request must wait before it proceeds.
	Delay int64
	// RetryAfter is how many ms a denied request must wait until the queue is short enough.
	RetryAfter int64
}

// Check queues a request with the given cost. If the queue is too long, Check denies the request
// and changes nothing. A cost outside (0, MaxCost] is denied with a RetryAfter of 0.
func (l *LeakyBucket) Check(s *State, now int64, cost float64) LeakyResult {
	if !validCost(cost) {
		return LeakyResult{}
	}
	now = clampInstant(now)
	empty := s.arrival(kindLeaky, l.t, now)
	delay := empty - float64(now)
	if delay > l.maxQueue {
		return LeakyResult{RetryAfter: ceil(delay - l.maxQueue)}
	}
	next := empty + float64(l.t*cost)
	if next == empty { // As in gcra, a cost must not be lost to rounding.
		next = math.Nextafter(empty, math.Inf(1))
	}
	s.setPaced(kindLeaky, next, l.t, now, max(now+1, ceil(next)))
	return LeakyResult{Admitted: true, Delay: ceil(delay)}
}
