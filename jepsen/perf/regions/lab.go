package regions

import (
	"context"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/jepsen/host"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// A lab is one experiment under way. Its first error ends ctx, and then all methods return at once.
type lab struct {
	table
	ctx   context.Context
	fail  context.CancelCauseFunc
	root  *host.Cluster
	ahead time.Duration // the root's clock, of the machine's

	loads     []*load
	edges     []*edge.Edge
	exchanges atomic.Int64 // of all edges
	undecided atomic.Int64 // calls of Check that were denied with the reason UNAVAILABLE
	work      sync.WaitGroup
}

func (e experiment) measure(ctx context.Context, root *host.Cluster) (*table, error) {
	l := &lab{table: table{name: e.name}, root: root}
	l.ctx, l.fail = context.WithCancelCause(ctx)
	defer l.fail(nil)
	root.SetRoundTrip(e.roundTrip)
	l.readClock()
	e.run(l)
	for _, e := range l.edges {
		l.work.Go(func() { _ = e.Close() }) // nobody uses its keys again
	}
	l.work.Wait()
	for _, d := range l.loads {
		for end, n := range d.admitted(anyRegion) {
			l.want(n <= d.limit(), "THE LIMIT: %d of %s were admitted in the window to %d", n, d.policy, end)
		}
	}
	return &l.table, context.Cause(l.ctx)
}

func (l *lab) ok(err error) bool {
	if err != nil {
		l.fail(err)
	}
	return l.ctx.Err() == nil
}

// until waits for an instant, and reports whether the experiment goes on.
func (l *lab) until(t time.Time) bool {
	select {
	case <-l.ctx.Done():
	case <-time.After(time.Until(t)):
	}
	return l.ctx.Err() == nil
}

func (l *lab) readClock() {
	if conn, err := l.root.Nodes()[0].Conn(); l.ok(err) {
		res, err := tkcoordv1.NewEdgeClient(conn).Exchange(l.ctx, &tkcoordv1.ExchangeRequest{EdgeId: l.name, Incarnation: 1, Seq: 1})
		if l.ok(err) {
			l.ahead = time.Until(time.UnixMilli(res.ClockMs))
		}
	}
}

// nextWindow returns when the next window begins at the root, or one that has only just begun.
func (l *lab) nextWindow() time.Time {
	return time.Now().Add(l.ahead + window - 50*ms).Truncate(window).Add(-l.ahead)
}

// trips returns how many exchanges the root has had with all regions, for whatever reason.
func (l *lab) trips() (n int) {
	ties, err := l.root.RegionStatus(l.ctx)
	l.ok(err)
	for _, r := range ties.GetRegions() {
		n += int(r.Exchanges)
	}
	return n
}

// A decider decides one request in a region. It returns the end of the window in Unix ms if that is
// admitted, and otherwise 0.
type decider func(region int, policy, key string) int64

// mayWait is the deadline of each request, as docs/operators/operations.md recommends.
const mayWait = 2 * time.Second

// checks is Check of the public contract at any of so many nodes. If that one is down it asks the next.
func (l *lab) checks(nodes int) decider {
	return func(region int, policy, key string) int64 {
		ctx, cancel := context.WithTimeout(l.ctx, mayWait)
		defer cancel()
		for i, first := 0, rand.N(nodes); i < nodes; i++ {
			conn, err := l.root.Regions()[region].Nodes()[(first+i)%nodes].Conn()
			if !l.ok(err) {
				break
			}
			res, err := throttlekitv1.NewRateLimiterClient(conn).Check(ctx, &throttlekitv1.CheckRequest{Policy: policy, Key: key, Cost: 1})
			if res.GetDecision().GetAllowed() {
				return res.Decision.ResetAt
			}
			if res.GetDecision().GetReason() == throttlekitv1.Reason_REASON_UNAVAILABLE {
				l.undecided.Add(1)
			}
			if status.Code(err) != codes.Unavailable {
				break
			}
		}
		return 0
	}
}

// openEdges is Check of the SDK at any of so many new edges in each region.
func (l *lab) openEdges(each int) decider {
	first := len(l.edges)
	for _, r := range l.root.Regions() {
		for range each {
			cfg := edge.DefaultConfig()
			cfg.Addresses, cfg.Logger = r.Addresses(), slog.New(slog.DiscardHandler)
			cfg.DialOptions = []grpc.DialOption{grpc.WithContextDialer(r.DialNear), grpc.WithChainUnaryInterceptor(l.count)}
			e, err := edge.Open(l.ctx, cfg)
			if err != nil {
				l.fail(fmt.Errorf("edge of %s: %w", r.Name(), err))
				return func(int, string, string) int64 { return 0 }
			}
			l.edges = append(l.edges, e)
		}
	}
	edges := l.edges[first:]
	return func(region int, policy, key string) int64 {
		ctx, cancel := context.WithTimeout(l.ctx, mayWait)
		defer cancel()
		if d, _ := edges[region*each+rand.N(each)].Limiter(policy).Check(ctx, key, 1); d.Allowed { // an error denies
			return d.ResetAt.UnixMilli()
		}
		return 0
	}
}

func (l *lab) count(
	ctx context.Context, method string, req, reply any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
) error {
	if method == tkcoordv1.Edge_Exchange_FullMethodName {
		l.exchanges.Add(1)
	}
	return invoke(ctx, method, req, reply, conn, opts...)
}
