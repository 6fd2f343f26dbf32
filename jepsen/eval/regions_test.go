package eval

import (
	"slices"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/clock"
)

func play(t *testing.T, s RegionCase, r Rule) RootResult {
	t.Helper()
	res, err := RunRegionCase(s, r)
	if err != nil || res.Over > 0 {
		t.Fatalf("%+v: %+v, %v", s, res, err)
	}
	return res
}

// Regions use the budget at any skew, with fewer trips to the root than the 38 in each window that
// ThrottleKit published as its best. Few requests wait for the root.
func TestRegions(t *testing.T) {
	for _, skew := range []float64{0, 0.5, 1} {
		s := spread(300, skew)
		nodes := s
		nodes.Edges = s.Regions
		for _, r := range []RootResult{play(t, s, Rule{}), play(t, nodes, BatchOf(8))} {
			if r.Used < enough || r.Trips >= 38 || r.Waited > 0.04 {
				t.Errorf("skew %v: %+v", skew, r)
			}
		}
	}
}

// A region gives back what it holds when its demand is gone.
func TestDemandMoves(t *testing.T) {
	s := spread(1000, 1)
	s.Moves, s.Edges, s.Windows = true, s.Regions, warmUp+6
	if r := play(t, s, BatchOf(8)); r.Used < 0.98 {
		t.Errorf("%+v", r)
	}
}

func TestRootLoadWithManyEdges(t *testing.T) {
	s := spread(3000, 0.5)
	s.Windows = warmUp + 2
	few := play(t, s, Rule{})
	s.Edges *= 100 // each has two or three requests in a window
	if many := play(t, s, Rule{}); many.Trips > 2*few.Trips || many.Exchanges < 10*few.Exchanges {
		t.Errorf("with few edges %+v, with many %+v", few, many)
	}
}

// node is the rule of a node under a federated policy.
var node = Rule{Batch: 8, ShrinkWhenScarce: true}

// newKey plays the first two windows of a key in three regions, as tkjepsen regions does on real
// processes. drive makes the requests of one window, at once or later.
func newKey(t *testing.T, s RegionCase, r Rule, drive func(c *regionSimulation, regions []int)) RootResult {
	s.Window, s.Windows = 5*time.Second, warmUp+2
	c, err := newCountry(s, r)
	if err != nil {
		t.Fatal(err)
	}
	all := int(s.Load * float64(s.Limit))
	cold := int(float64(all) * (1 - s.Skew) / 3)
	regions := slices.Concat(make([]int, all-2*cold), slices.Repeat([]int{1}, cold), slices.Repeat([]int{2}, cold))
	for w := warmUp; w < s.Windows; w++ {
		c.after(clock.Nanos(w)*clock.Nanos(s.Window), func() { drive(c, regions) })
	}
	c.run(func(int) (clock.Nanos, bool) { return clock.Nanos(time.Hour), false })
	return c.result()
}

// inTurn is the driver of ThrottleKit: one request after the other, and one region after the other.
func inTurn(c *regionSimulation, regions []int) {
	var next func()
	next = func() {
		if len(regions) > 0 {
			c.request(regions[0], func() { c.after(c.way()/4, next) })
			regions = regions[1:]
		}
	}
	c.after(100*clock.NanosPerMilli, next)
}

func atRandom(c *regionSimulation, regions []int) {
	for _, r := range regions {
		c.after(clock.Nanos(c.rnd.Int64N(int64(c.Window))), func() { c.request(r+3*c.rnd.IntN(3), func() {}) })
	}
}

// The limit is used from the first window of a key on, with fewer trips than ThrottleKit published.
func TestNewKey(t *testing.T) {
	const seeds = 6
	for name, driver := range map[string]struct {
		drive func(*regionSimulation, []int)
		load  float64
		rule  Rule
	}{"in turn": {inTurn, 1, node}, "at random": {atRandom, 1.2, node}, "edges": {atRandom, 1.2, Rule{}}} {
		for _, skew := range []float64{0, 0.75, 1} {
			s, used, trips := spread(300, skew), 0.0, 0.0
			s.Edges, s.Load, s.RoundTrip, s.RootRoundTrip = 9, driver.load, 3*time.Millisecond, 4*time.Millisecond
			for s.Seed = range seeds {
				r := newKey(t, s, driver.rule, driver.drive)
				used, trips = used+r.Used/seeds, trips+r.Trips/seeds
				if r.Over > 0 {
					t.Fatalf("%+v: %+v", s, r)
				}
			}
			if used < 0.995 || trips >= 38 {
				t.Errorf("%s, skew %v: %.4f used with %.1f trips in a window", name, skew, used, trips)
			}
		}
	}
}

// A key that is used up makes a region try again only a few times, and its requests do not wait long for that.
func TestRetriesEnd(t *testing.T) {
	for far, longest := range map[time.Duration]time.Duration{4: 200, 300: 700} {
		s := spread(300, 0)
		s.Edges, s.RootRoundTrip = 3, far*time.Millisecond
		denied := 0
		newKey(t, s, node, func(c *regionSimulation, _ []int) {
			for range s.Limit {
				c.after(100*clock.NanosPerMilli, func() { c.request(0, func() {}) })
			}
			c.after(3000*clock.NanosPerMilli, func() {
				came := c.now
				c.request(1, func() {
					denied++
					if time.Duration(c.now-came) > longest*time.Millisecond {
						t.Errorf("%v from the root: a denial took %v", s.RootRoundTrip, time.Duration(c.now-came))
					}
				})
			})
		})
		if denied != 2 {
			t.Errorf("%v from the root: %d of 2 requests were decided", s.RootRoundTrip, denied)
		}
	}
}
