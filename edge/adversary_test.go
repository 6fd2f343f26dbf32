package edge

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

// An adversary is a faulty network between edges and two clusters that have the same policies. It
// may do anything except forge a valid response. It fails calls with any code and text; loses,
// delays, duplicates and reorders messages; misroutes requests to the other cluster; forges
// requests; and replays earlier responses to any edge.
type adversary struct {
	*gossip
	// rnd needs no lock, because it serves one edge, which has at most one exchange in flight.
	rnd  *rand.Rand
	last *tkcoordv1.ExchangeResponse
}

// gossip records the messages that the adversaries of all edges have seen.
type gossip struct {
	b      *bubble
	other  *cluster
	active atomic.Bool

	mu    sync.Mutex // guards the rest
	asked []*tkcoordv1.ExchangeRequest
	heard []*tkcoordv1.ExchangeResponse
	// errs has errors that the clusters returned.
	errs []error
}

const remembers = 200 // remembers is the number of recent messages that are kept for replay.

func keep[T any](g *gossip, to *[]T, m T) {
	g.mu.Lock()
	defer g.mu.Unlock()
	*to = append(*to, m)
	if len(*to) > remembers {
		*to = (*to)[1:]
	}
}

// draw returns a random element of *from, or the zero value if it is empty.
func draw[T any](a *adversary, from *[]T) (m T) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if len(*from) > 0 {
		m = (*from)[a.rnd.IntN(len(*from))]
	}
	return m
}

// exchange carries one exchange of the edge to its cluster, and may inject a fault.
func (a *adversary) exchange(ctx context.Context, req *tkcoordv1.ExchangeRequest) (*tkcoordv1.ExchangeResponse, error) {
	keep(a.gossip, &a.asked, proto.CloneOf(req))
	if !a.active.Load() {
		return a.ask(ctx, a.b.cluster, req)
	}
	a.pause(50 * time.Millisecond)
	switch a.rnd.IntN(13) {
	case 0:
		return nil, a.refusal()
	case 1: // The request arrives, but the response is lost.
		_, _ = a.ask(ctx, a.b.cluster, req)
		return nil, a.refusal()
	case 2: // The request goes to the other cluster, as if it were addressed to it.
		forged := proto.CloneOf(req)
		if a.rnd.IntN(4) > 0 {
			forged.ClusterId, forged.Session = "", 0
		}
		return a.ask(ctx, a.other, forged)
	case 3:
		res := draw(a, &a.heard)
		if a.rnd.IntN(4) > 0 {
			res = a.last // Replay this edge's own last response, which is the most plausible one.
		}
		if res != nil {
			return proto.CloneOf(res), nil
		}
	case 4:
		if err := draw(a, &a.errs); err != nil {
			return nil, err
		}
	case 5: // An old request is delivered again, and its response is returned for this request.
		if old := draw(a, &a.asked); old != nil {
			return a.ask(ctx, a.b.cluster, old)
		}
	case 6: // Old requests overtake this one.
		for range 3 {
			_, _ = a.ask(ctx, a.b.cluster, draw(a, &a.asked))
		}
	case 7: // The response is slow.
		res, err := a.ask(ctx, a.b.cluster, req)
		a.pause(2 * time.Second)
		return res, err
	case 8: // A forged request makes the cluster respond with something that is not true of this edge.
		forged := proto.CloneOf(req)
		forged.Session += 1000
		return a.ask(ctx, a.b.cluster, forged)
	case 9: // The response is truncated.
		res, err := a.ask(ctx, a.b.cluster, req)
		if err == nil && len(res.LeaseResponses) > 0 {
			res.LeaseResponses = res.LeaseResponses[:a.rnd.IntN(len(res.LeaseResponses))]
		}
		return res, err
	}
	return a.ask(ctx, a.b.cluster, req)
}

func (a *adversary) pause(most time.Duration) { time.Sleep(time.Duration(a.rnd.Int64N(int64(most)))) }

func (a *adversary) ask(ctx context.Context, c *cluster, req *tkcoordv1.ExchangeRequest) (*tkcoordv1.ExchangeResponse, error) {
	res, err := c.exchange(context.WithoutCancel(ctx), req)
	if err != nil {
		keep(a.gossip, &a.errs, err)
		return nil, err
	}
	a.last = proto.CloneOf(res)
	keep(a.gossip, &a.heard, a.last)
	return res, nil
}

// refusal returns an error that no cluster produced. It has a random code, and details that are
// replayed, truncated or missing.
func (a *adversary) refusal() error {
	if a.rnd.IntN(4) == 0 {
		return draw(a, &[]error{errors.New("<html>502 Bad Gateway</html>"), context.DeadlineExceeded, errors.New("unexpected EOF")})
	}
	s := status.New(codes.Code(1+a.rnd.IntN(16)), "fault filter abort")
	info := &errdetails.ErrorInfo{
		Reason: draw(a, &[]string{reason.SessionEnded, reason.EdgeReplaced, reason.OtherCluster}), Domain: "mesh.example",
	}
	if a.rnd.IntN(2) == 0 {
		return s.Err()
	}
	with, err := s.WithDetails(info)
	if err != nil {
		panic(err)
	}
	p := with.Proto()
	if a.rnd.IntN(2) == 0 {
		p.Details[0].Value = p.Details[0].Value[:a.rnd.IntN(len(p.Details[0].Value))]
	}
	return status.ErrorProto(p)
}

// TestAdversary checks that no window of any key admits more than its limit, whatever the network
// does, and that the edges work normally once the faults stop.
func TestAdversary(t *testing.T) {
	for seed := range testenv.Seeds(12) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) { fight(t, seed) })
	}
}

func fight(t *testing.T, seed uint64) {
	const limit, keys = 40, 2
	day, brief := perWindow("day", limit, 24*time.Hour), perWindow("brief", limit, 3*time.Second)
	inBubble(t, func(t *testing.T, b *bubble) {
		now := func() clock.Millis { return clock.Millis(time.Now().UnixMilli()) }
		g := &gossip{b: b, other: bootstrapCluster(t, "other", now, fsm.DefaultSettings(), day, brief)}
		g.active.Store(true)
		// This adversary is used only as the random source for the test's requests.
		a := &adversary{gossip: g, rnd: rand.New(rand.NewPCG(seed, 8))}
		admitted := make(map[string]int64)
		var edges []*Edge
		for i := range 3 {
			cfg := quietConfig()
			cfg.EdgeID, cfg.ClusterID, cfg.IdleAfter = fmt.Sprint("edge-", i), "test", 500*time.Millisecond
			cfg.OnAdmit = func(policy, key string, n int64, w escrow.Window, _ clock.Nanos) {
				id := fmt.Sprint(policy, " ", key, " ", w)
				admitted[id] += n
				if admitted[id] > limit {
					t.Errorf("seed %d: %d of %d admitted of %s", seed, admitted[id], limit, id)
				}
				if !w.Contains(now()) {
					t.Errorf("seed %d: admitted of %s at %d", seed, id, now())
				}
			}
			edges = append(edges, b.connect(cfg, (&adversary{gossip: g, rnd: rand.New(rand.NewPCG(seed, uint64(i)))}).exchange))
		}
		for range 15_000 {
			e, name := edges[a.rnd.IntN(len(edges))], draw(a, &[]string{"day", "brief"})
			e.Limiter(name).TryAllow(fmt.Sprint("k", a.rnd.IntN(keys)), 1+a.rnd.Int64N(3))
			a.pause(20 * time.Millisecond)
		}
		g.active.Store(false)
		time.Sleep(2 * time.Duration(escrow.ReclaimInterval))
		for i, e := range edges {
			if d, err := e.Limiter("day").Check(t.Context(), fmt.Sprint("new", i), 1); err != nil || !d.Allowed || e.Stats().Unreachable {
				t.Errorf("seed %d: edge %d without its adversary: %+v, %v", seed, i, d, err)
			}
		}
	}, day, brief)
}
