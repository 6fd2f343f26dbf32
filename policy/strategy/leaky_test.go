package strategy

import "testing"

func TestLeakyBucket(t *testing.T) {
	l := LeakyBucket{t: 1000.0 / 3, maxQueue: 1000} // a unit every 333.3 ms
	const t0 = 1_700_000_000_000
	var s State
	for i, step := range []struct {
		at   int64
		cost float64
		want LeakyResult
	}{
		{0, 1, LeakyResult{true, 0, 0}},
		{0, 1, LeakyResult{true, 334, 0}},
		{0, 1, LeakyResult{true, 667, 0}},
		{0, 1, LeakyResult{true, 1000, 0}},
		{0, 1, LeakyResult{false, 0, 334}},
		{0, 5, LeakyResult{false, 0, 334}}, // and nothing was put into the queue
		{333, 1, LeakyResult{false, 0, 1}},
		{334, 9, LeakyResult{true, 1000, 0}}, // the queue is measured before the request
		{3000, 1, LeakyResult{false, 0, 334}},
		{2000, 1, LeakyResult{false, 0, 1334}}, // the clock ran back
		{4333, 1, LeakyResult{true, 1, 0}},
		{9000, 1, LeakyResult{true, 0, 0}},
		{9000, 0, LeakyResult{}},
	} {
		before := s
		if got := l.Check(&s, t0+step.at, step.cost); got != step.want {
			t.Errorf("step %d: %+v, want %+v", i, got, step.want)
		}
		if !step.want.Admitted && s != before {
			t.Errorf("step %d changed the state", i)
		}
	}
	exact := LeakyBucket{t: 1, maxQueue: 1}
	s = State{}
	for i, want := range []LeakyResult{{true, 0, 0}, {true, 1, 0}, {false, 0, 1}} { // a delay of just maxQueue is admitted
		if got := exact.Check(&s, t0, 1); got != want {
			t.Errorf("request %d at once: %+v, want %+v", i, got, want)
		}
	}
}
