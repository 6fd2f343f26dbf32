package escrow

import (
	"testing"

	"github.com/tkcoord/tkcoord/clock"
)

func TestPace(t *testing.T) {
	// A phase sends a burst of requests at each of its steps.
	type phase struct {
		steps, burst int
		pause        clock.Millis
		endsBusy     bool
	}
	busy := phase{320, 1, 10, true}
	for name, phases := range map[string][]phase{
		"just below the rate":         {{4000, 1, 22, false}},
		"at the rate":                 {{152, 1, 20, true}},
		"a page every second":         {{100, 30, 1000, false}},
		"a large burst":               {{3, 1, 300, false}, {95, 100, 10, false}, {20, 1, 300, false}},
		"seconds with pauses between": {{190, 1, 10, false}, {2, 1, 1000, false}, {190, 1, 10, false}},
		"slower, but still busy":      {busy, {1000, 1, 35, true}},
		"a short pause":               {busy, {1, 0, 2000, true}, {1000, 1, 10, true}},
		"slow again":                  {busy, {200, 1, 50, false}, {4000, 1, 22, false}, busy},
		"silent":                      {busy, {2, 0, 5000, false}},
	} {
		var p Pace
		now := 100 * second
		for i, x := range phases {
			for range x.steps {
				now += clock.Nanos(x.pause) * clock.NanosPerMilli
				wasBusy := p.IsBusy()
				p.Add(now, 0)
				for range x.burst {
					p.Add(now, 1)
				}
				if p.IsBusy() != wasBusy && p.IsBusy() != x.endsBusy {
					t.Errorf("%s: in phase %d, IsBusy has become %v", name, i, p.IsBusy())
				}
			}
			if p.IsBusy() != x.endsBusy {
				t.Errorf("%s: after phase %d, IsBusy = %v", name, i, p.IsBusy())
			}
		}
	}
}
