package faulthook

import (
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/clock"
)

// clocks derives a faulty wall clock and a faulty monotonic clock from the machine's clock. Both
// run at a constant rate between two changes of the faults.
//
// Invariant: the monotonic clock is continuous across a change, and never runs backwards as long as
// its rate stays above -1,000,000 ppm.
type clocks struct {
	// now reads the machine's clock. The result has both a wall and a monotonic reading.
	now func() time.Time

	// mu guards the fields below. NB: It is also held while now is called, so that a reading from
	// before a change is never combined with the rate after it.
	mu     sync.Mutex
	faults Faults
	// changedAt is when the current faults took effect, on the machine's clock.
	changedAt time.Time
	// mono is the reading of the faulty monotonic clock at changedAt.
	mono clock.Nanos
	// wallDrift is the drift that WallRatePPM had accumulated at changedAt.
	wallDrift clock.Nanos
}

func newClocks(now func() time.Time) *clocks { return &clocks{now: now, changedAt: now()} }

// setFaults makes f take effect now.
func (c *clocks) setFaults(f Faults) {
	c.mu.Lock()
	defer c.mu.Unlock()
	since := c.sinceChange()
	c.mono = c.monotonicAt(since)
	c.wallDrift += scale(since, c.faults.WallRatePPM)
	if f.WallRatePPM == 0 {
		c.wallDrift = 0
	}
	c.changedAt = c.changedAt.Add(since)
	c.faults = f
}

// Monotonic reads the faulty monotonic clock. It is meant for transport.Clocks and edge.Config.
func (c *clocks) Monotonic() clock.Nanos {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.monotonicAt(c.sinceChange())
}

// Wall reads the faulty wall clock in Unix ms, and is never negative. It is meant for
// transport.Clocks.
func (c *clocks) Wall() clock.Millis {
	c.mu.Lock()
	defer c.mu.Unlock()
	now := c.now()
	since := now.Sub(c.changedAt)
	real := clock.Millis(now.UnixMilli())
	drift := (c.wallDrift + scale(since, c.faults.WallRatePPM)) / clock.NanosPerMilli
	return max(0, real+clock.Millis(drift)+clock.Millis(c.faults.WallOffsetMS)+c.strobe(real))
}

// strobe returns the strobe's offset at the real time. The phase comes from the machine's wall
// clock, so that all processes with the same period jump at the same moments.
func (c *clocks) strobe(real clock.Millis) clock.Millis {
	period := clock.Millis(c.faults.WallStrobePeriodMS)
	if period == 0 || real/period%2 == 0 {
		return 0
	}
	return clock.Millis(c.faults.WallStrobeMS)
}

func (c *clocks) sinceChange() time.Duration { return c.now().Sub(c.changedAt) }

func (c *clocks) monotonicAt(since time.Duration) clock.Nanos {
	return c.mono + clock.Nanos(since) + scale(since, c.faults.MonotonicRatePPM)
}

// scale returns ppm millionths of span, rounded towards zero.
func scale(span time.Duration, ppm int64) clock.Nanos {
	// At maxRate, whole*ppm overflows only after 29 years.
	whole, rest := int64(span)/1_000_000, int64(span)%1_000_000
	return clock.Nanos(whole*ppm + rest*ppm/1_000_000)
}
