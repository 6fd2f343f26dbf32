package eval

import "testing"

func play(t *testing.T, s Spread, r Rule) RootResult {
	t.Helper()
	res, err := RunSpread(s, r)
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
