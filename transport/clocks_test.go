package transport

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

var testCadence = escrow.Cadence{Kind: escrow.Fixed, Period: 1000}

// A testClock is a cluster clock over clocks that the test sets.
type testClock struct {
	*ClusterClock
	mono, wall atomic.Int64 // ns, ms
}

func newTestClock() *testClock {
	c := &testClock{}
	c.ClusterClock = NewClusterClock(Clocks{
		Monotonic: func() clock.Nanos { return clock.Nanos(c.mono.Load()) },
		Wall:      func() clock.Millis { return clock.Millis(c.wall.Load()) },
	})
	c.SetRates(clock.DefaultRates())
	return c
}

// pass advances real time by ms.
func (c *testClock) pass(ms clock.Millis) {
	c.mono.Add(int64(ms) * clock.NanosPerMilli)
	c.wall.Add(int64(ms))
}

// A leader issues stamps that are never committed, loses leadership to a node whose clock lags, and
// becomes the leader again. It must continue from the other node's clock. If it continued from its
// own last stamp, the cluster clock would run faster than real time, and edges with leases from the
// other leader would spend credits of a window that has ended.
func TestClockForgetsStampsOfAnEarlierTerm(t *testing.T) {
	c := newTestClock()
	c.RecordApplied(10_000)
	c.BecomeLeader()
	c.pass(1000)
	if got := c.Stamp(); got != 11_000 {
		t.Fatalf("Stamp = %d, want 11000", got)
	}
	c.BecomeFollower()
	c.pass(10)
	c.RecordApplied(10_700) // by a leader that was late by 310 ms
	c.pass(10)
	c.BecomeLeader()
	if got := c.Stamp(); got != 10_710 {
		t.Errorf("Stamp = %d, want 10710: 10 ms after 10700", got)
	}
	c.pass(5)
	if got := c.Stamp(); got != 10_715 {
		t.Errorf("Stamp = %d, want 10715", got)
	}
}

// steering runs ClusterClock.steer under testing/synctest. The median wall clock is this process's
// wall clock, and a step is applied immediately unless steered.failing is set.
func steering(t *testing.T, f func(c *testClock, run func(time.Duration), did *steered)) {
	synctest.Test(t, func(t *testing.T) {
		c, did := newTestClock(), &steered{}
		c.RecordApplied(1_000_000)
		c.BecomeLeader()
		c.wall.Store(1_000_000)
		ctx, cancel := context.WithCancel(t.Context())
		ended := make(chan error, 1)
		go func() {
			ended <- c.steer(ctx, time.Second,
				func() (clock.Millis, bool) { return c.WallOffset(), !did.silent.Load() },
				did.idle.Load,
				func() bool { return false },
				func(_ context.Context, to clock.Millis) {
					did.steps.Add(1)
					if !did.failing.Load() {
						c.RecordApplied(to)
					}
				},
				func(ahead clock.Millis) { did.ahead.Store(int64(ahead)) })
		}()
		synctest.Wait()
		f(c, func(d time.Duration) {
			for range d / time.Second {
				c.pass(1000)
				time.Sleep(time.Second)
				synctest.Wait()
			}
		}, did)
		cancel()
		if err := <-ended; err != nil {
			t.Errorf("steer = %v", err)
		}
	})
}

// steered records what steer did, and holds the conditions that the test sets for it.
type steered struct {
	steps, ahead    atomic.Int64
	silent, failing atomic.Bool // no majority answers; steps fail
	idle            atomic.Bool // the state machine is idle
}

func TestSteerStepsOnce(t *testing.T) {
	steering(t, func(c *testClock, run func(time.Duration), did *steered) {
		c.wall.Add(3_600_000)
		run(time.Minute)
		if n := did.steps.Load(); n != 1 {
			t.Errorf("%d steps, want 1", n)
		}
		if off := c.WallOffset(); off < -1 || off > 1 {
			t.Errorf("%d ms from the wall clock after the step", off)
		}
	})
}

// Wall clocks that are all wrong for two seconds cause no step. If consecutive measurements all
// show a lag but disagree on its size, the clock steps by the smallest lag.
func TestSteerWantsAgreement(t *testing.T) {
	const tenDays = 10 * 86_400_000
	steering(t, func(c *testClock, run func(time.Duration), did *steered) {
		for _, idle := range []bool{false, true} {
			did.idle.Store(idle)
			c.wall.Add(tenDays)
			run(2 * time.Second)
			c.wall.Add(-tenDays)
			run(time.Minute)
			if n := did.steps.Load(); n != 0 {
				t.Fatalf("idle %v: %d steps after the clocks were wrong for 2 s", idle, n)
			}
		}
		c.wall.Add(2000)
		run(time.Second)
		c.wall.Add(tenDays)
		run(3 * time.Second)
		c.wall.Add(-tenDays)
		run(time.Second)
		if off := c.WallOffset(); did.steps.Load() != 1 || off < -2 || off > 2 {
			t.Errorf("%d steps, %d ms from the wall clock; want one, by the 2 s that all rounds found", did.steps.Load(), off)
		}
	})
}

// The clock of an idle cluster is stepped at a smaller lag, but not for a few milliseconds.
func TestSteerStepsIdleCluster(t *testing.T) {
	steering(t, func(c *testClock, run func(time.Duration), did *steered) {
		did.idle.Store(true)
		c.wall.Add(600)
		run(stepRounds * time.Second)
		if off := c.WallOffset(); did.steps.Load() != 1 || off < -1 || off > 1 {
			t.Errorf("%d steps, %d ms from the wall clock, want 1 and none", did.steps.Load(), off)
		}
		c.wall.Add(40)
		run(2 * stepRounds * time.Second)
		if did.steps.Load() != 1 {
			t.Errorf("a step for 40 ms")
		}
	})
}

// A step that could not be proposed is tried again; it is no reason to give
// leadership up.
func TestSteerTriesAgain(t *testing.T) {
	steering(t, func(c *testClock, run func(time.Duration), did *steered) {
		did.failing.Store(true)
		c.wall.Add(5000)
		run((stepRounds + 2) * time.Second)
		did.failing.Store(false)
		run(3 * time.Second)
		if off := c.WallOffset(); did.steps.Load() != 4 || off < -1 || off > 1 {
			t.Errorf("%d steps, %d ms from the wall clock; want the fourth to have worked", did.steps.Load(), off)
		}
	})
}

func TestSteerSlews(t *testing.T) {
	for _, by := range []clock.Millis{-10_000, -400, 400, 1000} {
		steering(t, func(c *testClock, run func(time.Duration), did *steered) {
			before := c.Stamp()
			c.wall.Add(int64(by))
			run(100 * time.Second)
			moved := c.Stamp() - before - 100_000
			most := clock.Millis(50) // 500 ppm of 100 s
			if did.steps.Load() != 0 || moved*by < 0 || moved < -most || moved > most || moved == 0 {
				t.Errorf("wall clock moved by %d ms: the clock gained %d ms with %d steps, want at most 50 in the same direction, slewed",
					by, moved, did.steps.Load())
			}
			if ahead := did.ahead.Load(); by < 0 && ahead < int64(-by-50) {
				t.Errorf("told that the clock is %d ms ahead, want %d", ahead, -by)
			}
		})
	}
}

// Without responses from a majority, steering leaves the clock unchanged.
func TestSteerWithoutMajority(t *testing.T) {
	steering(t, func(c *testClock, run func(time.Duration), did *steered) {
		did.silent.Store(true)
		c.wall.Add(3_600_000)
		run(time.Minute)
		if now := c.Stamp(); did.steps.Load() != 0 || did.ahead.Load() != 0 || now != 1_060_000 {
			t.Errorf("clock %d after a minute, %d steps; want 1060000 and none", now, did.steps.Load())
		}
	})
}

func TestMedian(t *testing.T) {
	for _, tt := range []struct {
		lags []clock.Millis
		want clock.Millis
	}{
		{[]clock.Millis{7}, 7},
		{[]clock.Millis{9000, 1}, 1}, // half of the clocks must agree before it moves forward
		{[]clock.Millis{9000, 1, 2}, 2},
		{[]clock.Millis{-9000, 8000, 1, 2}, 1},
	} {
		if got := median(tt.lags); got != tt.want {
			t.Errorf("median(%v) = %d, want %d", tt.lags, got, tt.want)
		}
	}
}
