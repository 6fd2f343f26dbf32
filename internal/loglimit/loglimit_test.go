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
		for i := range 2 * maxKeys {
			c.Allow(fmt.Sprint(i))
		}
		if len(c.last) > maxKeys {
			t.Errorf("remembers %d keys", len(c.last))
		}
	})
}
