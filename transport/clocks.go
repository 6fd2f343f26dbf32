package transport

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/internal/mutant"
)

// Clocks are the two clocks of this process on which the guarantees depend.
// Tests and the fault suite replace them.
type Clocks struct {
	// Monotonic measures durations; it must not be affected by setting the wall
	// clock. Its zero is arbitrary.
	Monotonic func() clock.Nanos
	// Wall is civil time in Unix ms. It only steers the cluster clock: no promise
	// depends on it, and it may jump.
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

	mu        sync.Mutex // guards the rest
	maxSlew   clock.PPM  // bound of the cluster, 0 until it is known
	source    clock.Source
	lastStamp clock.Millis // newest stamp handed out under this leadership
}

// NewClusterClock returns a clock that has seen no entry.
func NewClusterClock(c Clocks) *ClusterClock { return &ClusterClock{clocks: c} }

// SetRates sets the rates that the cluster was founded with. Lemma 1 needs every
// leader to keep to the same ones.
func (c *ClusterClock) SetRates(r clock.Rates) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.maxSlew = r.Slew
}

// RecordApplied records the state machine's clock after an entry was applied.
func (c *ClusterClock) RecordApplied(now clock.Millis) {
	at := c.clocks.Monotonic() // NB: after the entry was applied, so after it was stamped
	c.mu.Lock()
	defer c.mu.Unlock()
	c.source.RecordApplied(now, at)
}

// BecomeLeader continues the clock from the newest applied entry. The barrier of the new
// term must have been applied.
func (c *ClusterClock) BecomeLeader() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if mutant.Active(mutant.WallClock) {
		c.source.RecordApplied(c.clocks.Wall(), c.clocks.Monotonic())
	}
	c.source.BecomeLeader()
	// NB: stamps of an earlier leadership may not have been committed. A clock
	// that continues from them could be ahead of those of the leaders since then,
	// and so run faster than it may.
	c.lastStamp = 0
}

// BecomeFollower ends leadership.
func (c *ClusterClock) BecomeFollower() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.source.BecomeFollower()
}

// Stamp reads the clock for a batch that has just been sealed.
func (c *ClusterClock) Stamp() clock.Millis {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.lastStamp = max(c.lastStamp, min(c.source.At(c.clocks.Monotonic()), clock.MaxInstant))
	return c.lastStamp
}

// Now returns the cluster clock as this process knows it. On a follower it is
// behind that of the leader.
func (c *ClusterClock) Now() clock.Millis {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.source.At(c.clocks.Monotonic())
}

// WallOffset returns this process's wall clock minus its cluster clock.
func (c *ClusterClock) WallOffset() clock.Millis { return c.clocks.Wall() - c.Now() }

// stepThreshold is how far the cluster clock may lag the voters' median wall clock
// before the leader proposes a step instead of slewing.
const stepThreshold clock.Millis = 1000

// idleStepThreshold is the same for a cluster that holds nothing, such as a new one. A
// step does no harm there, and by slewing half a second would take a quarter of
// an hour. It is longer than a step itself takes.
const idleStepThreshold clock.Millis = 50

// stepRounds is how many rounds in a row must find the clock late before it is
// stepped, by the smallest lag of them. A step cannot be undone: in a test,
// wall clocks that were wrong for two seconds put a cluster ahead by 55 years.
const stepRounds = 5

// steer follows the median wall clock of the voters for as long as ctx lives:
// small distances by slewing, larger lags by a step, which is tried again with
// the next round if it fails. idle reports that the cluster holds nothing. A
// cluster clock that is ahead is never stepped back; onAhead is told.
func (c *ClusterClock) steer(
	ctx context.Context,
	every time.Duration,
	median func() (clock.Millis, bool),
	idle func() bool,
	step func(context.Context, clock.Millis),
	onAhead func(clock.Millis),
) error {
	t := time.NewTicker(every)
	defer t.Stop()
	var late []clock.Millis // lags of the latest rounds, as long as all find the clock late
	for {
		lag, ok := median()
		if ok && (lag > stepThreshold || lag > idleStepThreshold && idle()) {
			late = append(late[max(0, len(late)-stepRounds+1):], lag)
		} else {
			late = nil
		}
		switch {
		case len(late) == stepRounds:
			step(ctx, c.Now()+slices.Min(late))
		case ok:
			c.slew(lag)
		}
		if ok {
			onAhead(-lag)
		}
		select {
		case <-ctx.Done():
			return nil
		case <-t.C:
		}
	}
}

func (c *ClusterClock) slew(lag clock.Millis) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.source.Steer(lag, c.maxSlew, c.clocks.Monotonic())
}
