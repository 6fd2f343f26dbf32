package tree

import (
	"encoding/binary"
	"flag"
	"math/rand/v2"
	"slices"
	"testing"
	"unsafe"

	"github.com/tkcoord/tkcoord/internal/testing/testenv"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

var homeWalks = flag.Int("home-walks", 30, "random runs of TestHomeWalks")

// A homeWorld is a small world with one region, and the mutants that it must refute.
type homeWorld struct {
	name    string
	world   *World
	refutes []string
}

func homeWorlds() []homeWorld {
	const fixed, gcra, log = strategy.FixedWindow, strategy.GCRA, strategy.SlidingWindowLog
	slow := func(w *World) { w.Slow = true }
	atRoot := func(w *World) { w.Homes.StartsAtHome = false }
	high := func(w *World) { w.Limit = highLimit }
	short := func(w *World) { w.Window = 1 }
	long := func(w *World) { w.Homes.IsLong = true }
	world := func(name strategy.Name, b Budget, options ...func(*World)) *World {
		w := &World{Regions: 1, Limit: lowLimit, Window: 2, MaxLeaseTTL: 1, Homes: Homes{Strategy: name, StartsAtHome: true}, Budget: b}
		for _, set := range options {
			set(w)
		}
		return w
	}
	type mutants = []string
	return []homeWorld{
		{"halves", world(fixed, Budget{Requests: 2, Checks: 2, Outages: 1}),
			mutants{"not-doubled", "merge-forgets-root"}},
		{"gcra", world(gcra, Budget{Ticks: 1, Requests: 1, Checks: 2, Returns: 1}, high), mutants{"merge-uncapped"}},
		{"log", world(log, Budget{Ticks: 1, Requests: 1, Checks: 2, Returns: 1}, high, short), nil},
		{"leaky", world(strategy.Leaky, Budget{Checks: 3}), mutants{"leaky-delegated"}},
		{
			"late-return", world(fixed, Budget{Requests: 2, Checks: 1, Returns: 1}, slow),
			mutants{"earlier-return", "return-unlogged"},
		},
		{"late-delegation", world(fixed, Budget{Requests: 2, Checks: 1, Returns: 1}, slow, atRoot), mutants{"late-delegation"}},
		{"elections", world(fixed, Budget{Ticks: 2, Requests: 1, Checks: 1, Returns: 1, RootElections: 1}, short),
			mutants{"return-from-future"}},
		{
			"steps", world(gcra, Budget{Requests: 1, Checks: 1, Returns: 1, Elections: 1, Steps: 1, RootSteps: 1}),
			mutants{"home-own-clock"},
		},
		{"retries", world(fixed, Budget{Requests: 3, Attempts: 3, Returns: 1}, atRoot), mutants{"forward-unlogged"}},
		{"debits", world(fixed, Budget{Requests: 2, Checks: 1, Debits: 2}), mutants{"half-crossed"}},
		{"top-ups", world(fixed, Budget{Requests: 2, Checks: 2, Adjustments: 1}), mutants{"top-up-replaced"}},
		{"leases", world(fixed, Budget{Requests: 2, Checks: 1, Leases: 1}, atRoot), mutants{"delegated-leased"}},
		{"gcra-leases", world(gcra, Budget{Requests: 2, Checks: 1, Leases: 1}, atRoot), nil},
		{"reports", world(fixed, Budget{Ticks: 2, Requests: 2, Checks: 1}, long), nil},
		{"lowered", world(fixed, Budget{Ticks: 1, Requests: 1, Checks: 1, LimitChanges: 1}, high, short), nil},
		{"key-limit", world(gcra, Budget{Requests: 2, Checks: 2, KeyChanges: 1}), nil},
		{"redefined", world(fixed, Budget{Requests: 2, Checks: 1, Redefinitions: 1}, atRoot),
			mutants{"installed-early", "delegation-dropped"}},
		{"destroyed", world(fixed, Budget{Ticks: 1, Checks: 1, LimitChanges: 1, Destructions: 1}),
			mutants{"ceiling-ignored", "lost-half-free"}},
		{"recovered-home", world(fixed, Budget{Requests: 3, Checks: 1, Restores: 1}), mutants{"lost-home-trusted"}},
		{
			"recovered-root", world(fixed, Budget{Ticks: 2, Requests: 1, Checks: 1, RootRestores: 1}, short),
			mutants{"hold-ignores-homes"},
		},
	}
}

// G11 holds in every state of the small worlds.
func TestHomes(t *testing.T) {
	for _, h := range homeWorlds() {
		t.Run(h.name, func(t *testing.T) {
			res := explore(t, h.world)
			if !res.Complete() || res.Violation != nil {
				t.Errorf("%v\n%v", res, res.Violation)
			}
			t.Log(res)
		})
	}
}

// G11 holds on random walks through worlds with all kinds of events, which have too many states to visit.
func TestHomeWalks(t *testing.T) {
	taken, admittedAtHome := make([]int, len(homeKinds)), 0
	for seed := range testenv.Seeds(*homeWalks) {
		rnd := rand.New(rand.NewPCG(seed, 0))
		s := walk(t, randomHomeWorld(rnd), seed, rnd, taken)
		if slices.ContainsFunc(s.Central.charges(), func(x charge) bool { return x.IsAtHome }) {
			admittedAtHome++
		}
	}
	if admittedAtHome < *homeWalks/10 {
		t.Errorf("the runs say little: a home has admitted a request in %d of them, and they took the actions %v", admittedAtHome, taken)
	}
}

func randomHomeWorld(rnd *rand.Rand) *World {
	upTo := func(n int8) int8 { return int8(rnd.IntN(int(n) + 1)) }
	rarely := func(n int8) int8 { return upTo(1) * upTo(n) }
	w := &World{
		Regions: 1 + int(rarely(1)), Limit: lowLimit << upTo(1), Window: 1 << upTo(2), MaxLeaseTTL: 1 + upTo(1), Slow: upTo(2) == 0,
		Homes: Homes{Strategy: strategies[max(0, upTo(5)-2)], StartsAtHome: upTo(3) > 0, IsLong: upTo(3) == 0},
		Budget: Budget{
			Ticks: upTo(12), Requests: 60, Checks: 7, Debits: rarely(1), Attempts: 2, Adjustments: rarely(1), Returns: upTo(4),
			Elections: upTo(2), Steps: upTo(1), Outages: upTo(3), LimitChanges: rarely(2), KeyChanges: rarely(2),
		},
	}
	if upTo(3) == 0 {
		w.Leases, w.Checks = 3, 5
	} else {
		w.Redefinitions, w.RootSteps = rarely(2), rarely(2)
	}
	if upTo(1) == 0 { // See TestLostHomeAheadOfRoot.
		w.RootElections = upTo(2)
	} else {
		w.Restores, w.RootRestores, w.Destructions = upTo(1), rarely(2), rarely(1)
	}
	return w
}

// G11 assumes that the root's clock is not behind the time of a home that is lost. Otherwise the root writes the home's half off in an
// earlier window than the one in which the home has spent it.
func TestLostHomeAheadOfRoot(t *testing.T) {
	res := explore(t, &World{
		Regions: 1, Limit: lowLimit, Window: 1, MaxLeaseTTL: 1, Homes: Homes{Strategy: strategy.FixedWindow, StartsAtHome: true},
		Budget: Budget{Ticks: 4, Checks: 1, RootElections: 1, Destructions: 1},
	})
	if res.Violation == nil {
		t.Errorf("the assumption is not needed: %v", res)
	}
	t.Log(res.Violation)
}

func TestFactsHaveNoPadding(t *testing.T) {
	if fields, memory := binary.Size(facts{}), int(unsafe.Sizeof(facts{})); fields != memory {
		t.Errorf("the fields have %d bytes, and their memory %d", fields, memory)
	}
}
