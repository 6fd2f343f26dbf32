package edge

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm/wire"
)

// shedHint is how long errShed asks its caller to wait.
const shedHint = 200 * time.Millisecond

// errShed is the error of an overloaded node.
var errShed = func() error {
	overloaded := errors.New("overloaded")
	table := wire.ErrorTable{{Err: overloaded, Code: codes.ResourceExhausted, Reason: reason.Overloaded}}
	return table.Status(&wire.RetryError{Err: overloaded, Delay: shedHint}, "")
}()

// TestCallsBackOffWhenOverloaded sheds all calls of one unary method, after the edge has acquired a permit.
func TestCallsBackOffWhenOverloaded(t *testing.T) {
	for _, c := range []struct {
		name, method string
		call         func(context.Context, *Edge, *Semaphore, *Permit) error
		want         error
	}{
		{"exchange", tkcoordv1.Edge_Exchange_FullMethodName, func(ctx context.Context, e *Edge, _ *Semaphore, _ *Permit) error {
			e.probeCluster()
			time.Sleep(e.cfg.UnavailableAfter + maxBackoff)
			_, err := e.Limiter("window").Check(ctx, "k", 1)
			return err
		}, ErrOverloaded},
		{"acquire", tkcoordv1.Edge_Acquire_FullMethodName, func(ctx context.Context, _ *Edge, s *Semaphore, _ *Permit) error {
			_, err := s.Acquire(ctx, "", 1)
			return err
		}, ErrOverloaded},
		{"renew", tkcoordv1.Edge_Acquire_FullMethodName, func(_ context.Context, _ *Edge, _ *Semaphore, p *Permit) error {
			<-p.Context().Done()
			return context.Cause(p.Context())
		}, ErrLost},
		{"release", tkcoordv1.Edge_ReleaseTicket_FullMethodName, func(_ context.Context, _ *Edge, _ *Semaphore, p *Permit) error {
			p.Release()
			return nil
		}, nil},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newFleet(t, semaphore("p", 2), perWindow("window", 100, time.Hour))
				f.leader = "n2"
				var shedding atomic.Bool
				var times attemptTimes
				cfg := f.config("n1", "n2", "n3")
				cfg.UnavailableAfter, cfg.AttemptTimeout = 2*time.Second, 2*time.Second
				cfg.DialOptions = append(cfg.DialOptions, grpc.WithUnaryInterceptor(func(
					ctx context.Context, method string, req, res any, conn *grpc.ClientConn,
					invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
				) error {
					if method != c.method || !shedding.Load() {
						return invoke(ctx, method, req, res, conn, opts...)
					}
					times.record()
					return errShed
				}))
				e := openEdge(t, cfg)
				s, _ := e.Semaphore("p", SemaphoreOptions{TTL: 30 * time.Second})
				p, err := s.Acquire(t.Context(), "", 1)
				if err != nil {
					t.Fatal(err)
				}
				defer p.Release()
				shedding.Store(true)
				err = c.call(t.Context(), e, s, p)
				shedding.Store(false)
				if !errors.Is(err, c.want) || e.nodes.address() != "n2" {
					t.Errorf("got %v, and the edge uses %s; want %v, and the leader", err, e.nodes.address(), c.want)
				}
				times.expectBackoff(t)
			})
		})
	}
}
