package edge

import (
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/internal/testing/testenv"
)

// TestTryAllowHoldsAhead checks that TryAllow finds credits from the start of a window if its key
// was used in the previous window, even rarely. Demand is up to 0.8 of the limit.
func TestTryAllowHoldsAhead(t *testing.T) {
	const (
		edges, windows = 4, 12
		limit          = 1000
		window         = 10 * time.Second
	)
	inBubble(t, func(t *testing.T, b *bubble) {
		r := rand.New(rand.NewPCG(1, 1))
		type source struct {
			*Key
			// mean is the average interval between requests.
			mean time.Duration
			next time.Time
			// last is the window of the key's latest request.
			last int
		}
		var all []*source
		for i := range edges {
			l := b.edge(func(c *Config) { c.EdgeID = fmt.Sprint("edge-", i) }).Limiter("p")
			for j, share := range []float64{0.8, 0.3, 0.1, 0.03, 0.01, 0.004, 0.002, 0.001} {
				k, err := l.Key(fmt.Sprint("k", j))
				if err != nil {
					t.Fatal(err)
				}
				mean := time.Duration(float64(window) * edges / (share * limit))
				all = append(all, &source{k, mean, time.Now().Add(time.Duration(r.ExpFloat64() * float64(mean))), -1})
			}
		}
		start := time.Now()
		asked, denied := map[string]int{}, map[string]int{}
		total, no := 0, 0
		for {
			s := all[0]
			for _, other := range all {
				if other.next.Before(s.next) {
					s = other
				}
			}
			time.Sleep(time.Until(s.next))
			w := int(time.Since(start) / window)
			if w >= windows {
				break
			}
			ok := testenv.Value(s.TryAllow(1))
			if s.last >= w-1 && w > 1 { // used in this window or the one before
				asked[s.name]++
				total++
				if !ok {
					denied[s.name]++
					no++
				}
			}
			s.last = w
			s.next = s.next.Add(time.Duration(r.ExpFloat64() * float64(s.mean)))
		}
		t.Logf("%d of %d denied: %v of %v", no, total, denied, asked)
		if no*100 >= total {
			t.Errorf("%d of %d requests denied, want less than one in a hundred", no, total)
		}
		for k, n := range denied {
			if n > 3+asked[k]/50 {
				t.Errorf("%d of %d denied for key %s", n, asked[k], k)
			}
		}
	}, perWindow("p", limit, window))
}
