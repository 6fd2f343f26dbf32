package cli

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/edge"
)

// A biller debits tokens from a budget that is never exhausted, and counts them. It always has
// several debits in flight, so that some are in flight when a node dies.
type biller struct {
	*edge.Edge
	billed atomic.Int64
}

const (
	billLanes  = 24 // each has its own key, because a meter sends one request at a time per key
	billBudget = 1_000_000_000
	billPolicy = "  bill:\n    limit: 1000000000\n    period: 365d\n    overdraft: true\n"
)

func newBiller(t testing.TB, c *children, count *admissions) *biller {
	cfg := edge.DefaultConfig()
	cfg.UnavailableAfter, cfg.NoLeases = time.Minute, true // Every debit goes to the cluster.
	return &biller{Edge: openEdge(t, c, "biller", count, cfg)}
}

func (b *biller) bill(t testing.TB, ctx context.Context) {
	var work sync.WaitGroup
	defer work.Wait()
	for lane := range billLanes {
		work.Go(func() {
			for ctx.Err() == nil {
				// NB: the context is never canceled, because the outcome of the last debit would
				// then be unknown.
				if d, err := b.Meter("bill").Check(t.Context(), fmt.Sprint("lane-", lane), 7); err != nil || !d.Allowed {
					t.Errorf("a debit: %+v, %v", d, err)
					return
				}
				b.billed.Add(7)
				time.Sleep(2 * time.Millisecond)
			}
		})
	}
}

// check compares what was billed with what the cluster counted.
func (b *biller) check(t testing.TB, c *children) {
	t.Helper()
	limiter, counted := throttlekitv1.NewRateLimiterClient(c.dial(t)[0]), int64(0)
	for lane := range billLanes {
		res, err := limiter.Debit(t.Context(), &throttlekitv1.DebitRequest{Policy: "bill", Key: fmt.Sprint("lane-", lane), Tokens: 1})
		if err != nil {
			t.Fatal(err)
		}
		counted += billBudget - 1 - res.Decision.Remaining
	}
	t.Logf("%d tokens billed", b.billed.Load())
	if n := b.billed.Load(); n != counted || n < 1000 {
		t.Errorf("%d tokens were billed, %d were counted", n, counted)
	}
}
