package server_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/server"
)

// streamPolicies replenish nothing during a test, except for the leaky bucket.
const streamPolicies = `version: 2
policies:
  user: {strategy: slidingWindowLog, limit: 1000, period: 24h}
  team: {strategy: gcra, limit: 1000, period: 8760h}
  one: {strategy: gcra, limit: 1, period: 24h}
  paced: {strategy: leakyBucket, limit: 2, period: 1s, maxDelay: 5s}
  tokens: {limit: 1000, period: 1d, overdraft: true}
  slots: {concurrency: {limit: 1}}
`

// A trap lets a test act at the moment when a response arrives, and then loses that response.
type trap struct {
	armed            atomic.Bool
	caught, released chan struct{}
}

func newTrap() *trap { return &trap{caught: make(chan struct{}), released: make(chan struct{})} }

// spring waits for the next response, calls f while it is held, and then loses it.
func (p *trap) spring(f func()) {
	p.armed.Store(true)
	<-p.caught
	f()
	p.released <- struct{}{}
}

// pass returns the error with which a response that has arrived is lost, or nil.
func (p *trap) pass() error {
	if !p.armed.CompareAndSwap(true, false) {
		return nil
	}
	p.caught <- struct{}{}
	<-p.released
	return status.Error(codes.Unavailable, "connection reset by peer")
}

// onDecide returns the option that sets the trap on the responses of Decide that have a decision.
func (p *trap) onDecide() grpc.DialOption {
	return grpc.WithChainStreamInterceptor(func(
		ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer, opts ...grpc.CallOption,
	) (grpc.ClientStream, error) {
		stream, err := open(ctx, desc, conn, method, opts...)
		return trappedStream{stream, p}, err
	})
}

type trappedStream struct {
	grpc.ClientStream
	trap *trap
}

func (s trappedStream) RecvMsg(m any) error {
	err := s.ClientStream.RecvMsg(m)
	if res, ok := m.(*tkcoordv1.DecideResponse); ok && len(res.Results) > 0 && res.Results[0].Response != nil {
		return s.trap.pass()
	}
	return err
}

// onForward returns the option that calls f after each response to the calls that a region has forwarded.
// An error of f loses the response and ends the stream.
func onForward(f func() error) testcluster.Option {
	return testcluster.WithServerConfig(func(cfg *server.Config) {
		cfg.Parent.Options = append(cfg.Parent.Options, grpc.WithChainStreamInterceptor(func(
			ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer, opts ...grpc.CallOption,
		) (grpc.ClientStream, error) {
			stream, err := open(ctx, desc, conn, method, opts...)
			if err != nil || method != tkcoordv1.Region_Forward_FullMethodName {
				return stream, err
			}
			return observedStream{stream, f}, nil
		}))
	})
}

// An observedStream calls received after each message that it has received.
type observedStream struct {
	grpc.ClientStream
	received func() error
}

func (s observedStream) RecvMsg(m any) error {
	if err := s.ClientStream.RecvMsg(m); err != nil {
		return err
	}
	return s.received()
}

// openPatientEdge returns a strict edge whose callers outwait any election.
func openPatientEdge(t *testing.T, cluster *testcluster.Cluster, opts ...grpc.DialOption) *edge.Edge {
	cfg := cluster.EdgeConfig()
	cfg.UnavailableAfter, cfg.DialOptions = 25*time.Second, append(cfg.DialOptions, opts...)
	return openStrictEdge(t, cfg)
}

// openStrictEdge returns an edge that leases nothing. It sends every request on the stream, so the
// cluster's counts are exact at any time.
func openStrictEdge(t *testing.T, cfg edge.Config) *edge.Edge {
	cfg.NoLeases = true
	e, err := edge.Open(t.Context(), cfg)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = e.Close() })
	return e
}

// charged returns how much of a limit of 1000 the key "k" has used.
func charged(t *testing.T, cluster *testcluster.Cluster, policy string) int64 {
	t.Helper()
	res, err := throttlekitv1.NewRateLimiterClient(cluster.Leader().Conn()).Peek(t.Context(),
		&throttlekitv1.PeekRequest{Policy: policy, Key: "k"})
	if err != nil {
		t.Fatal(err)
	}
	return 1000 - res.Decision.Remaining
}

// storedState returns the leader's number of sequences, and of responses under idempotency keys.
func storedState(cluster *testcluster.Cluster) (sequences, responses int) {
	cluster.Leader().Server().Node().Replica().Query(func(m *fsm.Machine) {
		sequences, _ = m.Sequences()
		responses = m.StoredResponses()
	})
	return sequences, responses
}

// streamLoad runs callers that each make a check, a stack and a debit in turn, with pauses, until stop is
// called. stop returns the number of turns. Any denial or error fails the test.
func streamLoad(t *testing.T, e *edge.Edge) (stop func() int64) {
	var stopped atomic.Bool
	var turns atomic.Int64
	var callers sync.WaitGroup
	for range 4 {
		callers.Go(func() {
			for ; !stopped.Load(); time.Sleep(500 * time.Millisecond) {
				check, checkErr := e.Limiter("user").Check(t.Context(), "k", 1)
				stack, stackErr := edge.CheckAll(t.Context(),
					edge.Part{Limiter: e.Limiter("user"), Key: "other"}, edge.Part{Limiter: e.Limiter("team"), Key: "k"})
				debit, debitErr := e.Meter("tokens").Check(t.Context(), "k", 1)
				if err := errors.Join(checkErr, stackErr, debitErr); err != nil || !check.Allowed || !stack.Allowed || !debit.Allowed {
					t.Errorf("allowed: %v, %v, %v; %v", check.Allowed, stack.Allowed, debit.Allowed, err)
				}
				turns.Add(1)
			}
		})
	}
	return func() int64 {
		stopped.Store(true)
		callers.Wait()
		return turns.Load()
	}
}

// TestStreamChargesOnceAcrossFailovers kills the leader whenever it has just decided a batch, and loses
// its response. What the callers were told must equal what the cluster has charged.
func TestStreamChargesOnceAcrossFailovers(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cluster, trap := testcluster.NewCluster(t, streamPolicies, testcluster.WithNodes(3)), newTrap()
		e := openPatientEdge(t, cluster, trap.onDecide())
		stop := streamLoad(t, e)
		for range 3 {
			leader := cluster.Leader()
			trap.spring(leader.Kill)
			trap.spring(func() {}) // The response to the retry is lost too.
			leader.Start()
		}
		turns := stop()
		last, err := e.Meter("tokens").Check(t.Context(), "k", 1)
		if user, team := charged(t, cluster, "user"), charged(t, cluster, "team"); user != turns || team != turns ||
			last.Remaining != 999-turns {
			t.Errorf("%d of each were admitted; %d checks, %d stacks and %d debits were charged; %v",
				turns, user, team, 999-last.Remaining, err)
		}
		if sequences, responses := storedState(cluster); sequences != 1 || responses != 0 {
			t.Errorf("the cluster keeps %d sequences and %d responses, want only one sequence", sequences, responses)
		}
		if err := e.Close(); err != nil {
			t.Error(err)
		}
		if sequences, _ := storedState(cluster); sequences != 0 {
			t.Error("the cluster keeps the sequence of a closed edge")
		}
	})
}

// TestStreamOutlivesDrainingNodes restarts each node gracefully, under an edge with the default timeouts.
func TestStreamOutlivesDrainingNodes(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cluster := testcluster.NewCluster(t, streamPolicies, testcluster.WithNodes(3))
		stop := streamLoad(t, openStrictEdge(t, cluster.EdgeConfig()))
		for range 3 {
			time.Sleep(time.Second)
			leader, start := cluster.Leader(), time.Now()
			leader.Stop()
			if took := time.Since(start); took > 2*time.Second {
				t.Errorf("the shutdown of a node with an open stream took %v", took)
			}
			leader.Start()
		}
		if turns, got := stop(), charged(t, cluster, "user"); got != turns {
			t.Errorf("%d checks were admitted, and %d charged", turns, got)
		}
	})
}

// TestForwardedChecksAreChargedOnce loses the root's responses, and kills the leader of either cluster at
// those moments.
func TestForwardedChecksAreChargedOnce(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		root, atRegion, atEdge := testcluster.NewCluster(t, streamPolicies, testcluster.WithNodes(3)), newTrap(), newTrap()
		region := root.NewRegion("eu", testcluster.WithNodes(3), onForward(atRegion.pass))
		e := openPatientEdge(t, region, atEdge.onDecide())
		stop := streamLoad(t, e)
		time.Sleep(time.Second)
		for _, cluster := range []*testcluster.Cluster{root, region} {
			leader := cluster.Leader()
			atRegion.spring(func() {})
			atEdge.spring(leader.Kill)
			leader.Start()
		}
		turns := stop()
		time.Sleep(5 * time.Second) // The region, which is the home of both keys, learns what the root has charged.
		if user, team := charged(t, region, "user"), charged(t, region, "team"); user != turns || team != turns {
			t.Errorf("%d of each were admitted; %d checks and %d stacks were charged", turns, user, team)
		}
		if sequences, responses := storedState(root); sequences != 1 || responses != 0 {
			t.Errorf("the root keeps %d sequences and %d responses, want only one sequence", sequences, responses)
		}
		// The region cannot pay for the debit that crosses the budget, so it forwards that too.
		debited := make(chan edge.Decision)
		go func() {
			d, _ := e.Meter("tokens").Check(t.Context(), "large", 5000)
			debited <- d
		}()
		atEdge.spring(func() {})
		if d := <-debited; !d.Allowed {
			t.Errorf("the retry of the debit that crossed the budget: %+v, want the first decision", d)
		}
		time.Sleep(5 * time.Second) // The edge has found the region's leader, and the region that of the root.
		if err := e.Close(); err != nil {
			t.Error(err)
		}
		for _, cluster := range []*testcluster.Cluster{root, region} {
			if sequences, _ := storedState(cluster); sequences != 0 {
				t.Error("a cluster keeps the sequence of a closed edge")
			}
		}
	})
}

// TestSlowChecksHoldUpNoOthers runs checks of a region's own policy beside forwarded ones, each of which
// takes 150 ms, and beside one that waits in a leaky bucket.
func TestSlowChecksHoldUpNoOthers(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const roundTrip = 150 * time.Millisecond
		root := testcluster.NewCluster(t, streamPolicies)
		root.ApplyPolicies("version: 2\npolicies: {user: {strategy: slidingWindowLog, limit: 1000, period: 24h, leasing: never}}")
		region := root.NewRegion("eu", testcluster.WithRoundTrip(roundTrip))
		region.ApplyPolicies("version: 2\npolicies: {local: {strategy: gcra, limit: 1000, period: 1s}}")
		e := region.NewEdge()
		check := func(policy string, least, most time.Duration) {
			start := time.Now()
			d, err := e.Limiter(policy).Check(t.Context(), "k", 1)
			if took := time.Since(start); err != nil || !d.Allowed || took < least || took > most {
				t.Errorf("%s: %+v, %v after %v, want %v to %v", policy, d, err, took, least, most)
			}
		}
		for _, policy := range []string{"local", "user", "paced"} { // The edge learns that they are strict, and its epochs.
			check(policy, 0, time.Second)
		}
		var callers sync.WaitGroup
		callers.Go(func() { check("paced", 2*roundTrip, time.Second) })
		for range 200 {
			callers.Go(func() { check("user", roundTrip, roundTrip+10*time.Millisecond) })
			callers.Go(func() { check("local", 0, 10*time.Millisecond) })
			time.Sleep(time.Millisecond)
		}
		callers.Wait()
	})
}

// TestOddRequestsSpoilNoBatch sends ordinary checks at the same moment as requests that a gRPC message could
// not carry as they are, or that the cluster refuses.
func TestOddRequestsSpoilNoBatch(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cluster := testcluster.NewCluster(t, streamPolicies)
		e, huge := cluster.NewEdge(), strings.Repeat("k", 3<<20)
		var callers sync.WaitGroup
		for _, c := range []struct {
			request func(context.Context, string, int64) (edge.Decision, error)
			key     string
			n       int64
			want    error
		}{
			{e.Limiter("team").Check, huge, 1, nil},
			{e.Meter("tokens").Check, huge, 1, nil},
			{e.Limiter("team").Check, "\xff", 1, nil},
			{e.Meter("tokens").Check, "\xff", 1, nil},
			{e.Meter("tokens").Check, "k", 1 << 62, edge.ErrInvalid},
			{e.Meter("missing").Check, "k", 1, edge.ErrUnknownPolicy},
			{e.Meter("slots").Check, "k", 1, edge.ErrUnsupported},
			{e.Limiter("user").Check, "k", 1, nil},
		} {
			callers.Go(func() {
				for range 3 {
					if d, err := c.request(t.Context(), c.key, c.n); !errors.Is(err, c.want) || d.Allowed != (c.want == nil) {
						t.Errorf("%d units of %.8q: %+v, %v, want %v", c.n, c.key, d, err, c.want)
					}
				}
			})
		}
		callers.Wait()
	})
}

// TestStreamUsesTheCacheOfDenials checks that the node's cache of denials serves the SDK as it serves
// unary calls, except that a retry is never answered from the cache.
func TestStreamUsesTheCacheOfDenials(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cluster, trap := testcluster.NewCluster(t, streamPolicies), newTrap()
		node, e := cluster.Leader().Server(), openPatientEdge(t, cluster, trap.onDecide())
		allowed := make(chan bool)
		go func() { allowed <- e.Limiter("one").Allow(t.Context(), "k", 1) }()
		trap.spring(func() { // While the response that allows the only unit is lost, the node caches a denial.
			for range 3 {
				if cluster.NewEdge().Limiter("one").Allow(t.Context(), "k", 1) {
					t.Error("a second unit was allowed")
				}
			}
		})
		if ok, hits := <-allowed, node.Services().Decider().CachedDenials(); !ok || hits != 2 {
			t.Errorf("the retry was allowed: %v, and %d denials came from the cache; want true and 2", ok, hits)
		}
	})
}

// TestStreamIsCountedLikeUnaryCalls makes the same requests through the SDK and as unary calls.
func TestStreamIsCountedLikeUnaryCalls(t *testing.T) {
	t.Parallel()
	observe := func(requests func(*testing.T, *testcluster.Cluster)) (counts string) {
		synctest.Test(t, func(t *testing.T) {
			cluster := testcluster.NewCluster(t, streamPolicies, testcluster.WithServerConfig(func(c *server.Config) { c.Monitor = true }))
			requests(t, cluster)
			families, err := cluster.Leader().Server().Gatherer().Gather()
			if err != nil {
				t.Fatal(err)
			}
			for _, f := range families {
				for _, m := range f.Metric {
					if labels := fmt.Sprint(m.Label); strings.HasPrefix(f.GetName(), "throttlekit_") ||
						strings.Contains(labels, "RateLimiter/") {
						counts += fmt.Sprintln(f.GetName(), labels, m.Counter.GetValue(), m.Histogram.GetSampleCount())
					}
				}
			}
			snapshot, err := throttlekitv1.NewMonitorClient(cluster.Conn()).GetSnapshot(t.Context(), &throttlekitv1.GetSnapshotRequest{})
			if err != nil {
				t.Fatal(err)
			}
			for _, p := range snapshot.Snapshot.Policies {
				counts += fmt.Sprintln("monitor", p.Name, p.Allowed, p.Denied)
			}
		})
		return counts
	}
	unary := observe(func(t *testing.T, cluster *testcluster.Cluster) {
		c := throttlekitv1.NewRateLimiterClient(cluster.Conn())
		for range 2 {
			_, _ = c.Check(t.Context(), &throttlekitv1.CheckRequest{Policy: "one", Key: "k"})
			_, _ = c.Check(t.Context(), &throttlekitv1.CheckRequest{
				Policy: "user", Key: "k", Also: []*throttlekitv1.Part{{Policy: "team", Key: "k"}},
			})
			_, _ = c.Debit(t.Context(), &throttlekitv1.DebitRequest{Policy: "tokens", Key: "k"})
		}
		_, _ = c.Debit(t.Context(), &throttlekitv1.DebitRequest{Policy: "missing", Key: "k"})
	})
	streamed := observe(func(t *testing.T, cluster *testcluster.Cluster) {
		e := cluster.NewEdge()
		for range 2 {
			e.Limiter("one").Allow(t.Context(), "k", 1)
			_, _ = edge.CheckAll(t.Context(), edge.Part{Limiter: e.Limiter("user"), Key: "k"},
				edge.Part{Limiter: e.Limiter("team"), Key: "k"})
			_, _ = e.Meter("tokens").Check(t.Context(), "k", 1)
		}
		_, _ = e.Meter("missing").Check(t.Context(), "k", 1)
	})
	if streamed != unary || !strings.Contains(unary, "monitor one 1 1") || !strings.Contains(unary, "NotFound") {
		t.Errorf("through the SDK:\n%s\nas unary calls:\n%s", streamed, unary)
	}
}
