package loglimit

import (
	"fmt"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

func TestLogger(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var out strings.Builder
		c := New(slog.New(slog.NewTextHandler(&out, nil)))
		for range 3 {
			c.Log(slog.LevelWarn, "a", "one")
			c.Log(slog.LevelWarn, "b", "two")
			time.Sleep(interval/2 + 1)
		}
		if one, two := strings.Count(out.String(), "one"), strings.Count(out.String(), "two"); one != 2 || two != 2 {
			t.Errorf("logged %d and %d times in a minute, want 2", one, two)
		}
		for minute := range 2 {
			time.Sleep(interval)
			allowed := 0
			for i := range 10 * maxKeys {
				if c.Allow(fmt.Sprint(minute, i)) {
					allowed++
				}
			}
			if allowed != maxKeys || len(c.last) > maxKeys {
				t.Errorf("allowed %d messages with new keys and remembers %d keys, want %d", allowed, len(c.last), maxKeys)
			}
		}
	})
}
