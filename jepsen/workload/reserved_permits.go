package workload

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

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
}

// run makes requests until ctx ends.
func (p *permitReserver) run(ctx context.Context) {
	for ctx.Err() == nil {
		e, err := p.openEdgeWithoutLeases(ctx)
		if err != nil {
			panic(err) // An unreachable cluster is not an error.
		}
		for ctx.Err() == nil && p.request(ctx, e) {
			wait(ctx, time.Duration(p.random.IntN(200))*time.Millisecond)
		}
		_ = e.Close() // The edge holds no credits.
	}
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
	if h := heldFor(ctx, inFlightPolicy, 0, r.Held, duration); h.First != 0 {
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
