package edge

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"google.golang.org/protobuf/proto"
)

// TestExchangesAreBounded checks that keys that do not fit into one exchange go into the next, and
// that at most one exchange is in flight.
func TestExchangesAreBounded(t *testing.T) {
	for _, size := range []int{5, 900} {
		// The key size determines whether the bound on the count or on the bytes applies.
		inBubble(t, func(t *testing.T, b *bubble) {
			const keys = 5000
			underWay, most, largest := 0, 0, 0
			var mu sync.Mutex
			measured := func(ctx context.Context, req *tkcoordv1.ExchangeRequest) (*tkcoordv1.ExchangeResponse, error) {
				mu.Lock()
				underWay++
				if underWay > 1 {
					t.Error("two exchanges under way")
				}
				most, largest = max(most, len(req.LeaseRequests)), max(largest, proto.Size(req))
				mu.Unlock()
				res, err := b.exchange(ctx, req)
				mu.Lock()
				underWay--
				mu.Unlock()
				return res, err
			}
			l := b.connect(quietConfig(), measured).Limiter("p")
			release := b.block()
			l.TryAllow("first", 1) // The other keys wait behind this exchange.
			synctest.Wait()
			for i := range keys - 1 {
				l.TryAllow(fmt.Sprintf("%0*d", size, i), 1)
			}
			release()
			b.settle()
			if held := policyStats(l.edge, "p").Held; held != keys {
				t.Errorf("%d keys hold %d credits, want one each", keys, held)
			}
			mu.Lock() // An exchange may be in flight.
			defer mu.Unlock()
			if most > maxLeaseRequests || largest > maxLeaseRequestBytes+4096 {
				t.Errorf("an exchange had %d lease requests, one %d bytes", most, largest)
			}
			if size == 5 && most < maxLeaseRequests || size == 900 && largest < maxLeaseRequestBytes/2 {
				t.Errorf("exchanges had at most %d lease requests and %d bytes: nothing was put together", most, largest)
			}
		}, perWindow("p", 100, time.Hour))
	}
}

// TestSequence checks that each exchange has its own sequence number and carries the session.
func TestSequence(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		var seen []*tkcoordv1.ExchangeRequest
		l := b.connect(quietConfig(), func(ctx context.Context, req *tkcoordv1.ExchangeRequest) (*tkcoordv1.ExchangeResponse, error) {
			seen = append(seen, req)
			if len(seen)%3 == 2 {
				_, _ = b.exchange(ctx, req) // The response is lost.
				return nil, errDown
			}
			return b.exchange(ctx, req)
		}).Limiter("p")
		for i := range 5 {
			b.spendLeased(l, strings.Repeat("k", i+1), 1)
		}
		synctest.Wait()
		for i, req := range seen {
			if req.Seq != uint64(i+1) || i > 0 && req.Session != 1 || req.Incarnation != seen[0].Incarnation || req.EdgeId != "edge-1" {
				t.Errorf("exchange %d: seq %d, session %d, incarnation %x of %q", i, req.Seq, req.Session, req.Incarnation, req.EdgeId)
			}
		}
	}, perWindow("p", 100, time.Hour))
}

// TestLinger checks that an exchange allows the leader to linger only while its keys have
// credits, and that the time spent lingering does not count towards the round-trip time.
func TestLinger(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		var lingering, urgent atomic.Int64
		e := b.connect(quietConfig(), func(ctx context.Context, req *tkcoordv1.ExchangeRequest) (*tkcoordv1.ExchangeResponse, error) {
			d := time.Duration(req.LingerMs) * time.Millisecond
			if d > 0 {
				lingering.Add(1)
			} else {
				urgent.Add(1)
			}
			if d > time.Duration(maxLinger) {
				t.Errorf("an exchange may take %v longer", d)
			}
			time.Sleep(d)
			res, err := b.exchange(ctx, req)
			res.WaitedMs = req.LingerMs
			return res, err
		})
		l := e.Limiter("p")
		for range 60_000 {
			b.check(l, "k", 1)
			time.Sleep(time.Millisecond)
		}
		if p, u := lingering.Load(), urgent.Load(); p < 5 || u == 0 || u > 20 || e.Stats().RoundTrip > 2*b.rtt {
			t.Errorf("%d lingering and %d urgent exchanges, with a round trip of %v", p, u, e.Stats().RoundTrip)
		}
	}, perWindow("p", 1_000_000, time.Minute))
}
