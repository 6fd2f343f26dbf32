package bubble

import (
	"context"
	"fmt"
	"math/rand/v2"
	"time"

	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/jepsen/workload"
)

// A client is one machine with an edge. Its edges come and go under one name,
// as processes of one service do.
type client struct {
	c   *cluster
	i   int
	ip  string
	rnd *rand.Rand
}

// live runs one process of the client after the other, until ctx ends.
func (k *client) live(ctx context.Context) {
	for life := 0; ctx.Err() == nil; life++ {
		k.once(ctx, life)
		if sleep(ctx, time.Duration(k.rnd.ExpFloat64()*float64(500*time.Millisecond))) != nil {
			return
		}
	}
}

// once runs one process. It ends in order, or by a crash with credits in hand.
func (k *client) once(ctx context.Context, life int) {
	h := k.c.net.NewHost(k.ip)
	mono := k.c.newOscillator()
	cfg := edge.DefaultConfig()
	cfg.EdgeID = fmt.Sprintf("e%d", k.i)
	for i := range members {
		cfg.Addresses = append(cfg.Addresses, k.c.members[(i+k.i)%members].address(grpcPort))
	}
	r := &record{}
	w, err := history.NewWriter(r, history.Header{
		Client: fmt.Sprintf("%s/%d", cfg.EdgeID, life), Role: history.RoleEdge, Edge: cfg.EdgeID,
	}, k.c.time)
	if err != nil {
		panic(err) // in memory
	}
	cfg.DialOptions = []grpc.DialOption{
		grpc.WithContextDialer(h.Dial),
		grpc.WithChainUnaryInterceptor(k.observeResponse, workload.Recorder(w)), grpc.WithChainStreamInterceptor(workload.ItemRecorder(w)),
	}
	cfg.Horizon, cfg.IdleAfter = k.c.swarm.horizon, k.c.swarm.idleAfter
	cfg.Rates, cfg.Monotonic = k.c.swarm.settings.Rates, mono.now
	cfg.Logger = k.c.log.With("edge", cfg.EdgeID, "life", life)
	cfg.OnAdmit = func(policy, key string, n int64, window escrow.Window, _ clock.Nanos) {
		w.Admit(policy, key, int64(window.Start), n, k.c.time())
	}
	e, err := edge.Open(ctx, cfg)
	if err != nil {
		k.c.violated("edge %d does not start: %v", k.i, err)
		return
	}
	if k.rnd.IntN(2) == 0 { // Fixed batches are leased even under small limits, and must be recalled.
		for _, p := range k.c.swarm.policies {
			if err := e.Limiter(p.Name).SetBatch(edge.Batch{Size: 2 + k.rnd.Int64N(12)}); err != nil {
				k.c.violated("edge %d: %v", k.i, err)
			}
		}
	}
	age := time.Duration(k.rnd.ExpFloat64() * float64(20*time.Second))
	living, cancel := context.WithTimeout(ctx, age)
	defer cancel()
	if k.c.swarm.pending {
		k.hotTraffic(living, e, w, mono)
	} else {
		k.traffic(living, e, w, mono)
	}
	crashed := ctx.Err() == nil && k.rnd.IntN(2) == 0
	if crashed {
		h.Kill()
	}
	_ = e.Close() // what cannot be given back stays counted as granted
	if crashed {
		k.c.count(&k.c.stats.EdgeCrashes)
	}
	h.Kill()
	k.c.keep(w, r)
}

// traffic sends requests until ctx ends. Many come around the ends of windows,
// where a deadline that is too late shows.
func (k *client) traffic(ctx context.Context, e *edge.Edge, w *history.Writer, mono *oscillator) {
	s := &k.c.swarm
	for ctx.Err() == nil {
		p := s.policies[k.rnd.IntN(len(s.policies))]
		l, key := e.Limiter(p.Name), fmt.Sprintf("k%d", k.rnd.IntN(s.keys))
		n := 1 + k.rnd.Int64N(3)
		switch k.rnd.IntN(8) {
		case 0: // the last and the first milliseconds of a window
			k.untilEnd(ctx, p.Cadence.Period)
			for range 60 {
				l.TryAllow(key, 1)
				time.Sleep(time.Millisecond)
			}
		case 1: // a burst
			for range 20 {
				l.TryAllow(key, n)
			}
		case 2, 3:
			l.TryAllow(key, n)
		case 4: // one of many slow keys
			key = fmt.Sprintf("user%d", k.rnd.IntN(30))
			fallthrough
		default:
			if d := workload.Check(ctx, w, l, key, n, time.Second); d.Source == edge.FromExchange {
				k.c.replied(k.i, 0)
			}
		}
		if k.rnd.IntN(200) == 0 {
			mono.drift(k.c.rate())
		}
		_ = sleep(ctx, time.Duration(k.rnd.ExpFloat64()*float64(s.think)))
	}
}

// untilEnd waits until shortly before a window ends, as far as anybody outside
// can tell, and not longer than three seconds.
func (k *client) untilEnd(ctx context.Context, period clock.Millis) {
	now := clock.Millis(k.c.clock.Load())
	rest := time.Duration(period-now%period) * time.Millisecond
	if rest < 3*time.Second {
		_ = sleep(ctx, rest-30*time.Millisecond)
	}
}

// observeResponse notes what an edge was answered, and at times sends a message once more.
func (k *client) observeResponse(
	ctx context.Context, method string, req, res any, cc *grpc.ClientConn, call grpc.UnaryInvoker, opts ...grpc.CallOption,
) error {
	err := call(ctx, method, req, res, cc, opts...)
	x, isExchange := res.(*tkcoordv1.ExchangeResponse)
	if !isExchange {
		return err
	}
	if err != nil {
		k.c.count(&k.c.stats.Failed)
		return err
	}
	k.c.replied(k.i, x.Index)
	if k.c.draw(30) == 0 { // it changes nothing
		if again := new(tkcoordv1.ExchangeResponse); call(ctx, method, req, again, cc, opts...) == nil {
			k.c.replied(k.i, again.Index)
		}
	}
	return nil
}
