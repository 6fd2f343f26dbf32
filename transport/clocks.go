package transport

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/clock"
)

// Clocks are the monotonic clock and the wall clock of this process. Tests and the fault suite
// replace them.
type Clocks struct {
	// Monotonic measures durations; it must not be affected by setting the wall
	// clock. Its zero is arbitrary.
	Monotonic func() clock.Nanos
	// Wall returns the wall clock in Unix ms. It sets the initial cluster clock, steers that clock,
	// and appears in status reports and backups. It may jump.
	Wall func() clock.Millis
}

// SystemClocks returns the clocks of the operating system.
func SystemClocks() Clocks {
	base := time.Now()
	return Clocks{
		Monotonic: func() clock.Nanos { return clock.Nanos(time.Since(base)) },
		Wall:      func() clock.Millis { return clock.Millis(time.Now().UnixMilli()) },
	}
}

// A ClusterClock is this process's view of the cluster clock. Safe for
// concurrent use.
type ClusterClock struct {
	clocks Clocks
	// steering holds a token while the lag is measured and corrected, so that no lag is corrected twice.
	steering chan struct{}

	mu sync.Mutex // guards the fields below
	// maxSlew is the cluster's bound on the slew rate. It is 0 until SetRates is called.
	maxSlew clock.PPM
	source  clock.Source
	ref     referenceTime
	// lastStamp is the newest stamp that Stamp has returned since BecomeLeader.
	lastStamp clock.Millis
}

// NewClusterClock returns a cluster clock to which no log entry has been applied yet.
func NewClusterClock(c Clocks) *ClusterClock {
	return &ClusterClock{clocks: c, steering: make(chan struct{}, 1)}
}

// SetRates sets the clock rate bounds with which the cluster was bootstrapped. Lemma 1 in
// docs/proofs/leases.md requires that every leader uses the same bounds.
func (c *ClusterClock) SetRates(r clock.Rates) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.maxSlew = r.Slew
}

// RecordApplied records now, the state machine's clock after a log entry was applied.
func (c *ClusterClock) RecordApplied(now clock.Millis) {
	at := c.clocks.Monotonic() // NB: read after the entry was applied, and so after it was stamped
	c.mu.Lock()
	defer c.mu.Unlock()
	// NB: A new leader may continue from an old stamp. The time up to now must not count as a time
	// during which the reference time was ahead of the cluster clock.
	c.ref.advance(c.source.At(at), at)
	c.source.RecordApplied(now, at)
}

// BecomeLeader makes the clock continue from the stamp of the newest applied entry. The caller must
// first have waited for a Raft barrier in the new term, so that all entries of earlier leaders are
// applied.
func (c *ClusterClock) BecomeLeader() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.source.BecomeLeader()
	// NB: stamps that this node issued in an earlier term may never have been committed. A clock
	// that continued from them could be ahead of the clocks of the leaders in between, and so would
	// advance faster than the rate bound allows.
	c.lastStamp = 0
}

// BecomeFollower tells the clock that this node is no longer the leader.
func (c *ClusterClock) BecomeFollower() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.source.BecomeFollower()
}

// Stamp returns the stamp for a batch to which no more commands will be added. The stamps of one
// leadership never decrease.
func (c *ClusterClock) Stamp() clock.Millis {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.lastStamp = max(c.lastStamp, min(c.source.At(c.clocks.Monotonic()), clock.MaxInstant))
	return c.lastStamp
}

// Now returns this process's estimate of the cluster clock. A follower's estimate is behind the
// leader's clock.
func (c *ClusterClock) Now() clock.Millis {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.source.At(c.clocks.Monotonic())
}

// WallOffset returns this process's wall clock minus its cluster clock.
func (c *ClusterClock) WallOffset() clock.Millis { return c.clocks.Wall() - c.Now() }

// stepThreshold is how far the cluster clock may lag behind the voters' median wall clock before
// the leader proposes a clock step instead of slewing.
const stepThreshold clock.Millis = 1000

// idleStepThreshold replaces stepThreshold while the state machine is idle, as in a new cluster. A
// clock step is harmless then, whereas slewing away a lag of half a second would take a quarter of
// an hour. The threshold is longer than the time that it takes to commit a step.
const idleStepThreshold clock.Millis = 50

// stepRounds is the number of consecutive measurements that must find the cluster clock late before
// the leader steps it, by the smallest of the measured lags. A step cannot be undone: in one test,
// wall clocks that were wrong for two seconds put a cluster 55 years ahead. The exception is
// the start of a lone voter; see Node.isAfterOwnDowntime.
const stepRounds = 5

// steer makes the cluster clock follow the voters' median wall clock until ctx ends. Once per
// interval every, it calls median to measure how far the cluster clock lags. It corrects a small
// difference by slewing, and a large lag by calling step. A failed step is retried in the next
// round. idle reports whether the state machine is idle. isDowntime reports whether a single
// measurement of a lag is enough for a step.
//
// A cluster clock that is ahead is never stepped back. After each successful measurement, steer
// calls onAhead with the amount by which the clock is ahead, which is negative if it lags.
func (c *ClusterClock) steer(
	ctx context.Context,
	every time.Duration,
	median func() (clock.Millis, bool),
	idle func() bool,
	isDowntime func() bool,
	step func(context.Context, clock.Millis),
	onAhead func(clock.Millis),
) error {
	t := time.NewTicker(every)
	defer t.Stop()
	var late []clock.Millis // lags of the latest consecutive rounds that exceeded the threshold
	for c.lockSteering(ctx) {
		lag, ok := median()
		if ok && (lag > stepThreshold || lag > idleStepThreshold && idle()) {
			late = append(late[max(0, len(late)-stepRounds+1):], lag)
		} else {
			late = nil
		}
		switch {
		case len(late) == stepRounds, len(late) > 0 && isDowntime():
			step(ctx, c.Now()+slices.Min(late))
		case ok:
			c.slew(lag)
		}
		c.unlockSteering()
		if ok {
			onAhead(-lag)
		}
		select {
		case <-ctx.Done():
			return nil
		case <-t.C:
		}
	}
	return nil
}

// lockSteering waits until nothing else measures or corrects the lag. It returns false if ctx ends
// first, and otherwise the caller must call unlockSteering.
func (c *ClusterClock) lockSteering(ctx context.Context) bool {
	select {
	case c.steering <- struct{}{}:
		return true
	case <-ctx.Done():
		return false
	}
}

func (c *ClusterClock) unlockSteering() { <-c.steering }

// slew adjusts the rate of the cluster clock, within maxSlew, to reduce its lag behind the voters'
// median wall clock. lag is negative if the cluster clock is ahead.
func (c *ClusterClock) slew(lag clock.Millis) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.source.Steer(lag, c.maxSlew, c.clocks.Monotonic())
}
