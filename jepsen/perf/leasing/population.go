package leasing

import (
	"time"

	"github.com/tkcoord/tkcoord/clock"
)

// A population is the Traffic of users who come and go, and who stay far below their limits.
type population struct {
	name string
	// warmUp is the number of minutes after which the share of the users who have a home is stable.
	warmUp int
	// begin schedules the first events.
	begin func(*simulation)
}

func (p population) String() string { return p.name }

func (p population) start(t *simulation) { p.begin(t) }

var (
	// The user of rank n sends 20/n requests a minute.
	apiUsers = population{"API users", 150, func(t *simulation) {
		for rank := 1; rank <= 2000; rank++ {
			t.repeatAtRandom(time.Duration(rank)*time.Minute/20, func() { t.request(t.random.IntN(t.Edges), userKey(rank), 1) })
		}
	}}

	webVisitors = population{"Web visitors", 20, func(t *simulation) {
		t.repeatAtRandom(time.Minute/30, func() { t.continueVisit(userKey(t.random.IntN(60_000))) })
	}}
)

// randomPause returns an exponentially distributed duration with the given mean.
func (t *simulation) randomPause(mean time.Duration) clock.Nanos {
	return clock.Nanos(t.random.ExpFloat64() * float64(mean))
}

// repeatAtRandom calls do at independent random times, whose mean distance is interval.
func (t *simulation) repeatAtRandom(interval time.Duration, do func()) {
	t.after(t.randomPause(interval), func() {
		do()
		t.repeatAtRandom(interval, do)
	})
}

// continueVisit sends the three requests of a page. In five of six cases it schedules another page, for 40 s later on average.
func (t *simulation) continueVisit(key string) {
	for i := range clock.Nanos(3) {
		at := t.random.IntN(t.Edges)
		t.after(i*10*clock.NanosPerMilli, func() { t.request(at, key, 1) })
	}
	if t.random.IntN(6) > 0 {
		t.after(clock.Nanos(time.Second)+t.randomPause(39*time.Second), func() { t.continueVisit(key) })
	}
}

// populationCases returns each population in a region that is cut off, first without a fallback and then with one.
func populationCases() (all []Case) {
	for _, p := range []population{apiUsers, webVisitors} {
		for _, fallback := range []int{0, 50} {
			all = append(all, Case{
				Traffic: p, Edges: 3, Limit: 100, Window: time.Minute, WarmUp: p.warmUp, Windows: 15, RoundTrip: usualRoundTrip,
				Regions: 1, RootRoundTrip: 150 * time.Millisecond, Cut: 15 * time.Minute, Fallback: fallback, Seed: 1,
			})
		}
	}
	return all
}
