package escrow

import (
	"testing"

	"pgregory.net/rapid"
)

func TestTarget(t *testing.T) {
	type other struct{ expect, granted Credits }
	for _, tc := range []struct {
		name       string
		capacity   Credits
		others     []other
		expect     Credits
		need, want Credits
		target     Credits
	}{
		{"plenty: what it expects", 1000, []other{{100, 100}}, 80, 1, 100, 80},
		{"plenty: what it wants", 1000, []other{{100, 100}}, 80, 1, 50, 50},
		{"it does not say: what it wants", 1000, []other{{100, 100}}, 0, 1, 100, 100},
		{"scarce: its part", 1000, []other{{1500, 0}}, 500, 1, 500, 334},
		{"scarce: more than all counts as all", 1000, []other{{1 << 50, 0}}, 1000, 1, 1000, 500},
		{"little expected: an eighth of an equal part", 1000, []other{{1000, 0}}, 1, 1, 500, 63},
		{"a need beats the part", 100, []other{{100, 0}}, 10, 80, 80, 80},
		{"a need beyond all", 100, nil, 10, MaxCredits + 5, MaxCredits + 9, MaxCredits},
	} {
		t.Run(tc.name, func(t *testing.T) {
			l := Open(Window{0, 1000}, tc.capacity)
			for i, o := range tc.others {
				l.SetExpected(HolderID(i+2), o.expect)
				l.Grant(HolderID(i+2), o.granted)
			}
			l.SetExpected(1, tc.expect)
			if got := l.Target(1, tc.need, tc.want); got != tc.target {
				t.Fatalf("Target(1, %d, %d) = %d, want %d", tc.need, tc.want, got, tc.target)
			}
		})
	}
}

// Whatever demand holders expect and in whatever order they request, each can get its part, so none
// starves because others came first. No input makes the arithmetic overflow.
func TestTargetsOfAll(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		credits := rapid.Custom(func(t *rapid.T) Credits {
			return Credits(rapid.Int64Range(0, int64(MaxCredits)).Draw(t, "credits") >> rapid.IntRange(0, 52).Draw(t, "shift"))
		})
		l := Open(Window{0, 1000}, credits.Draw(t, "capacity"))
		if rapid.Bool().Draw(t, "after another window") {
			l.SetExpected(1, credits.Draw(t, "expected before"))
			l = l.Next(Window{1000, 2000}, l.Capacity())
		}
		n := rapid.IntRange(1, 5).Draw(t, "holders")
		for h := range n {
			l.SetExpected(HolderID(h+1), max(1, credits.Draw(t, "expect")))
		}
		for h := range n {
			id := HolderID(h + 1)
			need := credits.Draw(t, "need")
			want := need + credits.Draw(t, "more")
			target := l.Target(id, need, want)
			if target < need || target > max(need, want) {
				t.Fatalf("Target(%d, %d, %d) = %d", id, need, want, target)
			}
			if more := l.Target(id, need, want+1); more < target {
				t.Fatalf("Target(%d, %d, %d) = %d, and %d for one more", id, need, want, target, more)
			}
			g := l.Grant(id, l.Target(id, 0, want)) // nobody needs anything now
			if again := l.Grant(id, l.Target(id, 0, want)); again != g {
				t.Fatalf("the same request raised a grant from %d to %d", g, again)
			}
			expect, demand := l.Expected(id), max(l.Outlook().Demand, l.Capacity())
			part := partOf(l.Capacity(), expect, max(1, demand)) - Credits(n) // rounded up for each
			if floor := l.Capacity() / 8; g < min(want, part-floor) {
				t.Fatalf("holder %d got %d of %d, though its part is %d", id, g, want, part)
			}
		}
		if err := l.Check(); err != nil {
			t.Fatal(err)
		}
	})
}
