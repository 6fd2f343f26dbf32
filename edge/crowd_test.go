package edge

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
)

// TestCrowd runs many goroutines on a few edges and keys, over a network that loses requests and
// responses. It exercises the race detector, and checks that no window admits more than its limit.
func TestCrowd(t *testing.T) {
	const limit = 500
	random := testenv.Rand(0)
	inBubble(t, func(t *testing.T, b *bubble) {
		var mu sync.Mutex
		spent := map[string]int64{}
		admitted := func(_, key string, n int64, w escrow.Window, _ clock.Nanos) {
			mu.Lock()
			defer mu.Unlock()
			id := fmt.Sprint(key, w)
			spent[id] += n
			if spent[id] > limit {
				t.Errorf("%d of %q admitted in %v", spent[id], key, w)
			}
		}
		lossy := func(ctx context.Context, req *tkcoordv1.ExchangeRequest) (*tkcoordv1.ExchangeResponse, error) {
			if random.IntN(10) == 0 {
				return nil, errDown
			}
			res, err := b.exchange(ctx, req)
			if random.IntN(10) == 0 {
				return nil, errDown
			}
			return res, err
		}
		var wg sync.WaitGroup
		for i := range 3 {
			cfg := quietConfig()
			cfg.EdgeID = fmt.Sprint("edge-", i)
			cfg.IdleAfter = 300 * time.Millisecond
			cfg.MaxKeys = 6
			cfg.OnAdmit = admitted
			e := b.connect(cfg, lossy)
			for g := range 6 {
				wg.Go(func() {
					for n := range 400 {
						l, key := e.Limiter("p"), fmt.Sprint("k", random.IntN(7))
						ctx, cancel := context.WithTimeout(t.Context(), randomDuration(random, 30*time.Millisecond))
						if g%2 == 0 {
							_, _ = l.Check(ctx, key, random.Int64N(4))
						} else {
							l.TryAllow(key, random.Int64N(4))
						}
						cancel()
						if n%50 == 0 {
							e.Stats()
						}
						time.Sleep(randomDuration(random, 20*time.Millisecond))
					}
				})
			}
		}
		wg.Wait()
		synctest.Wait()
		mu.Lock()
		defer mu.Unlock()
		if len(spent) < 20 {
			t.Errorf("only %d windows saw any use", len(spent))
		}
	}, perWindow("p", limit, time.Second))
}

// randomDuration returns a duration in [0, limit).
func randomDuration(random *rand.Rand, limit time.Duration) time.Duration {
	return time.Duration(random.Int64N(int64(limit)))
}
