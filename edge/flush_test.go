package edge

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"
)

// TestDelayedFlush checks that keys in steady use share exchanges, although each runs low at a
// different time. The delay causes no denials, and a caller that waits gets its response after one
// round trip.
func TestDelayedFlush(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		l := b.edge().Limiter("p")
		const keys, seconds, warm = 200, 60, 10
		var before uint64
		for i := range seconds * keys * 5 {
			if i == warm*keys*5 {
				before = l.edge.Stats().Exchanges
			}
			k := fmt.Sprint("k", i*7919%keys)
			if i < warm*keys*5 {
				b.check(l, k, 1)
			} else if !l.TryAllow(k, 1) {
				t.Fatalf("%s denied after %d requests", k, i)
			}
			time.Sleep(time.Second / (5 * keys))
		}
		if n := l.edge.Stats().Exchanges - before; n > 4*(seconds-warm) {
			t.Errorf("%d exchanges in %d s", n, seconds-warm)
		}
		for i := range 20 {
			var name string // name is the name of a key whose lease request is being delayed.
			for tries := 0; name == ""; tries++ {
				if tries == 10_000 {
					t.Fatal("no key waits for others")
				}
				l.TryAllow(fmt.Sprint("k", i*7919%keys), 1)
				time.Sleep(time.Millisecond)
				synctest.Wait()
				name = l.edge.delayedKey()
			}
			k, err := l.Key(name)
			if err != nil {
				t.Fatal(err)
			}
			start := time.Now()
			b.check(l, name, int64(k.lease.Load().Left())+1)
			if time.Since(start) != b.rtt {
				t.Fatalf("a request waits for %v, want %v", time.Since(start), b.rtt)
			}
		}
	}, perWindow("p", 10_000_000, time.Hour))
}

// delayedKey returns the name of a key whose lease request is being delayed, or "" if there is none.
func (e *Edge) delayedKey() string {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.flush.keys == 0 {
		return ""
	}
	return e.pending[0].name
}
