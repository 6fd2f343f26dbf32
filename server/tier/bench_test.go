package tier

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// grantAll grants every request in full, in a window that never ends.
func grantAll(_ context.Context, req *tkcoordv1.ExchangeRequest) (*tkcoordv1.ExchangeResponse, error) {
	res := &tkcoordv1.ExchangeResponse{Session: 1, ClockMs: 2, ClusterId: "test", Incarnation: req.Incarnation, Seq: req.Seq}
	for _, a := range req.LeaseRequests {
		res.LeaseResponses = append(res.LeaseResponses, &tkcoordv1.LeaseResponse{
			WindowStartMs: 1, WindowEndMs: 1 << 40, Granted: a.Want, TtlMs: 1<<40 - 3, Limit: int64(escrow.MaxCredits), Available: 1 << 40,
		})
	}
	return res, nil
}

// BenchmarkCheck measures one check from credits that the node already holds.
func BenchmarkCheck(b *testing.B) {
	rate := strategy.Params{Name: strategy.TokenBucket, Capacity: 1e15, RefillPerSec: 1e6}
	for _, bm := range []struct {
		name   string
		policy policy.Policy
	}{
		{"credits", leasedBy(rate, policy.Tier{Batch: 1e9})},
		{"ledger", leased(escrow.MaxCredits, time.Hour, policy.Tier{Batch: 1e9})},
	} {
		for _, keys := range []int{1, 1024} {
			b.Run(fmt.Sprintf("%s/keys=%d", bm.name, keys), func(b *testing.B) {
				at := time.Now()
				tier := newTier(b, newDesk(b, rate), func(c *Config) {
					c.Edge.Monotonic = func() clock.Nanos { return clock.Nanos(time.Since(at)) }
					c.Exchange = grantAll
				})
				defer tier.Close()
				names := make([]string, keys)
				for i := range names {
					names[i] = fmt.Sprintf("2001:db8:%x:%x::", i*7919&0xffff, i)
					if _, err := tier.Check(b.Context(), &bm.policy, names[i], 1); err != nil {
						b.Fatal(err)
					}
				}
				ctx := b.Context()
				b.ReportAllocs()
				i := 0
				for b.Loop() {
					if got, err := tier.Check(ctx, &bm.policy, names[i&(keys-1)], 1); err != nil || !got.Allowed {
						b.Fatal(got, err)
					}
					i++
				}
			})
		}
	}
}
