package gather

import (
	"testing"
	"time"
)

// transport.TestGather covers one batch at a time. This test covers batches that overlap.
func TestOverlappingBatches(t *testing.T) {
	at := func(ms int64) time.Time { return time.UnixMilli(ms) }
	const patience = 5 * time.Millisecond
	const minCallers = 8
	f := Forecast{MinCallers: minCallers}
	want := func(when string, deadline time.Time) {
		t.Helper()
		if got := f.Deadline(1); !got.Equal(deadline) {
			t.Errorf("%s: the deadline is %v, want %v", when, got, deadline)
		}
	}
	f.Answer(minCallers/2, at(0), patience)
	want("after a small batch", time.Time{})
	f.Answer(minCallers/2, at(1), patience)
	want("after a second one", at(6))
	f.Answer(0, at(2), patience)
	want("after a batch without such callers", at(6))
	f.Answer(1, at(6), patience)
	want("when the earlier callers are overdue", time.Time{})
}
