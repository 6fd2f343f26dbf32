package faulthook

import (
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/clock"
)

// clocks are the machine's clocks with faults. Between two changes of the
// faults both run at a constant rate.
//
// Invariant: the monotonic reading is continuous over a change, and never falls
// while rates stay above -1,000,000 ppm.
type clocks struct {
	// now is the machine's clock, with both readings.
	now func() time.Time

	mu        sync.Mutex // guards the rest. NB: held while now is read: a reading made before a change must not be put on the line after it
	faults    Faults
	changedAt time.Time   // when faults took effect, by the machine
	mono      clock.Nanos // reading of the bent monotonic clock at that time
	wallDrift clock.Nanos // by WallRatePPM before that time
}

func newClocks(now func() time.Time) *clocks { return &clocks{now: now, changedAt: now()} }

// setFaults puts faults into effect now.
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

// Monotonic is for transport.Clocks and edge.Config.
func (c *clocks) Monotonic() clock.Nanos {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.monotonicAt(c.sinceChange())
}

// Wall is for transport.Clocks. It is never negative.
func (c *clocks) Wall() clock.Millis {
	c.mu.Lock()
	defer c.mu.Unlock()
	now := c.now()
	since := now.Sub(c.changedAt)
	real := clock.Millis(now.UnixMilli())
	drift := (c.wallDrift + scale(since, c.faults.WallRatePPM)) / clock.NanosPerMilli
	return max(0, real+clock.Millis(drift)+clock.Millis(c.faults.WallOffsetMS)+c.strobe(real))
}

// strobe follows the machine's wall clock, so that processes with the same
// period disagree for all of it or not at all.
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

// scale returns ppm millionths of a span, rounded towards zero.
func scale(span time.Duration, ppm int64) clock.Nanos {
	whole, rest := int64(span)/1_000_000, int64(span)%1_000_000 // whole*ppm fits for 29 years at the largest rate
	return clock.Nanos(whole*ppm + rest*ppm/1_000_000)
}
