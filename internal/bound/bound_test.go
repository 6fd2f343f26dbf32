package bound

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"unicode/utf8"
)

// fill lets an owner take single units until it is refused, and returns how many it took.
func fill(u *Usage, limit int, o Owner) (n int) {
	for ; u.Check("things", limit, o, 1) == nil; n++ {
		u.Add(o, 1)
	}
	return n
}

func TestRoomEqualsTheRuleAppliedToEachUnit(t *testing.T) {
	for held := range 60 {
		for free := -3; free < 60; free++ {
			want := 0
			for want < free && held+want < int(defaultFactor)*(free-want) {
				want++
			}
			if got := Room(held, free); got != want {
				t.Fatalf("Room(%d, %d) = %d, want %d", held, free, got, want)
			}
		}
	}
}

func TestGreedyOwnersLeaveRoomForANewcomer(t *testing.T) {
	var u Usage
	for i, want := range []int{8000, 1600, 320, 64} {
		if got := fill(&u, 10_000, Named(fmt.Sprint("caller", i))); got != want {
			t.Errorf("owner %d took %d units, want %d", i, got, want)
		}
	}
	err := u.Check("open_things", 10_000, "caller0", 1)
	want := "a bound is reached: caller0 may take no more open things; it holds 8000 of the 9984 in use, the limit is 10000, " +
		"and an operator can raise --max-open-things"
	if !errors.Is(err, ErrReached) || err.Error() != want {
		t.Errorf("got %v, want %s", err, want)
	}
	if got, want := u.Status("things", 10_000), (Status{"things", 9984, 10_000, "caller0", 8000}); got != want {
		t.Errorf("got %+v, want %+v", got, want)
	}
}

func TestOneOwnerCannotKeepAnotherBelow16Percent(t *testing.T) {
	for before := range 160 {
		var u Usage
		u.Add("honest", before)
		fill(&u, 1000, "greedy")
		if got := before + fill(&u, 1000, "honest"); got < 160 {
			t.Fatalf("an owner that had %d of 1000 units was refused at %d", before, got)
		}
	}
}

func TestMembersDivideThePartOfTheirOwner(t *testing.T) {
	var u Usage
	region := Named("eu")
	if got := fill(&u, 1000, region.Member("shop")); got != 640 {
		t.Errorf("the first member took %d units, want 640", got)
	}
	if got := fill(&u, 1000, region.Member("search")); got != 128 {
		t.Errorf("the second member took %d units, want 128", got)
	}
	for i := range 1000 {
		fill(&u, 1000, region.Member(fmt.Sprint(i)))
	}
	if u.Held(region) != 800 || u.Used() != 800 {
		t.Errorf("with invented members, the owner holds %d units and %d are used, want 800", u.Held(region), u.Used())
	}
}

func TestReleasedUnitsLeaveNoAccounts(t *testing.T) {
	var u Usage
	o := Named("eu").Member("shop")
	u.Add(o, 3)
	u.Add(o, -3)
	if !u.Equal(&Usage{}) {
		t.Errorf("got %+v, want no accounts", u)
	}
}

func TestNamedKeepsNamesApartAndPrintable(t *testing.T) {
	long := strings.Repeat("é", 200)
	seen := make(map[Owner]bool)
	for _, name := range []string{"", "eu", "eu\tshop", "eu\tsearch", "eu\xff", "eu\xfe", long, long + "x"} {
		o := Named(name)
		if seen[o] || o.Root() != o || len(o.Member(name)) > MaxOwnerLen || !utf8.ValidString(string(o)) {
			t.Errorf("Named(%q) = %q is not unique, is a member, is too long or is not UTF-8", name, string(o))
		}
		seen[o] = true
	}
}
