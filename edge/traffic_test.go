package edge

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm/wire"
)

// An edge's admission and denial counts reach the cluster exactly once, even if an exchange fails
// or the session or a window ends.
func TestTrafficIsReportedOnce(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		var admitted, denied atomic.Int64
		var failing, endSession atomic.Bool
		e := b.edge()
		e.mu.Lock()
		e.noTraffic = false // Report traffic, as an edge with its own connections does.
		exchange := e.exchange
		e.exchange = func(ctx context.Context, req *tkcoordv1.ExchangeRequest) (*tkcoordv1.ExchangeResponse, error) {
			if failing.Load() {
				return nil, errDown
			}
			if endSession.Swap(false) {
				return nil, wire.Error(codes.Aborted, "the session has ended", reason.SessionEnded, nil)
			}
			res, err := exchange(ctx, req)
			if err != nil {
				return nil, err
			}
			for _, x := range req.Traffic {
				if x.Policy != "p" {
					t.Errorf("%v", x)
				}
				admitted.Add(x.Admitted)
				for _, n := range x.DeniedByReason {
					denied.Add(n)
				}
			}
			return res, nil
		}
		e.mu.Unlock()
		l := e.Limiter("p")
		var wantAdmitted, wantDenied int64
		for i := range 900 {
			failing.Store(i%100 > 90)
			if ok, _ := l.TryAllow([]string{"a", "b", "c"}[i%3], 1); ok {
				wantAdmitted++
			} else {
				wantDenied++
			}
			if i == 450 {
				endSession.Store(true)
			}
			time.Sleep(20 * time.Millisecond)
		}
		failing.Store(false)
		for range 3 { // Cause exchanges that can carry the traffic report.
			time.Sleep(5 * time.Second)
			for _, key := range []string{"a", "b", "c"} {
				if ok, _ := l.TryAllow(key, 1); ok {
					wantAdmitted++
				} else {
					wantDenied++
				}
			}
		}
		if err := e.Close(); err != nil {
			t.Fatal(err)
		}
		synctest.Wait()
		if admitted, denied := admitted.Load(), denied.Load(); admitted != wantAdmitted || denied != wantDenied || wantDenied < 100 ||
			wantAdmitted < 100 {
			t.Errorf("the cluster counted %d admitted and %d denied, want %d and %d", admitted, denied, wantAdmitted, wantDenied)
		}
	}, perWindow("p", 40, 3*time.Second))
}

// Denials from the cache are reported with their reason, although their key sends no lease requests. The
// cluster has counted the other decisions itself.
func TestCachedDenialsAreReported(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		var admitted, denied atomic.Int64
		e := b.connect(quietConfig(), func(ctx context.Context, req *tkcoordv1.ExchangeRequest) (*tkcoordv1.ExchangeResponse, error) {
			for _, x := range req.Traffic {
				admitted.Add(x.Admitted)
				denied.Add(x.DeniedByReason[ReasonLimit])
			}
			return b.exchange(ctx, req)
		})
		e.mu.Lock()
		e.noTraffic = false // Report traffic, as an edge with its own connections does.
		e.mu.Unlock()
		b.earn(e.Limiter("p"), "a", 8)
		time.Sleep(2 * time.Second)
		if admitted.Load() != 0 || denied.Load() != 2 {
			t.Errorf("the edge reported %d admitted and %d denied, want 0 and 2", admitted.Load(), denied.Load())
		}
		b.earn(e.Limiter("p"), "a", 4)
		if err := e.Close(); err != nil || denied.Load() != 5 {
			t.Errorf("Close = %v, with %d denials reported, want 5", err, denied.Load())
		}
	}, perWindow("p", 5, time.Minute))
}
