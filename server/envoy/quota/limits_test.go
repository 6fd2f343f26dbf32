package quota

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/internal/bound"
)

func TestLimitsAreDividedByCaller(t *testing.T) {
	inWorld(t, 80, time.Minute, func(t *testing.T, w *world) {
		s := w.nodes[0]
		s.streamPool, s.bucketPool = s.cfg.Bounds.NewPool("streams", 5), s.cfg.Bounds.NewPool("buckets", 10)
		s.reportPool = s.cfg.Bounds.NewPool("report_bytes", 100*usageBytes)
		ctx, cancel := context.WithCancel(t.Context())
		var serving sync.WaitGroup
		// open starts a stream that reports the given number of buckets. The channel receives its end.
		open := func(owner bound.Owner, buckets int) (*crowd, chan error) {
			c, m := &crowd{link{ctx: ctx, reports: make(chan *envoyv1.UsageReports, 1)}, map[string]uint32{}}, new(envoyv1.UsageReports)
			for i := range buckets {
				id := idOf("policy", "p", "key", fmt.Sprint(owner, i))
				m.BucketQuotaUsages = append(m.BucketQuotaUsages, &envoyv1.Usage{BucketId: id, NumRequestsDenied: 1})
			}
			c.reports <- m
			ended := make(chan error, 1)
			serving.Go(func() { ended <- s.Serve(ctx, c, owner, func(string) bool { return true }) })
			time.Sleep(time.Second)
			synctest.Wait()
			return c, ended
		}
		expectRefused := func(name bound.Name, ended chan error) {
			t.Helper()
			if len(ended) == 0 {
				t.Errorf("a stream beyond the bound %s is still open", name)
			} else if e, ok := errors.AsType[*bound.Error](<-ended); !ok || e.Bound != name {
				t.Errorf("got %v, want the bound %s", e, name)
			}
		}
		_, ended := open("shop", 90)
		expectRefused("report_bytes", ended)
		shop, _ := open("shop", 20)
		for range 3 {
			open("shop", 0)
		}
		_, ended = open("shop", 0)
		expectRefused("streams", ended)
		bank, _ := open("bank", 2)
		cancel()
		serving.Wait()
		if len(shop.tokens) != 8 || len(bank.tokens) != 2 {
			t.Errorf("shop has %d buckets and bank %d, want 8 and 2", len(shop.tokens), len(bank.tokens))
		}
		for _, pool := range s.cfg.Bounds.Pools() {
			if pool.Used != 0 {
				t.Errorf("after all streams have ended: %+v", pool)
			}
		}
	})
}
