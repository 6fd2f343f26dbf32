package route

import (
	"testing"
	"time"
)

func TestAgeOfAForwardedDecision(t *testing.T) {
	const ms = time.Millisecond
	for _, tt := range []struct {
		name                                string
		transit, onLink, byWallClocks, want time.Duration
	}{
		{"usual round trip", 200 * ms, 200 * ms, 100 * ms, 0},
		{"usual round trip, clock far ahead", 200 * ms, 200 * ms, time.Hour, 0},
		{"delayed reply", 200 * ms, 700 * ms, 600 * ms, 500 * ms},
		{"delayed reply, clock far ahead", 200 * ms, 700 * ms, time.Hour, 500 * ms},
		{"delayed reply, clock far behind", 200 * ms, 700 * ms, -time.Hour, 500 * ms},
		{"delayed call", 200 * ms, 700 * ms, 100 * ms, 0},
		{"delayed call, clock slightly behind", 0, 500 * ms, -3 * ms, 0},
	} {
		timing := replyTiming{arrivedAt: time.Unix(1e9, 0), age: 7 * ms, onLink: tt.onLink, byWallClocks: tt.byWallClocks}
		if got := timing.arrivedAt.Sub(timing.decidedAt(tt.transit)); got != timing.age+tt.want {
			t.Errorf("%s: the decision is %v old, want %v", tt.name, got, timing.age+tt.want)
		}
	}
}
