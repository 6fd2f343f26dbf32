package fsm

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"testing"

	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/internal/bound"
	"github.com/tkcoord/tkcoord/policy"
)

// smallBounds returns settings under which one caller or policy gets 8 of the 10 units of the named
// bound.
func smallBounds(name bound.Name) Settings {
	s, err := DefaultSettings().WithLimits([]Limit{{name, 10}})
	if err != nil {
		panic(err)
	}
	return s
}

// restart replaces the machine by one that is restored from its snapshot.
func (j *journal) restart() {
	j.t.Helper()
	var snapshot bytes.Buffer
	if _, err := j.m.Freeze().WriteTo(&snapshot); err != nil {
		j.t.Fatal(err)
	}
	m, err := Restore(&snapshot)
	if err != nil {
		j.t.Fatal(err)
	}
	j.m = m
}

// firstError returns the error of a command, or else the bound that made its first key overflow, or
// the error of its first lease request.
func firstError(r *Result) error {
	switch {
	case r.Err != nil:
		return r.Err
	case len(r.Decisions) > 0 && r.Decisions[0].Overflow && r.Reached != nil:
		return r.Reached
	case len(r.Leases) > 0:
		return r.Leases[0].Err
	}
	return nil
}

func idOf(who string, i int) (id [16]byte) {
	copy(id[:], fmt.Sprint(who, i))
	return id
}

func TestOneCallerCannotExhaustABound(t *testing.T) {
	for _, tt := range []struct {
		bound bound.Name
		// take returns the command that takes the i-th unit for a caller, under the policy of that name.
		// Repeating the command takes no further unit, unless once is true.
		take  func(who string, i int) Command
		once  bool
		owner bound.Owner
	}{
		{bound: "sessions", owner: "shop", take: func(who string, i int) Command {
			return &Exchange{EdgeID: fmt.Sprint(who, i), Incarnation: 1, Seq: 1}
		}},
		{bound: "responses", owner: "shop", take: func(who string, i int) Command {
			return &Idempotent{Key: idOf(who, i), Command: NewCheck(who, 1, "k")}
		}},
		{bound: "tickets", owner: "shop", take: func(who string, i int) Command {
			return Acquire{Policy: who + "-lock", Ticket: idOf(who, i), N: 1, TTL: MaxTicketTTL, Wait: true}
		}},
		{bound: "slots", owner: "shop", once: true, take: func(who string, _ int) Command { return &Admit{Policy: who + "-lock"} }},
		{bound: "budgets", owner: "policy shop", take: func(who string, i int) Command {
			lease := LeaseRequest{Policy: who, Key: fmt.Sprint(i), Need: 1, Want: 1}
			return &Exchange{EdgeID: who, Incarnation: 1, Seq: 1, Leases: []LeaseRequest{lease}}
		}},
		{bound: "leases", owner: "policy shop", take: func(who string, i int) Command {
			return &Exchange{EdgeID: fmt.Sprint(who, i), Incarnation: 1, Seq: 1, Leases: []LeaseRequest{{Policy: who, Need: 1, Want: 1}}}
		}},
	} {
		t.Run(string(tt.bound), func(t *testing.T) {
			var policies []policy.Policy
			for _, who := range []string{"shop", "search"} {
				policies = append(policies, fixed(who, 1000, 60_000), lockPolicy(who+"-lock", 100, false))
			}
			j := newJournal(t, smallBounds(tt.bound), policies...)
			take := func(who string, i int) *Result {
				return &j.apply(OnBehalfOf(bound.Owner(who), tt.take(who, i))).Results[0]
			}
			mustTake := func(who string, i int) {
				t.Helper()
				if err := firstError(take(who, i)); err != nil {
					t.Fatalf("unit %d of %s: %v", i, who, err)
				}
			}
			for i := range 8 {
				mustTake("shop", i)
			}
			j.restart()
			r, want := take("shop", 8), bound.Error{Bound: tt.bound, Owner: tt.owner, Held: 8, Used: 8, Limit: 10}
			if !errors.Is(firstError(r), ErrExhausted) || r.Reached == nil || *r.Reached != want {
				t.Fatalf("beyond its part, the caller got %v and %+v, want %+v", firstError(r), r.Reached, want)
			}
			mustTake("search", 0)
			if !tt.once {
				mustTake("shop", 7) // The caller can still renew what it holds.
			}
			status := bound.Status{Bound: tt.bound, Used: 9, Limit: 10, Largest: tt.owner, LargestHeld: 8}
			if got := j.m.Bounds(); !slices.Contains(got, status) {
				t.Errorf("the bounds are %+v, want %+v among them", got, status)
			}
			if err := j.apply(SetBounds{[]Limit{{tt.bound, 20}}}).Results[0].Err; err != nil {
				t.Fatal(err)
			}
			j.restart()
			mustTake("shop", 8)

			j.now += j.m.settings.SessionIdle + 1
			j.apply()
			j.m.SweepAll()
			for _, s := range j.m.Bounds() {
				if s.Used != 0 {
					t.Errorf("after all records have expired, the status is %+v", s)
				}
			}
		})
	}
}

func TestOneLargeResponseCannotTakeThePartOfOthers(t *testing.T) {
	j := newJournal(t, smallBounds("responses"), fixed("p", 1000, 60_000))
	check := func(keys int) error {
		c := &Idempotent{Key: idOf("shop", keys), Command: NewCheck("p", 1, make([]string, keys)...)}
		return j.apply(OnBehalfOf("shop", c)).Results[0].Err
	}
	if err := check(9); !errors.Is(err, ErrExhausted) {
		t.Errorf("9 of 10 decisions: got %v, want ErrExhausted", err)
	}
	if err := check(8); err != nil {
		t.Errorf("8 of 10 decisions: %v", err)
	}
}

func TestTombstonesReplaceOnlyThoseOfTheirCaller(t *testing.T) {
	j := newJournal(t, smallBounds("tickets"))
	release := func(who string, i int) { j.apply(OnBehalfOf(bound.Owner(who), ReleaseTicket{idOf(who, i)})) }
	release("search", 0)
	for i := range 20 {
		j.now++
		release("shop", i)
		if i == 10 {
			j.restart()
		}
	}
	release("search", 1)
	kept := func(who string, i int) bool {
		id := idOf(who, i)
		return cow.Get(j.m.concurrency.tombstones, id[:]) != nil
	}
	if !kept("search", 0) || !kept("search", 1) || kept("shop", 11) || !kept("shop", 12) || !kept("shop", 19) {
		t.Errorf("want both tombstones of search and the newest 8 of shop, got %v", j.m.concurrency.tombstoneOrder.byCaller)
	}
	j.now += tombstoneTTL - 1
	j.apply()
	if n := j.m.concurrency.tombstones.Len(); n != 2 || !kept("search", 1) {
		t.Errorf("%d tombstones remain, want the last one of each caller", n)
	}
}

func TestSetBoundsRejectsInvalidLimits(t *testing.T) {
	for _, limits := range [][]Limit{nil, {{"tombstones", 10}}, {{"sessions", 0}}, {{"sessions", 10}, {"slots", -1}}} {
		if err := (SetBounds{limits}).Validate(); err == nil {
			t.Errorf("%v was accepted", limits)
		}
	}
}
