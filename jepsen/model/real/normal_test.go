package real

import (
	"bytes"
	"fmt"
	"maps"
	"slices"
	"testing"

	"github.com/tkcoord/tkcoord/internal/testing/property"
	"github.com/tkcoord/tkcoord/jepsen/model"
	"pgregory.net/rapid"
)

// busy returns worlds in which everything can happen, one for each traffic and some
// more. There is room for many messages: when a message that a normal form has
// dropped takes a place, another one may be lost for it, which normal forms do not
// need.
func busy() map[string]World {
	worlds := make(map[string]World)
	for _, name := range Traffics() {
		w := CICalls()
		switch name {
		case "leases":
			w = CI()
			w.Wants, w.Returns, w.Lengths, w.Delete = []int{0, 1, 2}, 2, []int{7, 10}, true
		case "pools":
			w = Pools()
		case "blocks":
			w = Blocks()
		case "recalls":
			w = Recalls()
			w.Clients = 2
		case "keys":
			w = Keys()
			w.Clients, w.Leaders, w.KeyChanges, w.Debits = 2, 2, 9, []int{1, 2}
		case "buckets":
			w = Buckets()
		case "pending":
			w = Pending()
			w.Leaders, w.Exchanges, w.Reservations, w.KeyChanges, w.KeyActions = 2, 9, 2, 1, []string{"reset"}
		}
		w.Traffic, w.Clocks, w.Requests, w.Responses = []string{name}, AllClocks, 4, 4
		w.Any, w.Duplicates, w.Limit, w.Limits, w.Windows = 9, 0, 2, []int{1, 2, 3}, 2
		worlds[name] = w
	}
	idle, slewed := worlds["leases"], worlds["leases"]
	idle.Idle, idle.Restores, idle.Forgeries = 6, 9, 9
	slewed.Slew, slewed.Pipeline = 250_000, 2
	writeOffs := worlds["keys"]
	writeOffs.Idle = 1
	worlds["idle"], worlds["slewed"], worlds["write-offs"] = idle, slewed, writeOffs
	return worlds
}

// inBusy runs a property in each busy world.
func inBusy(t *testing.T, check func(*rapid.T, World)) {
	for name, w := range busy() {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			if err := w.Validate(); err != nil {
				t.Fatal(err)
			}
			property.Check(t, func(t *rapid.T) { check(t, w) })
		})
	}
}

// copyOf returns s by way of its bytes, in w.
func copyOf(w *World, s *state) *state {
	c := w.with(s.drivers)
	if err := w.Decode(c, w.Encode(nil, s)); err != nil {
		panic(err)
	}
	return c
}

// successors returns the normal forms of what may come after s, s itself among
// them, with the action that leads there.
func successors(w *World, s *state) map[string]model.Action {
	next := map[string]model.Action{normalBytes(w, s): model.Act(tick, 0)}
	for _, a := range w.Actions(nil, s) {
		c := copyOf(w, s)
		if err := w.Apply(c, a); err != nil {
			panic(err)
		}
		next[normalBytes(w, c)] = a
	}
	return next
}

func normalBytes(w *World, s *state) string {
	c := copyOf(w, s)
	c.normalise()
	w.Canonicalise(c)
	return string(w.Encode(nil, c))
}

// start returns an initial state in which some processes are fast.
func start(t *rapid.T, w *World) *state {
	fast := rapid.IntRange(0, 1<<(w.Clients+w.Leaders)-1).Draw(t, "start")
	return w.begin(w.Traffic[0], func(process int) bool { return fast>>process&1 == 1 })
}

// randomStep takes a random step that makes no room for a message by losing another.
func randomStep(t *rapid.T, w *World, s *state) {
	actions := slices.DeleteFunc(w.Actions(nil, s), func(a model.Action) bool { return chosen(a).victim > 0 })
	if len(actions) == 0 {
		return
	}
	if err := w.Apply(s, actions[rapid.IntRange(0, len(actions)-1).Draw(t, "action")]); err != nil {
		t.Fatal(err)
	}
}

func goOnAlike(t *rapid.T, w *World, s *state, other *World, c *state) {
	a, b := successors(w, s), successors(other, c)
	if maps.EqualFunc(a, b, func(_, _ model.Action) bool { return true }) {
		return
	}
	text := ""
	for k, act := range a {
		if _, ok := b[k]; !ok {
			text += "\nonly the first: " + w.Label(act)
		}
	}
	for k, act := range b {
		if _, ok := a[k]; !ok {
			text += "\nonly the second: " + w.Label(act)
		}
	}
	t.Fatalf("%v\nand\n%v\ngo on differently: %s", s, c, text)
}

// TestNormalFormsBehaveAlike: a state as it comes and its normal form go on to
// the same normal forms. That is what lets one stand for the other. Normal forms
// are the same after their encoding, too.
func TestNormalFormsBehaveAlike(t *testing.T) {
	inBusy(t, func(t *rapid.T, w World) {
		raw := w
		raw.raw = true
		s := start(t, &raw)
		for range rapid.IntRange(1, 20).Draw(t, "steps") {
			n := copyOf(&w, s)
			n.normalise()
			if c := copyOf(&w, n); c.String() != n.String() || !bytes.Equal(w.Encode(nil, c), w.Encode(nil, n)) ||
				normalBytes(&w, c) != normalBytes(&w, n) {
				t.Fatalf("%v\nis decoded as\n%v", n, c)
			}
			goOnAlike(t, &raw, s, &w, n)
			randomStep(t, &raw, s)
		}
	})
}

// TestCanonicalForms: what represents a state goes on as it does.
func TestCanonicalForms(t *testing.T) {
	inBusy(t, func(t *rapid.T, w World) {
		w.Clients, w.Leaders = 3, 3
		s := start(t, &w)
		for range rapid.IntRange(1, 20).Draw(t, "steps") {
			randomStep(t, &w, s)
		}
		c := copyOf(&w, s)
		w.Canonicalise(c)
		goOnAlike(t, &w, s, &w, copyOf(&w, c))
	})
}

// TestSymmetryFindsTheSame: with symmetry fewer states are visited, and what can
// be seen in them is the same.
func TestSymmetryFindsTheSame(t *testing.T) {
	leases, calls := Small(), SmallCalls()
	leases.Elections, leases.Windows = 1, 0
	calls.Leaders, calls.Any, calls.Deaths, calls.Restores = 1, 1, 1, 1
	for _, w := range []World{leases, calls} {
		half := explore(t, w, func(o *model.Options) { o.Verify = true })
		all := explore(t, w, func(o *model.Options) { o.Symmetry = false })
		if half.Violation != nil || !half.Complete() || half.Distinct >= all.Distinct || half.Distinct*4 < all.Distinct {
			t.Errorf("%v, without symmetry %v\n%v", half, all, half.Violation)
		}
		if got, want := fmt.Sprint(half.Max, half.Depth), fmt.Sprint(all.Max, all.Depth); got != want {
			t.Errorf("seen %s with symmetry, %s without", got, want)
		}
	}
}

// TestSweepIsAnAction: an entry applied to a machine just loaded sweeps none of
// the shards that hold something, and sweepAll all of them.
func TestSweepIsAnAction(t *testing.T) {
	w := busy()["idle"]
	w.Idle = 3
	s := w.begin("leases", func(int) bool { return false })
	r := s.room.(*leases)
	r.open, r.window.Start, r.window.End = true, s.now-10, s.now
	for i := range r.edges {
		r.edges[i].record = record{exists: true, incarnation: 1, holder: 1, seen: s.now - 10}
	}
	if _, err := s.apply(nil, &entry{}); err != nil {
		t.Fatal(err)
	}
	if !r.open || !r.edges[0].record.exists || !r.edges[1].record.exists {
		t.Errorf("swept: %v", s)
	}
	s.policy.deleted = true
	if err := s.sweepAll(); err != nil {
		t.Fatal(err)
	}
	if r.open || r.edges[0].record.exists || r.edges[1].record.exists {
		t.Errorf("not swept: %v", s)
	}
}

// TestDeletedSlots: slots of a policy that is deleted count until they end, also if
// it is made again before.
func TestDeletedSlots(t *testing.T) {
	w := SmallCalls()
	w.Traffic, w.Leaders, w.Changes, w.Delete = []string{"slots"}, 1, 1, true
	if res := explore(t, w, nil); res.Violation != nil || !res.Complete() {
		t.Errorf("%v\n%v", res, res.Violation)
	}
}

// TestOvertakenRequest: a request of the edge that arrives after one with a higher total is not refused.
func TestOvertakenRequest(t *testing.T) {
	w := busy()["units"]
	s := w.begin("units", func(int) bool { return false })
	for _, label := range []string{
		"a asks for 1", "serve request 1 of a", "a receives response 1", "a asks for 1",
		"a spends 1", "a asks for 1", "serve request 2 of a", "serve request 1 of a",
	} {
		actions := w.Actions(nil, s)
		i := slices.IndexFunc(actions, func(a model.Action) bool { return w.Label(a) == label })
		if i < 0 {
			t.Fatalf("%q is not possible in %v", label, s)
		}
		if err := w.Apply(s, actions[i]); err != nil {
			t.Fatalf("%s: %v", label, err)
		}
	}
}
