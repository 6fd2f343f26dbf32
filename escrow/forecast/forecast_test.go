package forecast

import (
	"math"
	"math/rand/v2"
	"testing"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/testing/property"
)

const second = 1000 * clock.NanosPerMilli

// arrivals calls f for each request of a Poisson process with the rate perSecond, between the clock
// readings from and to.
func arrivals(r *rand.Rand, from, to clock.Nanos, perSecond float64, f func(at clock.Nanos)) {
	for at := from; ; {
		at += clock.Nanos(r.ExpFloat64() / perSecond * float64(second))
		if at >= to {
			return
		}
		f(at)
	}
}

// However often Observe is called, a Demand converges to the true rate, within the standard
// deviation that it reports.
func TestLearnsTheRate(t *testing.T) {
	r := rand.New(rand.NewPCG(1, 2))
	for _, rate := range []float64{0.5, 10, 300} {
		far := 0
		const runs = 100
		for run := range runs {
			var d Demand
			total, every := int64(0), 1+run%7
			arrivals(r, 1, 20*second, rate, func(at clock.Nanos) {
				total++
				if total%int64(every) == 0 {
					d.Observe(at, total, 2*second)
				}
			})
			d.Observe(20*second, total, 2*second)
			mean, deviation := d.Forecast(second, 2*second)
			// in seconds; less than one after an apparent change in demand
			ahead := min(1, mean/max(d.ExpectedIn(second), 1e-9))
			if math.Abs(mean-rate*ahead) > 3*deviation+1 {
				far++
			}
		}
		if far > runs/50 {
			t.Errorf("%v a second: %d of %d forecasts are more than three deviations off", rate, far, runs)
		}
	}
}

// A tenfold increase in demand is detected within a fraction of memory, and at first is not
// expected to last long.
func TestFollowsAChange(t *testing.T) {
	r := rand.New(rand.NewPCG(3, 4))
	const memory = 10 * second
	var d Demand
	total := int64(0)
	one := func(at clock.Nanos) {
		total++
		d.Observe(at, total, memory)
	}
	arrivals(r, 1, 60*second, 100, one)
	arrivals(r, 60*second, 61*second, 1000, one)
	if got := d.ExpectedIn(second); got < 400 || got > 1200 {
		t.Errorf("a second after the demand rose from 100 to 1000 a second, %.0f are expected", got)
	}
	if mean, _ := d.Forecast(memory, memory); mean > 3000 {
		t.Errorf("%.0f are expected for ten seconds, after one at this rate", mean)
	}
	arrivals(r, 61*second, 80*second, 1000, one)
	if mean, _ := d.Forecast(memory, memory); mean < 9000 || mean > 11_000 {
		t.Errorf("%.0f are expected for ten seconds, after twenty at this rate", mean)
	}
	d.Observe(83*second, total, memory)
	if got := d.ExpectedIn(second); got > 100 {
		t.Errorf("after three seconds without a request %.0f a second are expected", got)
	}
}

// The first request counts as one request per memory, not as one in the short time since it
// arrived.
func TestFirstRequest(t *testing.T) {
	var d Demand
	if d.PerWindow(second) != 0 || d.Stock(Plenty, second, second) != 0 {
		t.Error("a Demand that knows nothing expects something")
	}
	d.Observe(5, 1, second)
	if got := d.PerWindow(second); got != 1 {
		t.Errorf("after one request %d are expected in a window, want 1", got)
	}
	if got := d.PerWindow(second / 1000); got != 1 {
		t.Errorf("a demand below 1 is reported as %d, which would say that it is not known", got)
	}
}

// The safety factor decreases with the spare credits per holder, and stays within its bounds.
func TestSafetyFactor(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		credits := rapid.Custom(func(t *rapid.T) escrow.Credits {
			return escrow.Credits(
				rapid.Int64Range(0, int64(escrow.MaxCredits)).Draw(t, "credits") >> rapid.IntRange(0, 52).Draw(t, "shift"))
		})
		span := rapid.Custom(func(t *rapid.T) clock.Nanos {
			return clock.Nanos(rapid.Int64Range(0, int64(1000*second)).Draw(t, "span"))
		})
		b := Budget{
			Limit: credits.Draw(t, "limit"), Left: credits.Draw(t, "left"), Demand: credits.Draw(t, "demand"),
			Holders: rapid.Int64Range(0, 1000).Draw(t, "holders"),
		}
		rest, length, memory := span.Draw(t, "rest"), 1+span.Draw(t, "length"), 1+span.Draw(t, "memory")
		was := b.SafetyFactor(rest, length, memory)
		if !(was >= Scarce && was <= Plenty) {
			t.Fatalf("%+v: factor %v", b, was)
		}
		if b.Demand >= b.Limit && b.Demand > 0 && was != Scarce {
			t.Fatalf("%+v: factor %v though all is needed", b, was)
		}
		b.Demand += credits.Draw(t, "more demand")
		if now := b.SafetyFactor(rest, length, memory); now > was {
			t.Fatalf("%+v: factor %v, and %v with less demand", b, now, was)
		}
	})
	if got := (Budget{Limit: 1000, Left: 1000, Demand: 100, Holders: 4}).SafetyFactor(second, second, second); got != Plenty {
		t.Errorf("factor %v with ten times the demand", got)
	}
	early := Budget{Limit: 10_000, Left: 1000, Demand: 5000, Holders: 4}
	if got := early.SafetyFactor(50*second, 60*second, 10*second); got != Scarce {
		t.Errorf("factor %v when most was used in the first seconds of a long window", got)
	}
}

// No input that a holder can see produces a result that is out of range.
func TestAnyNumbers(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		var d Demand
		now, total := clock.Nanos(0), int64(0)
		span := rapid.Custom(func(t *rapid.T) clock.Nanos {
			return clock.Nanos(rapid.Int64Range(0, math.MaxInt64/8).Draw(t, "span") >> rapid.IntRange(0, 60).Draw(t, "shift"))
		})
		for range rapid.IntRange(1, 8).Draw(t, "times") {
			now += span.Draw(t, "pass") / 8
			total += rapid.Int64Range(-1, int64(escrow.MaxCredits)).Draw(t, "more")
			memory, rest := 1+span.Draw(t, "memory"), span.Draw(t, "rest")
			d.Observe(now, total, memory)
			low, high := d.Stock(Scarce, rest, memory), d.Stock(Plenty, rest, memory)
			for _, n := range []escrow.Credits{low, high, d.PerWindow(rest), d.ReorderPoint(rest, 2)} {
				if n < 0 || n > escrow.MaxCredits {
					t.Fatalf("%+v: %d credits", d, n)
				}
			}
			if low > high {
				t.Fatalf("%+v: holds %d when credits are scarce, and %d when there are plenty", d, low, high)
			}
		}
	})
}

// One large request does not count as steady demand, and no credits are held for a repeat while
// they are scarce.
func TestLargeRequests(t *testing.T) {
	var one, many Demand
	one.ObserveRequest(800)
	one.Observe(second, 0, 10*second)
	one.Observe(second+second/50, 800, 10*second)
	many.Observe(second, 0, 10*second)
	many.Observe(second+second/50, 800, 10*second)
	if a, b := one.Stock(Scarce, 50*second, 10*second), many.Stock(Scarce, 50*second, 10*second); a != 0 || b < 400 {
		t.Errorf("after one request for 800 credits %d are held, after 800 requests %d", a, b)
	}
}

func TestDecay(t *testing.T) {
	for x := 1e-15; x < 100; x *= 1.1 {
		if got, want := decay(x), -math.Expm1(-x); math.Abs(got/want-1) > 1e-9 {
			t.Errorf("faded(%g) = %g, want %g", x, got, want)
		}
	}
}
