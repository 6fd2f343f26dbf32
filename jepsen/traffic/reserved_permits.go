package traffic

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/jepsen/check"
	"github.com/tkcoord/tkcoord/jepsen/history"
)

// The policies of a permitReserver, beside check.SingleUsePolicy.
const (
	estimatesPolicy = "estimates"
	inFlightPolicy  = "in-flight"
)

// withReservedPermits adds permitReservers to a workload with public clients, and clients that queue for the same permits.
func withReservedPermits(w Workload) Workload {
	w.Description += "; reservations take units and permits together"
	w.Policies = append(w.Policies, parsed(fmt.Sprintf(`version: 2
policies:
  %s: { strategy: gcra, limit: 1, period: 5s }
  %s: { strategy: gcra, limit: 22, period: 1s, burst: 40 }
  %s: { concurrency: { limit: 5 } }
`, check.SingleUsePolicy, estimatesPolicy, inFlightPolicy))...)
	w.Public.PermitReservers, w.Public.Waiters, w.Public.Queues = 6, 2, []string{inFlightPolicy}
	w.Requirements.ReservedPermits = 10
	return w
}

// A permitReserver uses the SDK to reserve a final part, estimates and a permit for one request after the other. Many requests outlast
// the TTL of their permit or of their reservation. An operator cancels some of them, and the edge crashes during others.
type permitReserver struct {
	*program
	random *rand.Rand
	// name is unique in a run, and is the prefix of the keys under check.SingleUsePolicy. requests counts the requests that may have been
	// admitted, so that a denied request is repeated with the same keys.
	name     string
	requests int
	// renewedAt is when the reservation, or the latest acknowledged renewal of its permit, was sent, on the program's clock.
	renewedAt atomic.Int64
}

// run makes requests until ctx ends.
func (p *permitReserver) run(ctx context.Context) {
	for ctx.Err() == nil {
		e, err := p.openEdgeWithoutLeases(ctx, grpc.WithChainUnaryInterceptor(p.recordRenewal))
		if err != nil {
			panic(err) // An unreachable cluster is not an error.
		}
		for ctx.Err() == nil && p.request(ctx, e) {
			wait(ctx, time.Duration(p.random.IntN(200))*time.Millisecond)
		}
		_ = e.Close() // The edge holds no credits.
	}
}

// recordRenewal is the interceptor that advances renewedAt.
func (p *permitReserver) recordRenewal(
	ctx context.Context, method string, req, reply any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
) error {
	sent := p.clocks.Monotonic()
	err := invoke(ctx, method, req, reply, conn, opts...)
	if res, ok := reply.(*tkcoordv1.RenewPermitsResponse); ok && err == nil && res.TtlMs > 0 {
		p.renewedAt.Store(int64(sent))
	}
	return err
}

// isHeld reports whether the work of r goes on. G4 does not count work that continues after a pause of its process, when
// the context is canceled too late, so isHeld also reads the clock.
func (p *permitReserver) isHeld(r *edge.Reservation) bool {
	usable := p.Rates.Usable(clock.Millis(permitTTL.Milliseconds()) - clock.Resolution)
	return r.Context().Err() == nil && p.clocks.Monotonic() < clock.Nanos(p.renewedAt.Load())+usable
}

// request makes one request, and records it if it is admitted. It returns false if the edge has crashed.
func (p *permitReserver) request(ctx context.Context, e *edge.Edge) bool {
	permits, err := e.Semaphore(inFlightPolicy, edge.SemaphoreOptions{TTL: permitTTL})
	if err != nil {
		panic(err) // The arguments are constants.
	}
	record := history.Reservation{
		Policy: estimatesPolicy, Key: keyName(0), Estimate: 1 + p.random.Int64N(maxEstimate), HasPermit: true, Sent: p.record.Now(),
	}
	single, key := e.Limiter(check.SingleUsePolicy), fmt.Sprint(p.name, "/", p.requests)
	p.renewedAt.Store(int64(p.clocks.Monotonic()))
	r, err := edge.ReserveAll(ctx, edge.ReserveOptions{TTL: time.Duration(100+p.random.IntN(2000)) * time.Millisecond},
		edge.Part{Limiter: e.Limiter(record.Policy), Key: record.Key, Cost: record.Estimate},
		edge.Part{Limiter: single, Key: key + "/final", Cost: 1, Final: true},
		edge.Part{Limiter: single, Key: key + "/estimate", Cost: 1},
		permits.Part("", 1))
	if err != nil || r.Allowed {
		p.requests++
	}
	if !r.Allowed {
		return true
	}
	record.Received, record.Cost = p.record.Now(), p.random.Int64N(record.Estimate+1)
	recordSettlement := func(s edge.Settlement, err error) {
		if err == nil {
			record.Settlements = append(record.Settlements, history.Settlement{Repeated: s.Repeated, Late: s.Late, Charged: s.Costs[0]})
		}
	}

	var operator sync.WaitGroup
	duration, fate := time.Duration(p.random.Int64N(int64(2*permitTTL))), p.random.IntN(8)
	isCanceled, crashes := fate < 3, fate == 3
	if isCanceled {
		record.Cost = 0 // The cancellation declares that.
		operator.Go(func() {
			wait(ctx, duration/4)
			recordSettlement(e.Keys().CancelReservation(ctx, r.ID))
		})
	}
	if h := heldFor(ctx, inFlightPolicy, 0, func() bool { return p.isHeld(r) }, duration); h.First != 0 {
		h.Lease, h.Abandoned = r.ID, crashes
		p.record.Hold(h)
	}
	operator.Wait()
	if crashes {
		e.Abandon()
	} else {
		err := r.Settle(ctx, record.Cost, 1, 1, 1)
		recordSettlement(r.Settlement(), err)
	}
	p.record.Reserve(record)
	return !crashes
}
