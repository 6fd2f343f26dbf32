package waiting

import (
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

const (
	// driftDivisor makes an estimate lose 200 ppm, so that it does not get ahead of a node whose clock runs more slowly.
	driftDivisor = 5000
	// maxSendTime is how long a request is assumed to have taken at most to reach its node, if there is no earlier estimate.
	maxSendTime = 500 * time.Millisecond
)

// A NodeClock estimates the wall clock of the nodes from the fastest of their recent responses (Cristian 1989). A response is
// therefore late by the time that it has taken longer than that one, and a constant distance makes none late.
// It is safe for concurrent use, and the zero value has no estimate.
type NodeClock struct {
	mu sync.Mutex
	// nodeTime was the estimate at observedAt, which is on this process's monotonic clock.
	nodeTime, observedAt time.Time
}

// observe takes note of a response that has just arrived, and whose request was sent at sentAt.
func (c *NodeClock) observe(s *tkcoordv1.WaitStatus, sentAt time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	now := time.Now()
	earliest, latest := time.UnixMilli(s.RespondedAtMs), time.UnixMilli(s.ReceivedAtMs+1).Add(now.Sub(sentAt))
	estimate := c.estimateAt(now)
	if c.observedAt.IsZero() || estimate.After(latest) { // The estimate may be that of another node.
		estimate = latest.Add(-maxSendTime)
	}
	if estimate.Before(earliest) {
		estimate = earliest
	}
	c.nodeTime, c.observedAt = estimate, now
}

// isAfter reports whether the nodes' clock has passed t.
func (c *NodeClock) isAfter(t time.Time) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.estimateAt(time.Now()).After(t)
}

func (c *NodeClock) estimateAt(now time.Time) time.Time {
	elapsed := now.Sub(c.observedAt)
	return c.nodeTime.Add(elapsed - elapsed/driftDivisor)
}
