package edge

import (
	"fmt"
	"testing"
	"time"
)

// TestDelayedFlush checks that keys in steady use share exchanges, although each runs low at a
// different time, and that the delay causes no strict checks.
func TestDelayedFlush(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		l := b.edge().Limiter("p")
		const keys, seconds, warm = 100, 60, 20
		var before uint64
		for i := range seconds * keys * 5 {
			if i == warm*keys*5 {
				before = l.edge.Stats().Exchanges
			}
			if d := b.check(l, fmt.Sprint("k", i*7919%keys), 1); i >= warm*keys*5 && d.Source != FromCredits {
				t.Fatalf("request %d: %+v", i, d)
			}
			time.Sleep(time.Second / (5 * keys))
		}
		if n := l.edge.Stats().Exchanges - before; n > 4*(seconds-warm) {
			t.Errorf("%d exchanges in %d s", n, seconds-warm)
		}
	}, perWindow("p", 10_000_000, time.Hour))
}
