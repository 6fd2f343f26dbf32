package fsm

import (
	"fmt"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/internal/testing/property"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// TestIdempotentExecutesOnce checks that a command has the same effect with and without an Idempotent around
// it. A retry gets the same response and has the same effect on the state as an empty entry, even
// on a replica that was restored in between.
func TestIdempotentExecutesOnce(t *testing.T) {
	property.Check(t, func(rt *rapid.T) {
		_, m := drawLog(rt, 12, roomySettings())
		s := newGenerator(rt, m)
		s.wide, s.now = true, m.now
		c := s.request()
		for !commands[c.kind()].allowsIdempotent {
			c = s.request()
		}
		o := &Idempotent{Key: IdempotencyKey{15: 1}, Command: c} // the generator never uses this key
		o.StoresDenial = s.one("storesDenial", 4) == 3
		before, alone := countCharged(m), thaw(t, m.Freeze())
		want, first := one(rt, alone, m.now, c), one(rt, m, m.now, o)
		if a, b := formatResult(first), formatResult(want); a != b || first.First != nil {
			rt.Fatalf("%+v is answered %s once, and %s alone", c, a, b)
		}
		if first.Err == nil && first.Wait == nil && (o.StoresDenial || !isDenied(c, first)) {
			repeat(t, rt, m, o, first)
			return
		}
		if countCharged(m) != before {
			rt.Fatalf("%+v has charged something, and its response is not stored", c)
		}
		if m.Freeze().Digest() != alone.Freeze().Digest() {
			rt.Fatalf("%+v was refused, was denied or must wait, and something of it is kept", c)
		}
	})
}

// isDenied reports whether r, the result of c, admits nothing, and c has no incurred cost.
func isDenied(c Command, r Result) bool {
	switch c := c.(type) {
	case *Admit:
		return !r.Admission.Allowed
	case *FleetLease:
		return r.FleetGrant.Granted == 0
	case *Charge:
		isOptional := func(i int) bool { return c.Mode == ModeEach || c.Parts[i].Alternative }
		owesCost := slices.ContainsFunc(c.Parts, func(p Part) bool { return p.Incurred && p.Cost > 0 })
		return len(c.Parts) > 0 && !owesCost && !strategy.CombineMixed(r.Decisions, isOptional).Decision().Allowed
	}
	return false
}

// countCharged returns the statistics of the units that were ever charged under each policy.
func countCharged(m *Machine) (text string) {
	for _, p := range cow.Sorted(m.policies) {
		if !p.deleted {
			text += fmt.Sprintln(p.Counters.granted)
		}
	}
	return text
}

// repeat retries a command until its stored response expires.
func repeat(tb testing.TB, t *rapid.T, m *Machine, o *Idempotent, first Result) {
	index, end := m.index, m.now+IdempotencyTTL
	for range 3 {
		idle := thaw(tb, m.Freeze())
		stamp := min(end-1, m.now+clock.Millis(rapid.IntRange(0, int(IdempotencyTTL)).Draw(t, "later")))
		got := one(t, m, stamp, o)
		if got.First == nil || got.First.Index != index || formatResult(got) != formatResult(first) {
			t.Fatalf("%+v was answered %s, and then %s of %+v", o.Command, formatResult(first), formatResult(got), got.First)
		}
		one(t, idle, stamp, nil)
		if m.Freeze().Digest() != idle.Freeze().Digest() {
			t.Fatalf("%+v again, %d ms later, changed something", o.Command, stamp-end+IdempotencyTTL)
		}
	}
	if got := one(t, m, end, o); got.First != nil {
		t.Fatalf("%+v is still remembered after a minute", o.Command)
	}
}

// formatResult formats a result for comparison. Of errors, it shows only whether they are nil.
func formatResult(r Result) string {
	s := fmt.Sprintf("%v %+v", r.Err != nil, r.Decisions)
	if r.FleetGrant != nil {
		s += fmt.Sprintf(" %+v", *r.FleetGrant)
	}
	if r.Admission != nil {
		s += fmt.Sprintf(" %+v", *r.Admission)
	}
	return s
}

// Independent parts are stored although one is denied, if another one is admitted or left to the root.
func TestIdempotentPartialDenialIsStored(t *testing.T) {
	root, home := newJournal(t, DefaultSettings()), newJournal(t, DefaultSettings())
	id := delegate(root, home, Policies{Put: policiesOfFile(t, "  api: {limit: 1000, period: 24h}")}, 1)
	for j, deniedKey := range map[*journal]string{root: "k", home: id.Key} {
		parts := []Part{{Policy: "api", Key: deniedKey, Cost: 2000}, {Policy: "api", Key: "other", Cost: 1}}
		c := &Idempotent{Key: IdempotencyKey{1}, Command: &Charge{Mode: ModeEach, Parts: parts}}
		for _, isRetry := range []bool{false, true} {
			if res := j.apply(c).Results[0]; len(res.Decisions) != 2 || res.Decisions[0].Allowed || (res.First != nil) != isRetry {
				t.Errorf("at the home: %v: got %+v; want a denial, and a stored response: %v", j == home, res, isRetry)
			}
		}
	}
}
