package escrow

import (
	"testing"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/internal/testing/property"
)

func TestTarget(t *testing.T) {
	type other struct{ expect, granted Credits }
	for _, tc := range []struct {
		name     string
		capacity Credits
		others   []other
		claim    Claim
		target   Credits
	}{
		{"what it wants", 1128, nil, Claim{Want: 50}, 50},
		{"half of what is above the floor", 1128, nil, Claim{Want: 900}, 500},
		{"the floor grows with the cost", 2280, nil, Claim{Want: 900, TypicalCost: 10}, 500},
		{"a region has no floor", 100, nil, Claim{Want: 90, NoFloor: true}, 50},
		{"a small limit is not leased", 128, nil, Claim{Want: 50}, 0},
		{"its part by demand", 1228, []other{{300, 100}}, Claim{Want: 900, Expected: 100}, 125},
		{"an equal part without an estimate", 1228, []other{{300, 100}}, Claim{Want: 900}, 250},
		{"no lease for one request", 10_000, nil, Claim{Want: 19, TypicalCost: 10}, 0},
		{"a need is exempt", 100, []other{{100, 10}}, Claim{Need: 80, Want: 90}, 80},
		{"a need beyond all", 100, nil, Claim{Need: MaxCredits + 5, Want: MaxCredits + 9}, MaxCredits},
	} {
		t.Run(tc.name, func(t *testing.T) {
			l := Open(Window{0, 1000}, tc.capacity)
			for i, o := range tc.others {
				l.SetExpected(HolderID(i+2), o.expect)
				l.Grant(HolderID(i+2), o.granted)
			}
			if got := l.Target(1, tc.claim, 0); got != tc.target {
				t.Fatalf("Target(%+v) = %d, want %d", tc.claim, got, tc.target)
			}
		})
	}
}

func TestMinLeasedLimit(t *testing.T) {
	for _, length := range []Millis{1000, LongWindow - 1, LongWindow, 0} {
		least := MinLeasedLimit(length)
		for _, limit := range []Credits{least - 1, least} {
			l, claim := Open(Window{0, 1000}, limit), Claim{Want: limit}
			if IsLong(length) {
				claim.LongLimit = limit
			}
			if target := l.Target(1, claim, 0); (target > 0) != (limit == least) {
				t.Errorf("MinLeasedLimit(%d) = %d, but the target under a limit of %d is %d", length, least, limit, target)
			}
		}
	}
}

// Whatever holders want and in whatever order they ask, their leases leave the floor unleased, and a
// repeated request gains nothing. No input makes the arithmetic overflow.
func TestLeasesLeaveTheFloor(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		credits := rapid.Custom(func(t *rapid.T) Credits {
			return Credits(rapid.Int64Range(0, int64(MaxCredits)).Draw(t, "credits") >> rapid.IntRange(0, 52).Draw(t, "shift"))
		})
		l := Open(Window{0, 1000}, credits.Draw(t, "capacity"))
		if rapid.Bool().Draw(t, "after another window") {
			l.SetExpected(1, credits.Draw(t, "expected before"))
			l = l.Next(Window{1000, 2000}, l.Capacity())
		}
		cost := Credits(rapid.IntRange(1, 1000).Draw(t, "cost"))
		for range 20 {
			h := HolderID(rapid.IntRange(1, 5).Draw(t, "holder"))
			claim := Claim{Want: credits.Draw(t, "want"), Expected: credits.Draw(t, "expected"), TypicalCost: cost}
			granted := l.Lease(h, claim, 1000)
			if again := l.Lease(h, claim, 1000); again != granted {
				t.Fatalf("the same request raised a grant from %d to %d", granted, again)
			}
			if l.Left() < min(l.Capacity(), FloorRequests*cost) {
				t.Fatalf("%+v leaves %d of %d credits", claim, l.Left(), l.Capacity())
			}
		}
		if err := l.Check(); err != nil {
			t.Fatal(err)
		}
	})
}

// Removing holders in any order keeps their usage and the other accounts, with and without an index.
func TestRemoveHolders(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		l := Open(Window{0, 1000}, 10_000)
		var holders []HolderID
		for i := range rapid.IntRange(1, 2*minIndexedLen).Draw(t, "holders") {
			h := HolderID(i + 1)
			holders = append(holders, h)
			l.Lease(h, Claim{Need: Credits(h), Want: Credits(h), Expected: 5}, 0)
		}
		outstanding := l.Outstanding()
		order := rapid.Permutation(holders).Draw(t, "order")
		for i, h := range order {
			l.Remove(h)
			if a, _ := l.AllotmentOf(h); a.Granted != Credits(h) {
				t.Fatalf("holder %d with unspent credits has %+v", h, a)
			}
			if err := l.Report(h, 0, Credits(h)); err != nil {
				t.Fatal(err)
			}
			l.Remove(h)
			if err := l.Check(); err != nil || l.HasHolder(h) || l.Holders() != len(order)-i-1 || l.Outstanding() != outstanding {
				t.Fatalf("after removing %d: %d holders, %d of %d outstanding, %v", h, l.Holders(), l.Outstanding(), outstanding, err)
			}
		}
	})
}
