package store

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"
)

// A timedAppend is an append of size bytes that follows an idle time.
type timedAppend struct {
	idle, took time.Duration
	size       int64
}

func TestSpeedLevels(t *testing.T) {
	const ms = time.Millisecond
	times := func(n int, appends ...timedAppend) []timedAppend { return slices.Repeat(appends, n) }
	busy, slow := times(1000, timedAppend{took: ms}), times(20, timedAppend{took: 400 * ms})
	for name, tt := range map[string]struct {
		appends []timedAppend
		want    SpeedLevel
	}{
		"no append":                   {nil, Unmeasured},
		"fast":                        {busy, Fast},
		"just fast enough":            {times(200, timedAppend{took: 99 * ms}), Fast},
		"slow":                        {slow, Slow},
		"slow and mostly idle":        {times(5, timedAppend{idle: time.Second, took: 150 * ms}), Slow},
		"slow for a short time":       {slices.Concat(busy, slow[:10]), Suspect},
		"two long pauses":             {times(2, timedAppend{idle: time.Minute, took: time.Minute}), Suspect},
		"a pause that has passed":     {slices.Concat(busy, slow[:1], busy), Fast},
		"a pause in every second":     {times(60, slices.Concat(slow[:1], busy)...), Fast},
		"stalls between short bursts": {times(4, slices.Concat(busy[:100], []timedAppend{{took: 3 * time.Second}})...), Slow},
		"catching up":                 {times(50, timedAppend{took: 400 * ms, size: 8 << 20}), Fast},
		"catching up on a slow disk":  {times(5, timedAppend{took: 1500 * ms, size: 8 << 20}), Slow},
		"briefly fast again":          {slices.Concat(slow, times(4, busy...)), Slow},
		"recovered":                   {slices.Concat(slow, times(5, busy...)), Fast},
	} {
		var h speedHistory
		now := time.Unix(0, 0)
		for _, a := range tt.appends {
			begun := now.Add(a.idle)
			now = begun.Add(a.took)
			h, _ = h.addAppend(begun, now, a.size)
		}
		if h.Level != tt.want || (h.Recoveries == 1) != (name == "recovered") {
			t.Errorf("%s: got %+v, want the level %d", name, h.Speed, tt.want)
		}
	}
}

// A leader with a very slow disk must not wait for the end of the append that confirms the verdict.
func TestSpeedCountsAppendInFlight(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var s Store
		stop, _, _ := newFailStop(time.Minute)
		stop.delay = func(string) { time.Sleep(3 * time.Second) }
		s.meter.LogStore = stop
		go func() {
			for range 3 {
				_ = s.meter.StoreLog(&raft.Log{})
			}
		}()
		time.Sleep(time.Second)
		if got := s.Speed(); got.Level != Suspect {
			t.Errorf("during the first append: got %+v, want a suspect disk", got)
		}
		time.Sleep(6500 * time.Millisecond)
		if got, want := s.Speed(), (Speed{Level: Slow, Latency: 3 * time.Second}); got != want {
			t.Errorf("during the third append: got %+v, want %+v", got, want)
		}
		time.Sleep(2 * time.Second)
	})
}
