package edge

import (
	"context"
	"testing"
	"testing/synctest"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/edgehook"
)

// A region first grants the credits that it has, and requests the rest from its parent. A grant
// request waits for both parts. Package server/envoy/quota tests delegators against the state
// machine.
func TestDelegatorWaitsForTheRest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg := DefaultConfig()
		cfg.exchange = func(_ context.Context, req *tkcoordv1.ExchangeRequest) (*tkcoordv1.ExchangeResponse, error) {
			a := &tkcoordv1.LeaseResponse{
				WindowStartMs: 10_000, WindowEndMs: 20_000, TtlMs: 9000, Limit: 100, Available: 50, Granted: req.LeaseRequests[0].Need,
				ClockMs: 10_000,
			}
			if req.Seq == 1 {
				a.Granted = 3
			}
			return &tkcoordv1.ExchangeResponse{
				Session: 1, ClockMs: 10_000, ClusterId: "c", Incarnation: req.Incarnation, Seq: req.Seq,
				LeaseResponses: []*tkcoordv1.LeaseResponse{a},
			}, nil
		}
		l, err := newDelegator(cfg)
		if err != nil {
			t.Fatal(err)
		}
		defer l.Close()
		got := l.RequestGrants(t.Context(), []edgehook.GrantRequest{{Policy: "p", Key: "k", Want: 40}})[0]
		if got.Credits != 40 {
			t.Errorf("%d credits, %v; want 40", got.Credits, got.Err)
		}
	})
}
