package testcluster

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/edge"
)

const restartPolicies = `version: 2
policies:
  checks:   { limit: 1000000, period: day, leasing: never }
  busy:     { limit: 1000000, period: day, leasing: {} }
  reserved: { limit: 1000000, period: day }
  debits:   { limit: 1000000, period: day, leasing: never }
  lock:     { concurrency: { limit: 1, perKey: true } }
  shares:   { concurrency: { limit: 100 } }
`

// An SDK with the default configuration loses no request, and counts none twice, if the only node is
// started again after two seconds and needs another half second to start.
func TestSDKOutlastsRestart(t *testing.T) {
	for way, stop := range map[string]func(*Node){"stop": (*Node).Stop, "kill": (*Node).Kill} {
		t.Run(way, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				c := NewCluster(t, restartPolicies)
				c.network.SetDistance(clientIP, c.Nodes[0].ip, 4*time.Millisecond)
				for trial := range 3 {
					testRestart(t, c, fmt.Sprint("key-", trial), func() {
						time.Sleep(time.Duration(trial) * time.Millisecond) // The calls in flight differ.
						stop(c.Nodes[0])
						time.Sleep(2500 * time.Millisecond)
						c.Nodes[0].Start()
					})
				}
			})
		})
	}
}

// testRestart repeats every kind of request for a key before, during and after restart.
func testRestart(t *testing.T, c *Cluster, key string, restart func()) {
	ctx, e := t.Context(), c.NewEdge()
	lock, err := e.Semaphore("lock", edge.SemaphoreOptions{})
	if err != nil {
		t.Fatal(err)
	}
	limiter, err := e.ConcurrencyLimiter("shares", edge.ConcurrencyOptions{})
	if err != nil {
		t.Fatal(err)
	}
	requireAllowed := func(d edge.Decision, err error) error {
		if err == nil && !d.Allowed {
			return fmt.Errorf("denied: %v", d.Reason)
		}
		return err
	}
	// Each operation charges 1 to the policy with its name, unless that is a concurrency limit.
	operations := map[string]func() error{
		"checks": func() error { return requireAllowed(e.Limiter("checks").Check(ctx, key, 1)) },
		"busy":   func() error { return requireAllowed(e.Limiter("busy").Check(ctx, key, 1)) },
		"debits": func() error { return requireAllowed(e.Meter("debits").Check(ctx, key, 1)) },
		"reserved": func() error {
			r, err := e.Limiter("reserved").Reserve(ctx, key, 10, edge.ReserveOptions{})
			if err != nil {
				return err
			}
			return r.Settle(ctx, 1)
		},
		"lock": func() error {
			p, err := lock.TryAcquire(ctx, key, 1) // It fails if the previous release was lost.
			if err != nil {
				return err
			}
			defer p.Release()
			time.Sleep(50 * time.Millisecond)
			return nil
		},
		"shares": func() error {
			s, err := limiter.Acquire(ctx, 1)
			if err == nil {
				s.Release(edge.OK)
			}
			return err
		},
	}
	held, err := lock.Acquire(ctx, key+"-held", 1)
	if err != nil {
		t.Fatal(err)
	}
	traffic, endTraffic := context.WithCancel(ctx)
	var users sync.WaitGroup
	var counts sync.Map
	for name, operation := range operations {
		users.Go(func() {
			count := int64(0)
			for ; traffic.Err() == nil; count++ {
				if err := operation(); err != nil {
					t.Errorf("%s, %s: %v", key, name, err)
					return
				}
				time.Sleep(10 * time.Millisecond)
			}
			counts.Store(name, count)
		})
	}
	time.Sleep(time.Second)
	restart()
	time.Sleep(time.Second)
	endTraffic()
	users.Wait()
	if !held.Held() {
		t.Errorf("%s: a permit was lost", key)
	}
	held.Release()
	if err := e.Close(); err != nil {
		t.Error(err)
	}
	reader := c.NewEdge()
	for _, name := range []string{"checks", "busy", "debits", "reserved"} {
		d, err := reader.Limiter(name).Peek(ctx, key)
		if want, ok := counts.Load(name); ok && (err != nil || d.Limit-d.Remaining != want) {
			t.Errorf("%s, %s: the cluster has counted %d (%v), want %d", key, name, d.Limit-d.Remaining, err, want)
		}
	}
}

// The only node decides the calls in flight when it stops. They once waited for another leader, and
// kept the node from exiting until their deadlines.
func TestLoneVoterStopsAtOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := NewCluster(t, restartPolicies)
		c.network.SetDistance(clientIP, c.Nodes[0].ip, 4*time.Millisecond)
		client := throttlekitv1.NewRateLimiterClient(c.Conn())
		check := func() error {
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			_, err := client.Check(ctx, &throttlekitv1.CheckRequest{Policy: "checks", Key: "ann", Cost: 1})
			return err
		}
		if err := check(); err != nil {
			t.Fatal(err)
		}
		inFlight := make(chan error)
		go func() { inFlight <- check() }()
		time.Sleep(time.Millisecond) // The call is on its way to the node.
		begin := time.Now()
		c.Nodes[0].Stop()
		if took, err := time.Since(begin), <-inFlight; err != nil || took > 100*time.Millisecond {
			t.Errorf("the node has stopped after %v, and the call in flight has returned %v", took, err)
		}
	})
}

// Behind the port mapping of a container, a node advertises an address that its clients cannot reach.
func TestSDKKeepsAddressOfLoneVoter(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const mapped = "mapped.invalid:7700"
		c := NewCluster(t, restartPolicies)
		cfg := c.EdgeConfig()
		advertised := cfg.Addresses[0]
		cfg.Addresses = []string{mapped}
		cfg.DialOptions = []grpc.DialOption{grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
			if address != mapped {
				t.Errorf("the SDK has dialed %s", address)
				return nil, errors.New("unreachable")
			}
			return c.network.client.Dial(ctx, advertised)
		})}
		e, err := edge.Open(t.Context(), cfg)
		if err != nil {
			t.Fatal(err)
		}
		defer e.Abandon()
		for range 2 {
			for range 20 {
				if !e.Limiter("busy").Allow(t.Context(), "ann", 1) {
					t.Fatal("a request was denied")
				}
				time.Sleep(100 * time.Millisecond)
			}
			c.Nodes[0].Stop()
			c.Nodes[0].Start()
		}
	})
}
