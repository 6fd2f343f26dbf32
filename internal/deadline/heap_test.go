package deadline_test

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/internal/deadline"
	"github.com/tkcoord/tkcoord/internal/testing/property"
	"pgregory.net/rapid"
)

func TestPushKeepsArrivalOrderAmongEqualDeadlines(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		deadlines := rapid.SliceOf(rapid.Int64Range(0, 5)).Draw(t, "deadlines")
		var h deadline.Heap[int64, int]
		var got, want []int
		for i, at := range deadlines {
			h.Push(at, i)
			want = append(want, i)
		}
		slices.SortStableFunc(want, func(a, b int) int { return int(deadlines[a] - deadlines[b]) })
		for h.Len() > 0 {
			_, i := h.Pop()
			got = append(got, i)
		}
		if !slices.Equal(got, want) {
			t.Fatalf("the values left in the order %v, want %v", got, want)
		}
	})
}

// TestHandles compares a heap with a map from each queued value to its deadline.
func TestHandles(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		var h deadline.Heap[int64, int]
		var handles [24]deadline.Handle
		want := map[int]int64{}
		for range 200 {
			v, at := rapid.IntRange(0, len(handles)-1).Draw(t, "value"), rapid.Int64Range(-9, 9).Draw(t, "deadline")
			switch op := rapid.IntRange(0, 40).Draw(t, "operation"); {
			case op < 15:
				h.Set(&handles[v], at, v)
				want[v] = at
			case op < 30:
				h.Advance(&handles[v], at, v)
				if old, ok := want[v]; !ok || at < old {
					want[v] = at
				}
			case op < 35:
				h.Remove(&handles[v])
				delete(want, v)
			case op == 40:
				h.Clear()
				clear(want)
			case len(want) > 0:
				first := slices.Min(slices.Collect(maps.Values(want)))
				if !h.Due(first) || h.Due(first-1) {
					t.Fatalf("the heap does not become due at %d", first)
				}
				at, v = h.Pop()
				if at != first || want[v] != at {
					t.Fatalf("Pop() = %d, %d, want the first of %v", at, v, want)
				}
				delete(want, v)
			}
			got := map[int]int64{}
			for at, v := range h.All() {
				got[v] = at
			}
			if !maps.Equal(got, want) || h.Len() != len(want) {
				t.Fatalf("the heap has the %d values %v, want %v", h.Len(), got, want)
			}
			for v := range handles {
				if _, queued := want[v]; handles[v].Queued() != queued {
					t.Fatalf("value %d: Queued() = %v, want %v", v, !queued, queued)
				}
			}
		}
	})
}

func TestCompareOrdersEqualDeadlines(t *testing.T) {
	h := deadline.Heap[int64, string]{Compare: strings.Compare}
	h.Push(5, "d")
	h.Set(new(deadline.Handle), 5, "c")
	h.Push(5, "b")
	h.Push(4, "z")
	got := ""
	for h.Len() > 0 {
		_, v := h.Pop()
		got += v
	}
	if got != "zbcd" {
		t.Errorf("the values left in the order %q, want zbcd", got)
	}
}

func TestShiftPostponesOnlyThePresentValues(t *testing.T) {
	var (
		h     deadline.Heap[int64, string]
		moved deadline.Handle
	)
	h.Push(10, "a")
	h.Set(&moved, 20, "b")
	h.Shift(100)
	h.Push(105, "c")
	h.Advance(&moved, 115, "b")
	if h.Due(104) || !h.Due(105) {
		t.Error("the first value is not due at 105")
	}
	got := ""
	for h.Len() > 0 {
		at, v := h.Pop()
		got += fmt.Sprint(v, at, " ")
	}
	if want := "c105 a110 b115 "; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}
