package concurrency

import "testing"

// TestAggregate checks the example in the ThrottleKit contract.
func TestAggregate(t *testing.T) {
	if median, least := Median.Of([]int64{12, 4, 9, 6}), Minimum.Of([]int64{12, 4, 9, 6}); median != 6 || least != 4 {
		t.Errorf("median %d, minimum %d", median, least)
	}
}
