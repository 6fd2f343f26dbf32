package server_test

import (
	"cmp"
	"context"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	spb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/service"
)

const overloadPolicies = `version: 2
policies:
  wide: {strategy: gcra, limit: 100000000, period: 1s, leasing: never}
  lock: {concurrency: {limit: 1}}
  pool: {concurrency: {limit: 1000}}
`

// slowSync is the duration of a write to the log of a slow cluster. An entry takes two of them, and
// holds one call of a flood.
const slowSync = 50 * time.Millisecond

// newSlowCluster starts three nodes that fail open, and whose capacity is limited by their disks.
func newSlowCluster(t *testing.T) *testcluster.Cluster {
	var slow atomic.Bool
	c := testcluster.NewCluster(t, overloadPolicies, testcluster.WithNodes(3), testcluster.WithServerConfig(func(cfg *server.Config) {
		cfg.Fail = service.FailOpen
		cfg.Node.Delay = func(string) {
			if slow.Load() {
				time.Sleep(slowSync)
			}
		}
	}))
	slow.Store(true)
	t.Cleanup(func() { slow.Store(false) })
	return c
}

func followerOf(c *testcluster.Cluster) *testcluster.Node {
	if c.Leader() == c.Nodes[0] {
		return c.Nodes[1]
	}
	return c.Nodes[0]
}

// repeat calls f concurrently, once in each interval of the duration d, and waits for all calls.
func repeat(ctx context.Context, interval, d time.Duration, f func(context.Context)) {
	var calls sync.WaitGroup
	for end := time.Now().Add(d); time.Now().Before(end); time.Sleep(interval) {
		calls.Go(func() {
			ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
			defer cancel()
			f(ctx)
		})
	}
	calls.Wait()
}

// The request of a lookup is small, but the node reads the key under each policy.
func TestLookupIsWeighedByItsPolicies(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const policies, roundTrip = 100, 10 * time.Millisecond
		file := "version: 2\npolicies:\n"
		for i := range policies {
			file += "  p" + strconv.Itoa(i) + ": {limit: 1, period: 1h}\n"
		}
		node := followerOf(testcluster.NewCluster(t, file, testcluster.WithNodes(3), testcluster.WithNodeRoundTrip(roundTrip)))
		time.Sleep(time.Second)
		client, gate := tkcoordv1.NewKeysClient(node.Conn()), node.Server().Guard().Gate()
		var caller sync.WaitGroup
		caller.Go(func() {
			if _, err := client.LookUpKey(t.Context(), &tkcoordv1.LookUpKeyRequest{Key: "ann"}); err != nil {
				t.Error(err)
			}
		})
		time.Sleep(roundTrip / 2)
		if got := gate.Stats(admission.Normal).InProgress; got < policies {
			t.Errorf("a lookup under %d policies has the weight %d", policies, got)
		}
		caller.Wait()
		if got := gate.Stats(admission.Normal).InProgress; got != 0 {
			t.Errorf("the weight %d is left after the lookup", got)
		}
	})
}

// Callers who wait for a lock, or for an election, do not count as work in progress.
func TestWaitingCallersAreNotWork(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := testcluster.NewCluster(t, overloadPolicies, testcluster.WithNodes(3))
		inProgress := func(p admission.Priority) (weight int) {
			for _, n := range c.Nodes {
				if n.Server() != nil {
					weight += n.Server().Guard().Gate().Stats(p).InProgress
				}
			}
			return weight
		}
		lock, err := c.NewEdge().Semaphore("lock", edge.SemaphoreOptions{})
		if err != nil {
			t.Fatal(err)
		}
		var callers sync.WaitGroup
		for range 5 {
			callers.Go(func() {
				permit, err := lock.Acquire(t.Context(), "", 1)
				if err != nil {
					t.Error(err)
					return
				}
				time.Sleep(time.Second)
				permit.Release()
			})
		}
		time.Sleep(500 * time.Millisecond)
		synctest.Wait()
		if got := inProgress(admission.High); got != 0 {
			t.Errorf("the callers in a lock's queue have the weight %d", got)
		}
		callers.Wait()

		survivor := followerOf(c)
		client := throttlekitv1.NewRateLimiterClient(survivor.Conn())
		for _, n := range c.Nodes {
			if n != survivor {
				n.Kill()
			}
		}
		time.Sleep(5 * time.Second)
		callers.Go(func() { _, _ = client.Check(t.Context(), &throttlekitv1.CheckRequest{Policy: "wide"}) })
		time.Sleep(500 * time.Millisecond)
		synctest.Wait()
		if got := inProgress(admission.Normal); got != 0 {
			t.Errorf("a check that waits for a leader has the weight %d", got)
		}
		callers.Wait()
	})
}

// exhaustMemory takes all of a node's memory for requests, until the returned function is called.
func exhaustMemory(n *testcluster.Node) (release func()) {
	var releases []func()
	for size := admission.DefaultMaxBytes; size > 0; {
		charge, taken := n.Server().Guard().Gate().IncompleteAccount(strconv.Itoa(len(releases))), size
		if charge(taken) != nil {
			size /= 2
			continue
		}
		releases = append(releases, func() { _ = charge(-taken) })
	}
	return func() {
		for _, release := range releases {
			release()
		}
	}
}

// Every way into a node leads through its gate. A shed call gets a retry delay, however it arrived.
func TestOverloadAtEveryEntrance(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := testcluster.NewCluster(t, overloadPolicies, testcluster.WithNodes(3))
		check := &throttlekitv1.CheckRequest{Policy: "wide"}
		checkAt := func(n *testcluster.Node) func() error {
			client := throttlekitv1.NewRateLimiterClient(n.Conn())
			return func() error {
				_, err := client.Check(t.Context(), check)
				return err
			}
		}
		stream, err := tkcoordv1.NewEdgeClient(c.Leader().Conn()).Decide(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		envoy := c.EnvoyConn()
		entrances := map[string]func() error{
			"unary":   checkAt(c.Leader()),
			"relayed": checkAt(followerOf(c)),
			"region":  checkAt(c.NewRegion("eu").Nodes[0]),
			"stream": func() error {
				header := &tkcoordv1.BatchHeader{SequenceId: make([]byte, 16), Number: 1}
				if err := stream.Send(&tkcoordv1.DecideRequest{Header: header}); err != nil {
					return err
				}
				res, err := stream.Recv()
				var refusal spb.Status
				return cmp.Or(err, proto.Unmarshal(res.GetStatus(), &refusal), status.ErrorProto(&refusal))
			},
			"envoy": func() error {
				req := &envoyv1.RateLimitRequest{Domain: "web", Descriptors: []*envoyv1.Descriptor{{}}}
				return envoy.Invoke(t.Context(), envoyv1.ShouldRateLimit, req, new(envoyv1.RateLimitResponse))
			},
		}
		for name, call := range entrances {
			full := []*testcluster.Node{c.Leader()}
			if name == "envoy" || name == "region" { // They may use any node.
				full = c.Nodes
			}
			var releases []func()
			for _, n := range full {
				releases = append(releases, exhaustMemory(n))
			}
			if err := call(); reason.Of(err) != reason.Overloaded || reason.RetryDelay(err) != admission.RetryDelay {
				t.Errorf("%s: %v, want OVERLOADED with a retry delay", name, err)
			}
			for _, release := range releases {
				release()
			}
			if err := call(); err != nil {
				t.Errorf("%s, after the overload: %v", name, err)
			}
		}
	})
}

// An edge that reads no responses holds no place in the gate, and the node stops reading its batches.
func TestEdgeThatDoesNotReadIsNotWork(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		node := testcluster.NewCluster(t, overloadPolicies).Leader()
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		stream, err := tkcoordv1.NewEdgeClient(node.Conn(grpc.WithStaticStreamWindowSize(64 << 10))).Decide(ctx)
		if err != nil {
			t.Fatal(err)
		}
		// A batch has about 256 KiB. Its items fail for lack of an epoch, so its response fills the window.
		check := &tkcoordv1.ChargeRequest{Parts: []*tkcoordv1.ChargePart{{Policy: "wide", Key: strings.Repeat("k", 256), Cost: 1}}}
		items := make([]*tkcoordv1.BatchItem, 1024)
		for i := range items {
			items[i] = &tkcoordv1.BatchItem{Position: uint32(i), Charge: check}
		}
		const batches = 20
		var sent atomic.Uint64
		go func() { // The goroutine ends with the stream.
			for sent.Load() < batches {
				header := &tkcoordv1.BatchHeader{SequenceId: make([]byte, 16), Number: sent.Load() + 1}
				if stream.Send(&tkcoordv1.DecideRequest{Header: header, Items: items}) != nil {
					return
				}
				sent.Add(1)
				time.Sleep(100 * time.Millisecond)
			}
		}()
		time.Sleep(10 * time.Second)
		synctest.Wait()
		if got := node.Server().Guard().Gate().Stats(admission.Normal).InProgress; got != 0 {
			t.Errorf("batches whose responses are not read have the weight %d", got)
		}
		if sent.Load() == batches {
			t.Errorf("the node has read all %d batches, although it cannot respond", batches)
		}
	})
}
