package transport

import (
	"testing"
	"testing/synctest"
	"time"
)

// A follower counts only the silence that it has observed while it was running.
func TestAwaitSilence(t *testing.T) {
	const timeout, ms = time.Second, time.Millisecond
	for _, tt := range []struct {
		name string
		// The follower is paused for before until it calls awaitSilence, and for inside during the
		// third step.
		before, inside time.Duration
		// contact is when the follower reads the next message of the leader.
		contact   time.Duration
		want      bool
		wantAfter time.Duration
	}{
		{name: "silent", before: 500 * ms, contact: time.Hour, want: true, wantAfter: timeout},
		{name: "late heartbeat", before: 500 * ms, contact: 999 * ms, wantAfter: timeout},
		{name: "paused before", before: 5000 * ms, contact: 5400 * ms, wantAfter: 5400 * ms},
		{name: "paused inside", before: 500 * ms, inside: 5000 * ms, contact: 6000 * ms, wantAfter: 6000 * ms},
		{name: "paused and silent", before: 500 * ms, inside: 5000 * ms, contact: time.Hour, want: true, wantAfter: 6050 * ms},
	} {
		t.Run(tt.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				begin, steps := time.Now(), 0
				time.Sleep(tt.before)
				got := awaitSilence(t.Context(), begin, timeout, func() bool {
					silent := time.Since(begin) < tt.contact
					steps++
					if steps == 3 {
						time.Sleep(tt.inside)
					}
					return silent
				})
				if after := time.Since(begin); got != tt.want || after != tt.wantAfter {
					t.Errorf("awaitSilence = %v after %v, want %v after %v", got, after, tt.want, tt.wantAfter)
				}
			})
		})
	}
}
