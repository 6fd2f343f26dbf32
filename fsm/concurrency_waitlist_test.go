package fsm

import (
	"math/bits"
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

// Filling a list and emptying it writes O(log n) elements for each waiter, wherever the waiters leave.
// A list that shifted its elements would write about n/2 of them for each waiter that is served.
func TestWaitListWritesFewElements(t *testing.T) {
	const n = 1024
	for name, leavesAt := range map[string]func(i uint64) uint64{
		"from the front": func(i uint64) uint64 { return i },
		"from the back":  func(i uint64) uint64 { return n - 1 - i },
		"scattered":      func(i uint64) uint64 { return i * 397 % n }, // An odd factor yields each position once.
	} {
		var list waitList
		written := 0
		countWrites := func(change func()) {
			entries, removed := watchSlice(&list.entries), watchSlice(&list.removed)
			change()
			written += entries() + removed()
		}
		for i := range uint64(n) {
			countWrites(func() { list.push(waiter{order: i, permits: 1}) })
		}
		for i := range uint64(n) {
			countWrites(func() { list.remove(waiter{order: leavesAt(i), permits: 1}) })
		}
		if most := 2 * n * bits.Len(n); written > most || list.len != 0 {
			t.Errorf("%s: %d elements were written and %d waiters are left, want at most %d and 0", name, written, list.len, most)
		}
	}
}

// watchSlice returns a function that counts the elements of *s that have changed or moved to other memory since the call.
func watchSlice[T comparable](s *[]T) (countWritten func() int) {
	memory, values := *s, slices.Clone(*s)
	return func() (n int) {
		for i := range *s {
			if i >= len(memory) || &(*s)[i] != &memory[i] || (*s)[i] != values[i] {
				n++
			}
		}
		return n
	}
}
