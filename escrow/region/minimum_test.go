package region

import (
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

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
		{"a window with a moved start", MinimumSize{}, 103_000, 105_000, 0},
		{"an increase waits for its window", MinimumSize{2, 20, 120_000}, 110_000, 110_000, 10},
		{"an increase applies from its window", MinimumSize{2, 20, 120_000}, 120_000, 120_000, 20},
		{"a decrease applies to the next window that is opened", MinimumSize{2, 5, 120_000}, 110_000, 110_000, 5},
		{"a repeated generation is ignored", MinimumSize{1, 20, 120_000}, 120_000, 120_000, 10},
		{"more than the policy allows is ignored", MinimumSize{2, 21, 120_000}, 120_000, 120_000, 10},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			var m Minimum
			m.Apply(&testPolicy, MinimumSize{Generation: 1, Credits: 10, From: 100_000}, 90_000)
			m.Apply(&testPolicy, tt.update, 90_000)
			if got := m.In(testPolicy.Cadence, tt.start, tt.earliest); got != tt.want {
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
