package edge

import (
	"fmt"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/internal/testing/testenv"
)

// TestPiggyback checks that keys that will soon need credits join the exchange that another key
// needs now. A hundred busy keys then cause few exchanges, and their requests rarely wait.
func TestPiggyback(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		e := b.edge()
		l := e.Limiter("p")
		r := testenv.Rand(0)
		names := make([]string, 100)
		for i := range names {
			names[i] = fmt.Sprint("k", i)
		}
		const warm, seconds = 15, 30
		var before uint64
		waited := 0
		for i := range (warm + seconds) * 1000 {
			if i == warm*1000 {
				before, waited = e.Stats().Exchanges, 0
			}
			for range 2 {
				start := time.Now()
				if d := b.check(l, names[int(float64(len(names))*r.Float64()*r.Float64())], 1); !d.Allowed {
					t.Fatalf("%+v far below the limit", d)
				}
				if time.Since(start) > 0 {
					waited++
				}
			}
			time.Sleep(time.Millisecond)
		}
		exchanges := e.Stats().Exchanges - before
		t.Logf("%d exchanges in %d s, %d of %d requests waited", exchanges, seconds, waited, 2000*seconds)
		if exchanges > 5*seconds || waited > 2000*seconds/1000 {
			t.Errorf("%d exchanges in %d s, and %d requests waited", exchanges, seconds, waited)
		}
	}, perWindow("p", 1_000_000, time.Minute))
}
