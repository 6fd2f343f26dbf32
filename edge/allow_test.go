package edge

import (
	"context"
	"fmt"
	"testing"
	"time"
)

// TestAllowDecidesFirstRequest checks that the first request for a key is admitted, and the first
// one above the limit is denied.
func TestAllowDecidesFirstRequest(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		l := b.edge().Limiter("p")
		for i := range 4 {
			if got := l.Allow(t.Context(), "new", 1); got != (i < 3) {
				t.Errorf("request %d under a limit of 3: Allow = %v", i+1, got)
			}
		}
	}, perWindow("p", 3, time.Minute))
}

// TestAllowWaitsBounded checks that Allow returns even if all RPCs hang and its context has no
// deadline.
func TestAllowWaitsBounded(t *testing.T) {
	for _, fail := range []Fail{FailClosed, FailOpen} {
		t.Run(fail.String(), func(t *testing.T) {
			inBubble(t, func(t *testing.T, b *bubble) {
				e := b.edge(func(c *Config) { c.Fail = fail })
				l := e.Limiter("p")
				b.spendLeased(l, "held", 1)
				defer b.block()()
				ctx, cancel := context.WithCancel(context.Background())
				for i, most := range []time.Duration{e.cfg.UnavailableAfter + e.cfg.AttemptTimeout, 0} {
					time.Sleep(time.Duration(i) * time.Second)
					start := time.Now()
					if got, took := l.Allow(ctx, fmt.Sprint("new", i), 1), time.Since(start); got != (fail == FailOpen) || took > most {
						t.Errorf("request %d: Allow = %v after %v, want the fail policy after at most %v", i+1, got, took, most)
					}
				}
				cancel()
				if !l.Allow(ctx, "held", 1) {
					t.Error("with credits held no context is needed")
				}
			}, perWindow("p", 100, time.Minute))
		})
	}
}
