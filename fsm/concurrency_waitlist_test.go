package fsm

import (
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/internal/testing/property"
)

func TestWaitListBehavesLikeASlice(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		var got waitList
		var want []waiter
		for at := range uint64(rapid.IntRange(1, 200).Draw(t, "steps")) {
			if len(want) == 0 || rapid.IntRange(0, 4).Draw(t, "action") < 3 {
				want = append(want, waiter{order: at, permits: 1})
				got.push(want[len(want)-1])
			} else {
				i := rapid.IntRange(0, len(want)-1).Draw(t, "position")
				got.remove(want[i])
				want = slices.Delete(want, i, i+1)
			}
			if got.len != len(want) || !slices.Equal(slices.Collect(got.all()), want) || len(want) > 0 && got.first() != want[0] {
				t.Fatalf("the list is %+v, want %v", got, want)
			}
			for i, x := range want {
				if got.ahead(x) != i {
					t.Fatalf("ahead(%v) = %d, want %d", x, got.ahead(x), i)
				}
			}
		}
	})
}
