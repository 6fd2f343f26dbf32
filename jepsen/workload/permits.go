package workload

import (
	"context"
	"log/slog"
	"math/rand/v2"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"google.golang.org/grpc"
)

// permitTTL is short, so that those who hold permits depend on renewals.
const permitTTL = 1200 * time.Millisecond

// openEdgeWithoutLeases returns an edge for visitors, and for those who wait for permits or reserve them.
func (r *program) openEdgeWithoutLeases(ctx context.Context) (*edge.Edge, error) {
	creds, err := r.credentials()
	if err != nil {
		return nil, err
	}
	cfg := edge.DefaultConfig()
	cfg.EdgeID = "node:" + cfg.EdgeID // NB: as edges of nodes it keeps no record of its exchanges, which ask for nothing
	cfg.Addresses, cfg.Rates, cfg.Monotonic = r.Addresses, r.Rates, r.clocks.Monotonic
	cfg.Logger, cfg.DialOptions = slog.New(slog.DiscardHandler), []grpc.DialOption{grpc.WithTransportCredentials(creds)}
	cfg.NoLeases = true
	return edge.Open(ctx, cfg)
}

// queueUp waits for a permit, holds it for some time and gives it back, again and again until ctx ends. A
// permit counts as held as long as the SDK says so.
func (r *program) queueUp(ctx context.Context, e *edge.Edge, random *rand.Rand) {
	for ctx.Err() == nil {
		policy := r.Public.Queues[random.IntN(len(r.Public.Queues))]
		s, err := e.Semaphore(policy, edge.SemaphoreOptions{TTL: permitTTL})
		if err != nil {
			panic(err) // NB: the arguments are constants of a workload
		}
		p, err := s.Acquire(ctx, "", 1)
		if err != nil { // nobody leads, or the run is over
			wait(ctx, time.Duration(random.IntN(100))*time.Millisecond)
			continue
		}
		if h := heldFor(ctx, policy, p.Token(), p.Held, time.Duration(random.Int64N(int64(2*permitTTL)))); h.First != 0 {
			r.record.Hold(h)
		}
		p.Release()
	}
}
