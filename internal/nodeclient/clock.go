package nodeclient

import (
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

const (
	// driftDivisor makes an estimate lose 200 ppm, so that it does not get ahead of a node whose clock runs more slowly.
	driftDivisor = 5000
	// maxEstimateAge is for how long an estimate is used without a response. It has lost 12 ms by then.
	maxEstimateAge = time.Minute
	// maxSendTime is how long a request is assumed to have taken at most to reach its node, if there is no earlier estimate.
	maxSendTime = 500 * time.Millisecond
)

// A NodeClock estimates the wall clock of the nodes from the fastest of their recent responses (Cristian 1989). A response is
// therefore late by the time that it has taken longer than that one, and a constant network latency makes no response late.
// It is safe for concurrent use, and the zero value has no estimate.
type NodeClock struct {
	mu sync.Mutex
	// estimate is the zero value before the first response.
	estimate reading
	// startedAt is when the estimate last began anew from a single response, on this process's monotonic clock.
	startedAt time.Time
}

// A reading is the time on the nodes' clock at the instant takenAt, which is on this process's monotonic clock.
type reading struct{ nodeTime, takenAt time.Time }

// advanceTo returns the time on the nodes' clock at a later instant.
func (r reading) advanceTo(now time.Time) time.Time {
	elapsed := now.Sub(r.takenAt)
	return r.nodeTime.Add(elapsed - elapsed/driftDivisor)
}

// observe takes note of a response that has just arrived, and whose request was sent at sentAt. It returns the reading by which
// that response is judged.
func (c *NodeClock) observe(s *tkcoordv1.WaitStatus, sentAt time.Time) reading {
	c.mu.Lock()
	defer c.mu.Unlock()
	now := time.Now()
	earliest, latest := time.UnixMilli(s.RespondedAtMs), time.UnixMilli(s.ReceivedAtMs+1).Add(now.Sub(sentAt))
	nodeTime := c.estimate.advanceTo(now)
	isStale, isOfAnotherNode := now.Sub(c.estimate.takenAt) > maxEstimateAge, nodeTime.After(latest)
	if isStale || isOfAnotherNode {
		nodeTime, c.startedAt = latest.Add(-maxSendTime), now
	}
	nodeTime = clampTime(nodeTime, earliest, latest)
	c.estimate = reading{nodeTime, now}
	if sentAt.Before(c.startedAt) {
		// This request was sent before the estimate began, so one stall may have delayed both
		// its response and the one on which the estimate rests. Only the wall clock shows that.
		nodeTime = clampTime(now.Round(0), nodeTime, latest)
	}
	return reading{nodeTime, now}
}

// clampTime returns the instant in [earliest, latest] that is nearest to t. If that interval is empty, it returns earliest.
func clampTime(t, earliest, latest time.Time) time.Time {
	if t.After(latest) {
		t = latest
	}
	if t.Before(earliest) {
		t = earliest
	}
	return t
}
