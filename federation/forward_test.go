package federation

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestBacklogHasTheAgeOfItsOldestCall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var backlog callBacklog
		expect := func(want Backlog) {
			t.Helper()
			if got := backlog.describe(); got != want {
				t.Errorf("the backlog is %+v, want %+v", got, want)
			}
		}
		first := backlog.add()
		time.Sleep(100 * time.Millisecond)
		second := backlog.add()
		time.Sleep(100 * time.Millisecond)
		expect(Backlog{2, 200 * time.Millisecond})
		backlog.remove(first)
		expect(Backlog{1, 100 * time.Millisecond})
		backlog.remove(second)
		expect(Backlog{})
	})
}
