package edge_test

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/server/servertest"
)

// reserveCall reserves 10 tokens and one permit of the named policy for ann. The permit lasts for 2 s unless it is renewed.
func (t reserver) reserveCall(e *edge.Edge, policy string, o edge.ReserveOptions, more ...edge.Part) *edge.Reservation {
	t.Helper()
	calls, err := e.Semaphore(policy, edge.SemaphoreOptions{TTL: 2 * time.Second})
	if err != nil {
		t.Fatal(err)
	}
	parts := append(more, edge.Part{Limiter: e.Limiter("large"), Key: "ann", Cost: 10}, calls.Part("ann", 1))
	r, err := edge.ReserveAll(t.Context(), o, parts...)
	t.wantError(err, nil)
	return r
}

// The work outlasts the TTLs of its permits and of its reservation, and the leader is killed in between.
func TestReservedPermitsLimitTheWorkInFlight(t *testing.T) {
	runReserver(t, func(t reserver) {
		var inFlight, done atomic.Int64
		var workers sync.WaitGroup
		end := time.Now().Add(60 * time.Second)
		for range 6 {
			e := t.cluster.NewEdge()
			workers.Go(func() {
				for ; time.Now().Before(end); time.Sleep(50 * time.Millisecond) {
					r := t.reserveCall(e, "calls", edge.ReserveOptions{TTL: time.Second})
					if !r.Allowed {
						continue
					}
					if n := inFlight.Add(1); n > 2 {
						t.Errorf("%d calls are in flight under a limit of 2", n)
					}
					select {
					case <-time.After(5 * time.Second):
					case <-r.Context().Done():
					}
					inFlight.Add(-1)
					done.Add(1)
					t.wantError(r.Settle(t.Context(), 3), nil)
				}
			})
		}
		time.Sleep(21 * time.Second)
		t.cluster.Leader().Kill()
		workers.Wait()
		if n := done.Load(); n < 22 || n > 28 {
			t.Errorf("%d calls of 5 s have run in 60 s, want about 24", n)
		}
		t.wantRemaining("large", "ann", 1000000-3*done.Load())
	}, servertest.WithNodes(3))
}

func TestLostPermitsStopTheWork(t *testing.T) {
	runReserver(t, func(t reserver) {
		cfg := t.cluster.EdgeConfig()
		cfg.Fail = edge.FailOpen
		failOpen, err := edge.Open(t.Context(), cfg)
		if err != nil {
			t.Fatal(err)
		}
		defer failOpen.Abandon()
		for _, e := range []*edge.Edge{t.edge, failOpen} {
			r := t.reserveCall(e, "calls", edge.ReserveOptions{})
			ctx := edge.WithReservation(t.Context(), r)
			_, err := t.edge.Keys().CancelReservation(ctx, r.ID)
			t.wantError(err, nil)
			time.Sleep(time.Second)
			t.wantError(context.Cause(ctx), edge.ErrLost)
			t.wantError(r.Settle(ctx, 1), nil)
		}

		closed, open := t.reserveCall(t.edge, "calls", edge.ReserveOptions{}), t.reserveCall(failOpen, "calls", edge.ReserveOptions{})
		shadow := t.reserveCall(t.edge, "trial", edge.ReserveOptions{})
		t.cluster.Partition()
		time.Sleep(1900 * time.Millisecond)
		t.wantError(context.Cause(closed.Context()), edge.ErrLost)
		time.Sleep(10 * time.Second)
		t.wantError(open.Context().Err(), nil)
		if open.Held() {
			t.Error("permits that have expired count as held")
		}
		t.wantError(shadow.Context().Err(), nil)
	}, servertest.WithNodes(3))
}

// A reservation waits for a rate for longer than its permits last, but never for the permits.
func TestReservationWithPermitsWaitsForARate(t *testing.T) {
	runReserver(t, func(t reserver) {
		slow, wait := edge.Part{Limiter: t.edge.Limiter("slow"), Key: "ann", Final: true}, edge.ReserveOptions{MaxWait: time.Minute}
		first, begin := t.reserveCall(t.edge, "calls", wait, slow), time.Now()
		second := t.reserveCall(t.edge, "calls", wait, slow)
		if waited := time.Since(begin); !second.Allowed || waited < 4*time.Second {
			t.Errorf("got %+v after %v", second.Decision, waited)
		}
		time.Sleep(10 * time.Second)
		t.wantError(second.Context().Err(), nil)
		begin = time.Now()
		third := t.reserveCall(t.edge, "calls", wait, slow)
		if third.Reason != edge.ReasonLimit || time.Since(begin) > 500*time.Millisecond {
			t.Errorf("without a free permit: got %+v after %v", third.Decision, time.Since(begin))
		}

		// Another process settles, and Close waits for no permit that is gone.
		_, err := t.cluster.NewEdge().Settle(t.Context(), first.ID, 1)
		t.wantError(err, nil)
		time.Sleep(time.Second)
		context.AfterFunc(second.Context(), func() { t.wantError(second.Settle(t.Context(), 1), nil) })
		begin = time.Now()
		t.wantError(t.edge.Close(), nil)
		t.wantError(context.Cause(second.Context()), edge.ErrClosed)
		if len(second.Settlement().Costs) == 0 || time.Since(begin) > 500*time.Millisecond {
			t.Errorf("Close took %v, and the settlement is %+v", time.Since(begin), second.Settlement())
		}
	})
}

// After a long wait, the edge renews the permits before the work begins. That renewal may fail, or report a revocation.
func TestRenewalBeforeTheWork(t *testing.T) {
	runReserver(t, func(t reserver) {
		// reserve waits for 5 s of the 9 s that its permit lasts, at an edge that calls beforeRenewal with the reservation's ID.
		reserve := func(key string, beforeRenewal func(id string) error) (*edge.Reservation, error) {
			cfg := t.cluster.EdgeConfig()
			cfg.UnavailableAfter = time.Second
			cfg.DialOptions = append(cfg.DialOptions, grpc.WithChainUnaryInterceptor(func(
				ctx context.Context, method string, req, res any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, o ...grpc.CallOption,
			) error {
				if renewal, ok := req.(*tkcoordv1.RenewPermitsRequest); ok {
					if err := beforeRenewal(renewal.Id); err != nil {
						return err
					}
				}
				return invoke(ctx, method, req, res, conn, o...)
			}))
			e, err := edge.Open(t.Context(), cfg)
			if err != nil {
				t.Fatal(err)
			}
			t.Cleanup(e.Abandon)
			calls, err := e.Semaphore("calls", edge.SemaphoreOptions{TTL: 9 * time.Second})
			t.wantError(err, nil)
			slow, wait := edge.Part{Limiter: e.Limiter("slow"), Key: key, Final: true}, edge.ReserveOptions{MaxWait: time.Minute}
			_, err = edge.ReserveAll(t.Context(), wait, slow)
			t.wantError(err, nil)
			return edge.ReserveAll(t.Context(), wait, slow, calls.Part(key, 1))
		}

		r, err := reserve("ann", func(string) error { return status.Error(codes.Unavailable, "the node is down") })
		if err != nil || !r.Held() {
			t.Errorf("after a failed renewal: got %+v and %v, want the permit, which is still valid", r.Decision, err)
		}
		r, err = reserve("bob", func(id string) error {
			_, err := t.edge.Keys().CancelReservation(t.Context(), id)
			return err
		})
		if r.Allowed || !errors.Is(err, edge.ErrLost) || errors.Is(err, edge.ErrUnavailable) {
			t.Errorf("after a revocation: got %+v and %v, want a loss, to which no fail mode applies", r.Decision, err)
		}
	})
}
