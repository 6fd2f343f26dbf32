package transport

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/clock"
)

func TestWaitForClock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := &Node{clock: NewClusterClock(SystemClocks())}
		n.clock.RecordApplied(n.clock.clocks.Wall())
		waited := func() time.Duration {
			begin := time.Now()
			if err := n.AwaitClock(t.Context()); err != nil {
				t.Fatal(err)
			}
			return time.Since(begin)
		}
		n.beginClockCatchUp() // The process has no reference time, and nothing confirms its clock.
		if first, second := waited(), waited(); first != MaxClockWait || second != 0 || !n.IsClockBehind() {
			t.Errorf("decisions have waited for %v and %v, and adjustments wait: %t", first, second, n.IsClockBehind())
		}
		n.finishClockCatchUp()

		n.clock.raiseReference(n.clock.Now() + clock.Millis(3000))
		n.beginClockCatchUp()
		if n.IsClockBehind() {
			t.Error("requests wait after an ordinary election")
		}
		n.clock.raiseReference(n.clock.Now() + clock.Millis(60_000)) // An earlier leader has failed before its step.
		n.beginClockCatchUp()
		time.AfterFunc(time.Second, n.finishClockCatchUp)
		if got := waited(); got != time.Second || n.IsClockBehind() {
			t.Errorf("decisions have waited for %v, want a second", got)
		}
	})
}
