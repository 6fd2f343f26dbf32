package cow

import (
	"fmt"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/internal/testing/property"
)

// After any changes, in place or not, the reports of a table add up to the size of its values.
func TestReportsAddUpToTheValues(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		var meter Meter
		var bytes, values int
		tab := New[int](2, nil, nil)
		scale := &Scale[int]{
			Size:  func(key string, v *int) int { return len(key) + *v },
			Count: func(_ string, _ *int, b, n int) { bytes, values = bytes+b, values+n },
			Meter: &meter,
		}
		SetScale(tab, scale)
		key := rapid.Custom(func(t *rapid.T) []byte { return fmt.Append(nil, rapid.IntRange(0, 12).Draw(t, "key")) })
		grow := func(v *int) {
			if v != nil {
				*v++
			}
		}
		t.Repeat(map[string]func(*rapid.T){
			"put":     func(t *rapid.T) { grow(Put(tab, key.Draw(t, "k"), new(rapid.IntRange(0, 9).Draw(t, "v")))) },
			"edit":    func(t *rapid.T) { grow(Edit(tab, key.Draw(t, "k"))) },
			"editAt":  func(t *rapid.T) { k := key.Draw(t, "k"); grow(EditAt(tab, Locate(tab, k), k)) },
			"editAll": func(*rapid.T) { EditAll(tab, grow) },
			"editDue": func(*rapid.T) {
				if tab.Len() > 0 {
					EditDue(tab, 0, 5, func(v *int) clock.Millis { return clock.Millis(*v) }, grow)
				}
			},
			"delete":   func(t *rapid.T) { Delete(tab, key.Draw(t, "k")) },
			"deleteIf": func(*rapid.T) { DeleteIf(tab, 1, func(v *int) bool { return *v%3 == 0 }, func(string, *int) {}) },
			"clear":    func(*rapid.T) { Clear(tab) },
			"setScale": func(*rapid.T) { SetScale(tab, scale) },
			"measure": func(t *rapid.T) {
				meter.Measure()
				want := 0
				for key, v := range All(tab) {
					want += len(key) + *v
				}
				if bytes != want || values != tab.Len() {
					t.Fatalf("%d values with %d bytes are reported as %d with %d", tab.Len(), want, values, bytes)
				}
			},
		})
	})
}

// The owner of a table counts only its present values, so the table must give back the memory of the others.
func TestRemovalsFreeSlotsAndKeys(t *testing.T) {
	const values = 1000
	tab := New[int](1, nil, nil)
	longKey := func(i int) []byte { return fmt.Append(nil, i, strings.Repeat("k", 200)) }
	for i := range values {
		Put(tab, longKey(i), new(int))
	}
	for i := range values {
		Delete(tab, longKey(i))
		if i < values/2 {
			Put(tab, fmt.Append(nil, i), new(int))
		}
	}
	s := &tab.shards[0]
	if slots, keyBytes := pageSlots*len(s.pages), s.keys.text.Cap(); slots > values*3/4 || keyBytes > 10*values {
		t.Errorf("%d values with short keys keep %d slots and %d bytes of keys", tab.Len(), slots, keyBytes)
	}
}
