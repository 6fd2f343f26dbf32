package leasing

import (
	"fmt"
	"math"
	"math/rand/v2"

	"github.com/tkcoord/tkcoord/clock"
)

// A Shape determines how the demand for a budget is distributed over edges and time.
type Shape string

// Shapes of demand. Requests cost 1 and come at random.
const (
	Even  Shape = "even"  // all edges have the same
	Zipf  Shape = "zipf"  // the second edge has half of the first, the third a third, and so on
	Hot   Shape = "hot"   // one edge has nine tenths
	Drift Shape = "drift" // as zipf, and edges change their places every 1.3 windows
	Burst Shape = "burst" // each edge is busy a fifth of the time, for a quarter of a window on average
)

// Shapes lists them all.
var Shapes = []Shape{Even, Zipf, Hot, Drift, Burst}

// A BusyKey is the Traffic of one key.
type BusyKey struct {
	Shape Shape
	Load  float64 // Load is the demand of all edges, as a fraction of the limit.
}

func (k BusyKey) String() string {
	return fmt.Sprintf("%s demand of %v times the limit", k.Shape, k.Load)
}

func (k BusyKey) start(t *simulation) { t.startArrivals(k.arrivals(t)) }

// An arrivalFunc returns the time until the next request at an edge. If isRequest is false, no request
// arrives before that time, and the function must be called again then.
type arrivalFunc func(edge int) (wait clock.Nanos, isRequest bool)

// startArrivals schedules the requests of one key, with a cost of 1, at all edges.
func (t *simulation) startArrivals(next arrivalFunc) {
	for i := range t.edges {
		var arrive func()
		isRequest := false
		arrive = func() {
			if isRequest {
				t.request(i, "all", 1)
			}
			var wait clock.Nanos
			wait, isRequest = next(i)
			t.after(wait, arrive)
		}
		arrive()
	}
}

func (k BusyKey) arrivals(t *simulation) arrivalFunc {
	s, window := k.Shape, float64(t.Window)
	perWindow := k.Load * float64(t.Limit)
	shares := s.shares(t.Edges, t.random)
	wait := func(share float64) clock.Nanos {
		return clock.Nanos(min(t.random.ExpFloat64()*window/(perWindow*share), math.MaxInt64/4))
	}
	switch s {
	case Drift:
		const every = 1.3
		return func(i int) (clock.Nanos, bool) {
			turn := int(float64(t.now) / (every * window))
			change := clock.Nanos(every*window*float64(turn+1)) + 1 - t.now
			if d := wait(shares[(i+turn*t.Edges/3)%t.Edges]); d < change {
				return d, true
			}
			return change, false // requests have no memory: its next one is drawn again
		}
	case Burst:
		const part = 5 // of the time it is silent for the other parts
		busy := make([]clock.Nanos, t.Edges)
		spell := func() clock.Nanos { return clock.Nanos(t.random.ExpFloat64() * window / 4) }
		for i := range busy {
			if t.random.IntN(part) == 0 {
				busy[i] = spell()
			}
		}
		return func(i int) (clock.Nanos, bool) {
			if d := wait(part * shares[i]); t.now+d < busy[i] {
				return d, true
			}
			silent := max(0, busy[i]-t.now) + (part-1)*spell()
			busy[i] = t.now + silent + spell()
			return silent, false
		}
	}
	return func(i int) (clock.Nanos, bool) { return wait(shares[i]), true }
}

// shares returns which part of the demand each edge has. They sum up to 1.
func (s Shape) shares(edges int, rnd *rand.Rand) []float64 {
	shares := make([]float64, edges)
	sum := 0.0
	for i := range shares {
		switch {
		case s == Zipf || s == Drift:
			shares[i] = 1 / float64(i+1)
		case s == Hot && i == 0 && edges > 1:
			shares[i] = 9 * float64(edges-1)
		default:
			shares[i] = 1
		}
		sum += shares[i]
	}
	for i := range shares {
		shares[i] /= sum
	}
	rnd.Shuffle(edges, func(i, j int) { shares[i], shares[j] = shares[j], shares[i] })
	return shares
}
