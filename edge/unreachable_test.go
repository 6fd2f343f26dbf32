package edge

import (
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/internal/testing/testenv"
)

// TestKeepsWhatItHolds checks that an edge can spend all its credits while the cluster is
// unreachable, whether the key is busy or has long been idle. When the cluster is reachable again,
// the edge returns idle credits.
func TestKeepsWhatItHolds(t *testing.T) {
	for _, tt := range []struct {
		name string
		// every is the interval between requests before the outage.
		every time.Duration
		// quiet is how long the key is unused after the outage begins.
		quiet time.Duration
	}{{"busy", time.Millisecond, 0}, {"quiet", 2 * time.Second, 14 * time.Second}} {
		t.Run(tt.name, func(t *testing.T) {
			inBubble(t, func(t *testing.T, b *bubble) {
				e := b.edge()
				l := e.Limiter("p")
				for start := time.Now(); time.Since(start) < time.Minute; time.Sleep(tt.every) {
					b.check(l, "k", 1)
				}
				time.Sleep(1100 * time.Millisecond)
				b.SetFailure(errDown)
				k, _ := l.Key("k")
				held := k.lease.Load().Left()
				time.Sleep(tt.quiet)
				for i := range held {
					if ok, _ := l.TryAllow("k", 1); !ok {
						t.Fatalf("denied with %d of %d credits left", held-i, held)
					}
				}
				if held == 0 || testenv.Value(l.TryAllow("k", 1)) {
					t.Errorf("%d held, and one more admitted", held)
				}
			}, perWindow("p", 1_000_000, 24*time.Hour))
		})
	}
	inBubble(t, func(t *testing.T, b *bubble) {
		e := b.edge()
		l := e.Limiter("p")
		b.earn(l, "k", 20)
		b.SetFailure(errDown)
		time.Sleep(20 * time.Second)
		if s := b.budget("p", "k"); s.Outstanding == s.Used {
			t.Fatalf("nothing is held: %+v", s)
		}
		b.SetFailure(nil)
		time.Sleep(2 * time.Second)
		if s := b.budget("p", "k"); s.Outstanding != 20 || s.Used != 20 {
			t.Errorf("after the outage: %+v, want the idle credits returned", s)
		}
	}, perWindow("p", 1000, 24*time.Hour))
}
