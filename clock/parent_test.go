package clock

import (
	"testing"

	"github.com/tkcoord/tkcoord/internal/testing/testenv"
)

// Lemma 3 holds when the clocks of two leaders run at the extremes that the rates allow. The test
// also checks that the bounds are nearly reached, so they are tight.
func TestBoundsOfAnotherClock(t *testing.T) {
	rnd := testenv.Rand(0)
	for _, r := range []Rates{{}, DefaultRates(), {Drift: 100_000}, {Slew: 100_000}, {MaxRate, MaxRate}} {
		leader := func(sign PPM) func(real Nanos) Millis {
			var s Source
			s.RecordApplied(1_000_000, 0)
			s.BecomeLeader()
			s.Steer(Millis(sign*MaxRate), r.Slew, 0)
			phase := Nanos(rnd.Int64N(NanosPerMilli))
			return func(real Nanos) Millis { return s.At(phase + real*Nanos(million+sign*r.Drift)/million) }
		}
		above, below := MaxInstant, MaxInstant
		for range 20_000 {
			fast, slow := leader(1), leader(-1)
			from := Nanos(rnd.Int64N(1e9))
			to := from + Nanos(rnd.Int64N(1<<rnd.IntN(40)))
			long, short := fast(to)-fast(from), slow(to)-slow(from)
			above, below = min(above, r.MaxElapsed(short)-long), min(below, short-r.MinElapsed(long))
		}
		if above < 0 || above > 1 || below != 0 {
			t.Errorf("%+v: Most is at least %d ms above the other clock, Least %d below; want 0 or 1, and 0", r, above, below)
		}
		if r.MaxElapsed(MaxInstant) < MaxInstant || r.MinElapsed(-5) != 0 {
			t.Errorf("%+v: the ends of the range are %d and %d", r, r.MaxElapsed(MaxInstant), r.MinElapsed(-5))
		}
	}
}
