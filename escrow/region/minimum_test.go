package region

import (
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

func size(generation uint64, credits escrow.Credits, from clock.Millis) MinimumSize {
	return MinimumSize{Generation: generation, Credits: credits, From: from}
}

func TestMinimum(t *testing.T) {
	// The region has 10 credits from 100_000 on. It then applies an update and opens a window.
	tests := []struct {
		name            string
		update          MinimumSize
		start, earliest clock.Millis
		want            escrow.Credits
	}{
		{"the first window", MinimumSize{}, 100_000, 105_000, 10},
		{"a window before the first", MinimumSize{}, 90_000, 95_000, 0},
		{"a window that is past", MinimumSize{}, 100_000, 110_000, 0},
		{"a window that may not have begun", MinimumSize{}, 110_000, 109_999, 0},
		{"a window with a moved start", MinimumSize{}, 103_000, 105_000, 10},
		{"an increase waits for its window", size(2, 20, 120_000), 110_000, 110_000, 10},
		{"an increase applies from its window", size(2, 20, 120_000), 120_000, 120_000, 20},
		{"a decrease applies to the next window that is opened", size(2, 5, 120_000), 110_000, 110_000, 5},
		{"a repeated generation is ignored", size(1, 20, 120_000), 120_000, 120_000, 10},
		{"more than the policy allows is ignored", size(2, 21, 120_000), 120_000, 120_000, 10},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			var m Minimum
			m.Apply(&testPolicy, MinimumSize{Generation: 1, Credits: 10, From: 100_000}, 90_000)
			m.Apply(&testPolicy, tt.update, 90_000)
			if got := m.In(testPolicy.Cadence, nil, tt.start, tt.earliest); got != tt.want {
				t.Errorf("In(%d, %d) = %d, want %d", tt.start, tt.earliest, got, tt.want)
			}
		})
	}
}

// A region that applies an update at the very start of a window may already have opened that window.
func TestAckCoversCurrentWindow(t *testing.T) {
	var m Minimum
	m.Apply(&testPolicy, MinimumSize{Generation: 1, Credits: 10, From: 100_000}, 110_000)
	if m.Until != 110_001 {
		t.Errorf("Until = %d, want 110001", m.Until)
	}
}

// The keys that an increase excepts keep the earlier size until the window ends.
func TestExceptedKeys(t *testing.T) {
	var m Minimum
	m.Apply(&testPolicy, size(1, 10, 100_000), 90_000)
	increase := size(2, 20, 100_000)
	increase.Except, increase.ExceptUntil = KeySetOf([]string{"c", "a", "b"}), 110_000
	m.Apply(&testPolicy, increase, 105_000)
	for key, want := range map[string]escrow.Credits{"a": 10, "b": 10, "c": 10, "d": 20} {
		now, next := m.In(testPolicy.Cadence, []byte(key), 100_000, 105_000), m.In(testPolicy.Cadence, []byte(key), 110_000, 110_000)
		if now != want || next != 20 {
			t.Errorf("key %s has %d, and %d in the next window; want %d and 20", key, now, next, want)
		}
	}
}

// A size stays in force while several updates in a row wait for a later window.
func TestUpdatesThatHaveNotBegun(t *testing.T) {
	var m Minimum
	m.Apply(&testPolicy, size(7, 10, 100_000), 90_000)
	m.Keep()
	m.Apply(&testPolicy, size(1, 10, 140_000), 105_000)
	kept := m.Kept
	m.Apply(&testPolicy, size(2, 20, 140_000), 106_000)
	if got := m.In(testPolicy.Cadence, nil, 110_000, 110_000); got != 10 || kept != 10 || m.Generation != 2 {
		t.Errorf("the minimum is %d in generation %d, and %d were reported as kept; want 10, 2 and 10", got, m.Generation, kept)
	}
}
