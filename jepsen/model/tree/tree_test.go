package tree

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/internal/testing/testenv"
	"github.com/tkcoord/tkcoord/jepsen/model"
)

var walks = flag.Int("walks", 100, "random runs of TestWalks")

// Each shortcut breaks a promise, and without it the same world keeps both.
func TestRefutations(t *testing.T) {
	for _, r := range Refutations() {
		t.Run(string(r.Rule), func(t *testing.T) {
			broken := explore(t, r.World(r.Rule))
			if broken.Violation == nil || !strings.HasPrefix(broken.Violation.Violation, r.Breaks) {
				t.Fatalf("want that it breaks %s: %v\n%v", r.Breaks, broken, broken.Violation)
			}
			intact := explore(t, r.World(Intact))
			if !intact.Complete() || intact.Violation != nil {
				t.Errorf("with the rule: %v\n%v", intact, intact.Violation)
			}
			t.Logf("%d steps; with the rule %v", len(broken.Violation.Path.Actions), intact)
		})
	}
}

// keyWorlds returns small worlds in which the key has a limit of its own.
func keyWorlds() map[string]*World {
	return map[string]*World{
		"recalls":  {Regions: 1, Limit: 1, Window: 1, MaxLeaseTTL: 2, Budget: Budget{Requests: 2, Returns: 1, KeyChanges: 1}},
		"recovery": {Regions: 1, Limit: 2, Plan: 1, Window: 1, MaxLeaseTTL: 1, Budget: Budget{Ticks: 2, RootRestores: 1}},
	}
}

// A key's own limit and its adjustments hold for the root and a region together.
func TestKeys(t *testing.T) {
	for name, w := range keyWorlds() {
		t.Run(name, func(t *testing.T) {
			res := explore(t, w)
			if !res.Complete() || res.Violation != nil {
				t.Errorf("%v\n%v", res, res.Violation)
			}
			t.Log(res)
		})
	}
}

func explore(t *testing.T, w *World) *model.Result {
	t.Helper()
	if err := w.Validate(); err != nil {
		t.Fatal(err)
	}
	o := model.DefaultOptions()
	o.MaxStates = 500_000
	res, err := model.Explore(t.Context(), w, o)
	if err != nil {
		t.Fatal(err)
	}
	return res
}

// The period is corrected in the instant in which a window opens, so the window outlasts the return of its
// last lease. The model once counted the checks of that window in the next one.
func TestCheckInARevokedWindow(t *testing.T) {
	w := &World{Regions: 1, Limit: 2, Window: 4, MaxLeaseTTL: 3, Budget: Budget{Ticks: 1, Returns: 1, Corrections: 1, KeyChanges: 1}}
	w.Init(func(s *State) {
		for _, name := range []string{"lease", "correct", "return", "tick", "check", "check", "check"} {
			must(w.Apply(s, model.Act(uint8(slices.Index(w.Kinds(), name)), root)))
			must(w.Check(s))
		}
		if revoked := s.Spent[0]; revoked.Start != int32(begin) || revoked.Credits != 2 {
			t.Errorf("the checks are counted as %v, want 2 in the window at %d", s.Spent, begin)
		}
	})
}

// A recovery hold that resumes reports the time of the recovery as the start of its window. The model once recorded a
// block at that time, and so forbade the credits that were leased between the two holds.
func TestBlockInAResumedHold(t *testing.T) {
	w := &World{Regions: 1, Limit: 2, Window: 1, MaxLeaseTTL: 1, Budget: Budget{Ticks: 3, Requests: 2, RootRestores: 1, KeyChanges: 1}}
	w.Init(func(s *State) {
		act := func(cluster uint32, names ...string) {
			for _, name := range names {
				must(w.Apply(s, model.Act(uint8(slices.Index(w.Kinds(), name)), cluster)))
				must(w.Check(s))
			}
		}
		act(root, "save", "restore", "tick", "tick", "tick", "lease", "lease")
		act(1, "sample", "sample")
		leased, hold := s.Clusters[root].Edge, s.rootResponse().Window
		if leased.Granted == 0 || int32(hold.Start) >= leased.Start {
			t.Fatalf("the edge has %+v, and the root reports %v; want a lease, and a hold that starts before its window", leased, hold)
		}
		act(root, "block")
	})
}

// With two regions and all faults together there are too many states to visit. So it takes random ways.
func TestWalks(t *testing.T) {
	taken, spent := make([]int, len(kinds)), 0
	for seed := range testenv.Seeds(*walks) {
		rnd := rand.New(rand.NewPCG(seed, 0))
		upTo := func(n int8) int8 { return int8(rnd.IntN(int(n) + 1)) }
		w := &World{Regions: 2, Deep: seed%3 == 0, Limit: 2 << upTo(1), Window: 2 + upTo(3), MaxLeaseTTL: 1 + upTo(3),
			Slow: upTo(1) == 1, Budget: Budget{
				Ticks: 14, Requests: 60, Returns: upTo(8), Elections: upTo(3), RootElections: upTo(2), Steps: upTo(1), RootSteps: upTo(2),
				Corrections: upTo(2), Outages: upTo(4), Restores: upTo(1), RootRestores: upTo(1),
			}}
		w.KeyChanges = upTo(maxKeyChanges)
		spent += int(walk(t, w, seed, rnd, taken).Clusters[2].Edge.Granted)
	}
	if slices.Contains(taken, 0) || spent < *walks/10 {
		t.Errorf("the runs say little: they took %v of %v, and the edges of b ended with %d credits", taken, new(World).Kinds(), spent)
	}
}

// walk takes 200 random actions in a world, counts them by their kind in taken, and returns the last state.
func walk(t *testing.T, w *World, seed uint64, rnd *rand.Rand, taken []int) (s *State) {
	t.Helper()
	must(w.Validate())
	w.Init(func(first *State) { s = first })
	first, firstFault := *s, uint8(slices.Index(w.Kinds(), "elect"))
	for path := []model.Action(nil); len(path) < 200; {
		all := w.Actions(nil, s)
		a := all[rnd.IntN(len(all))]
		// Faults would otherwise all happen at the beginning, and checks at the root would keep the key from its home.
		name := w.kinds()[a.Kind()].name
		usesRoot := a.Arg() == root && name != "tick" || name == "forward"
		if (a.Kind() >= firstFault || w.hasHomes() && (usesRoot || name == "sweep")) && rnd.IntN(6) > 0 {
			continue
		}
		taken[a.Kind()]++
		path = append(path, a)
		if violation := take(s, a); violation != nil {
			t.Errorf("seed %d, limit %d, window %d, %+v: %v\n%s", seed, w.Limit, w.Window, w.Homes, violation, shortStory(&first, path))
			break
		}
	}
	return s
}

// take applies an action to s, and returns the violation that it causes, or nil.
func take(s *State, a model.Action) (violation any) {
	defer func() { violation = recover() }()
	must(s.w.Apply(s, a))
	must(s.w.Check(s))
	return nil
}

// shortStory describes a path that ends in a violation, without the actions that a violation does not need.
func shortStory(first *State, path []model.Action) string {
	tell := func(path []model.Action) (story string) { // or "" if the path has no violation
		s := *first
		for _, a := range path {
			if !slices.Contains(s.w.Actions(nil, &s), a) {
				continue
			}
			violation := take(&s, a)
			story += s.w.Label(a) + ": " + s.String() + "\n"
			if violation != nil {
				return fmt.Sprint(story, violation)
			}
		}
		return ""
	}
	for range 2 {
		for i := len(path) - 1; i >= 0; i-- {
			if shorter := slices.Concat(path[:i], path[i+1:]); tell(shorter) != "" {
				path = shorter
			}
		}
	}
	return tell(path)
}
