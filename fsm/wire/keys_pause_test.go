package wire

import (
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
)

func TestPauseDuration(t *testing.T) {
	const invalid = -1
	check := func(req *tkcoordv1.PauseKeyRequest, want clock.Millis) {
		got, err := PauseDuration(req, time.Date(2026, 9, 1, 0, 0, 0, 0, time.UTC))
		if (err != nil) != (want == invalid) || got != max(0, want) {
			t.Errorf("%v: got %d, %v; want %d", req, got, err, want)
		}
	}
	for header, want := range map[string]clock.Millis{
		"": 1000, "0": 0, " 30 ": 30_000, "1.5": 1500, "1e-05": 1, "86400": fsm.MaxPause, "1e999": fsm.MaxPause,
		"Tue, 01 Sep 2026 00:02:00 GMT": 120_000, "Mon, 31 Aug 2026 00:00:00 GMT": 0, "Fri, 31 Dec 9999 00:00:00 GMT": fsm.MaxPause,
		"30, 30": 30_000, "-1": 1000, "NaN": 1000, "inf": 1000, "5s": 1000, "0x10": 1000,
	} {
		check(&tkcoordv1.PauseKeyRequest{RetryAfter: header}, want)
	}
	for ms, want := range map[int64]clock.Millis{0: invalid, 1: 1, 3_600_000: fsm.MaxPause, 3_600_001: invalid} {
		check(&tkcoordv1.PauseKeyRequest{DurationMs: &ms}, want)
		check(&tkcoordv1.PauseKeyRequest{DurationMs: &ms, RetryAfter: "1"}, invalid)
	}
}
