package cli

import (
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/edge"
)

const nodeLeasePolicies = `version: 2
policies:
  leased:
    limit: 300
    period: month
    leasing: {batch: 20}
  paced:
    strategy: gcra
    limit: 1
    period: 1h
    burst: 100
    leasing: {batch: 10}
  shared:
    limit: 100
    period: 365d
    leasing: {}
    fleetLeases: true
    failOpen: false
  slow:
    strategy: tokenBucket
    limit: 0.001
    period: 1s
    burst: 5
`

// With three real nodes, the node that receives a check under leasing decides it from its
// own credits if it has any, and the nodes together admit exactly the limit.
func TestNodesDecide(t *testing.T) {
	t.Parallel() // it mostly waits
	c := startAtMidday(t, 3, nodeLeasePolicies)
	c.awaitPolicy("leased")
	var rates []throttlekitv1.RateLimiterClient
	for _, m := range c.members {
		rates = append(rates, throttlekitv1.NewRateLimiterClient(dialPlain(t, m.addresses().GRPC)))
	}
	check := func(node int, policy, key string, cost int64) *throttlekitv1.Decision {
		t.Helper()
		res, err := rates[node].Check(t.Context(), &throttlekitv1.CheckRequest{Policy: policy, Key: key, Cost: cost})
		if err != nil {
			t.Fatal(err)
		}
		return res.Decision
	}

	for node := range rates {
		for i := range int64(25) {
			if d := check(node, "leased", "a", 1); !d.Allowed || d.Limit != 300 || d.Remaining < 299-25*int64(node)-i || d.ResetAt == 0 {
				t.Fatalf("check %d at node %d: %v", i, node, d)
			}
		}
	}
	before := c.applied()
	for range 60 {
		check(1, "leased", "a", 1)
	}
	if n := c.applied() - before; n > 40 { // Each batch of 20 costs a few strict checks and an exchange.
		t.Errorf("%d entries for 60 checks, most of which should be decided from credits", n)
	}

	for _, tt := range []struct {
		policy string
		want   int64
	}{{"leased", 300}, {"paced", 100}} {
		var admitted atomic.Int64
		var work sync.WaitGroup
		for node := range rates {
			for range 4 {
				work.Go(func() {
					for {
						res, err := rates[node].Check(t.Context(), &throttlekitv1.CheckRequest{Policy: tt.policy, Key: "b"})
						if err != nil {
							t.Error(err)
							return
						}
						if !res.Decision.Allowed {
							return
						}
						admitted.Add(1)
					}
				})
			}
		}
		work.Wait()
		if n := admitted.Load(); n != tt.want {
			t.Errorf("%s: %d admitted, want %d", tt.policy, n, tt.want)
		}
	}

	fleet := throttlekitv1.NewFleetClient(dialPlain(t, c.members[2].addresses().GRPC))
	reserve := func(wants int64) int64 {
		t.Helper()
		res, err := fleet.Reserve(t.Context(), &throttlekitv1.ReserveRequest{
			Policy: "shared", Caller: &throttlekitv1.Caller{Domain: "d"}, Wants: wants,
		})
		if err != nil {
			t.Fatal(err)
		}
		return res.Lease.Capacity
	}
	if d := check(0, "shared", "d", 1); !d.Allowed || d.Remaining != 99 {
		t.Errorf("federated: %v, want 99 remaining", d)
	}
	if n := reserve(70); n != 70 {
		t.Errorf("reserved %d of 70", n)
	}
	for i := range 29 { // The nodes' batches are recalled, but the Fleet lease cannot be.
		if d := check(i%3, "shared", "d", 1); !d.Allowed {
			t.Fatalf("federated, request %d of the last 29: %v", i+1, d)
		}
	}
	if n := reserve(1); n != 0 {
		t.Errorf("reserved %d of nothing", n)
	}
	if d := check(2, "shared", "d", 1); d.Reason != throttlekitv1.Reason_REASON_LEASED_ELSEWHERE || d.RetryAfterMs <= 0 {
		t.Errorf("federated, nothing left: %v", d)
	}

	for range 5 {
		check(0, "slow", "e", 1)
	}
	first := check(0, "slow", "e", 1)
	before = c.applied()
	for range 20 {
		if d := check(0, "slow", "e", 1); d.Allowed || d.ResetAt != first.ResetAt || d.RetryAfterMs > first.RetryAfterMs {
			t.Errorf("%v, want the denial %v again", d, first)
		}
	}
	if n := c.applied() - before; n > 10 {
		t.Errorf("%d entries for 20 denials that are remembered", n)
	}
}

// awaitPolicy waits until every node has a policy. Until then, a node forwards checks under it to the
// leader.
func (c *realCluster) awaitPolicy(policy string) {
	c.t.Helper()
	for _, m := range c.members {
		within(c.t, m.id+" to have the policies", func() bool {
			m.mu.Lock()
			defer m.mu.Unlock()
			return m.server.Catalog().Lookup(policy) != nil
		})
	}
}

// applied returns the newest index that some node has applied.
func (c *realCluster) applied() (index uint64) {
	for _, m := range c.members {
		m.mu.Lock()
		index = max(index, m.server.Node().Status().AppliedIndex)
		m.mu.Unlock()
	}
	return index
}

// A node keeps spending its credits while there is no leader. After a node stops cleanly, its
// credits can be spent elsewhere.
func TestNodesDecideThroughFailover(t *testing.T) {
	t.Parallel()
	c := startAtMidday(t, 3, nodeLeasePolicies)
	c.awaitPolicy("leased")
	lead := c.awaitLeader()
	var other *devMember
	for _, m := range c.members {
		if m != lead {
			other = m
		}
	}
	here := throttlekitv1.NewRateLimiterClient(dialPlain(t, other.addresses().GRPC))
	check := func(key string) (*throttlekitv1.Decision, error) {
		res, err := here.Check(t.Context(), &throttlekitv1.CheckRequest{Policy: "leased", Key: key})
		return res.GetDecision(), err
	}
	if d, err := check("a"); err != nil || !d.Allowed {
		t.Fatal(d, err)
	}
	there := throttlekitv1.NewRateLimiterClient(dialPlain(t, lead.addresses().GRPC))
	if res, err := there.Check(t.Context(), &throttlekitv1.CheckRequest{Policy: "leased", Key: "b", Cost: 150}); err != nil ||
		!res.Decision.Allowed {
		t.Fatal(res, err)
	}
	if err := c.kill(lead); err != nil {
		t.Fatal(err)
	}
	for i := range 19 {
		if d, err := check("a"); err != nil || !d.Allowed || d.ResetAt == 0 {
			t.Errorf("check %d, with credits, after the leader was killed: %v, %v", i, d, err)
		}
	}
	if d, err := check("a"); err != nil || !d.Allowed || d.ResetAt == 0 {
		t.Errorf("without credits, once there is a leader: %v, %v", d, err)
	}
	if err := c.start(lead); err != nil {
		t.Fatal(err)
	}
}

// The meters of two processes stop at one shared budget, through the public service of any node,
// even one that is killed meanwhile. So do requests under a policy that cannot be leased.
func TestMeterOverNodes(t *testing.T) {
	t.Parallel()
	c := startAtMidday(t, 3, "version: 2\npolicies:\n  tokens:\n    limit: 1000\n    period: 365d\n    overdraft: true\n  smooth: "+
		"{strategy: gcra, limit: 1, period: 24h, burst: 500}\n")
	var admitted, passed atomic.Int64
	var work sync.WaitGroup
	for i := range 2 {
		cfg := edge.DefaultConfig()
		cfg.EdgeID, cfg.Logger, cfg.UnavailableAfter = fmt.Sprint("edge-", i), slog.New(slog.DiscardHandler), testTimeout
		cfg.AttemptTimeout = 5 * time.Second // Only the killed leader may lose responses, not a busy machine.
		for _, m := range c.members {
			cfg.Addresses = append(cfg.Addresses, m.addresses().GRPC)
		}
		e, err := edge.Open(t.Context(), cfg)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = e.Close() })
		m := e.Meter("tokens")
		if err := m.SetBatch(edge.Batch{Size: 10, ReturnIdle: 100 * time.Millisecond}); err != nil {
			t.Fatal(err)
		}
		work.Go(func() {
			for {
				d, err := m.Check(t.Context(), "k", 3)
				switch {
				case errors.Is(err, edge.ErrUnavailable):
					continue // it may have been counted
				case err != nil:
					t.Error(err)
					return
				case !d.Allowed:
					return
				}
				admitted.Add(3)
			}
		})
		work.Go(func() {
			for {
				d, err := e.Limiter("smooth").Check(t.Context(), "k", 1)
				switch {
				case errors.Is(err, edge.ErrUnavailable):
					continue // it may have been counted
				case err != nil:
					t.Error(err)
					return
				case !d.Allowed:
					return
				}
				passed.Add(1)
			}
		})
	}
	within(t, "some of the budget to be used", func() bool { return admitted.Load() > 300 })
	lead := c.awaitLeader()
	if err := c.kill(lead); err != nil {
		t.Fatal(err)
	}
	work.Wait()
	if n := admitted.Load(); n > 1000+2 || n < 900 {
		t.Errorf("%d admitted of 1000 in debits of 3 from blocks of 10", n)
	}
	if n := passed.Load(); n > 500 || n < 490 {
		t.Errorf("%d requests admitted one by one of 500", n)
	}
	if err := c.start(lead); err != nil {
		t.Fatal(err)
	}
}

// A node that stops cleanly returns its credits.
func TestNodeReturnsCredits(t *testing.T) {
	t.Parallel()
	c := startAtMidday(t, 3, nodeLeasePolicies)
	c.awaitPolicy("leased")
	m := c.members[0]
	at := throttlekitv1.NewRateLimiterClient(dialPlain(t, m.addresses().GRPC))
	if res, err := at.Check(t.Context(), &throttlekitv1.CheckRequest{Policy: "leased", Key: "a"}); err != nil || !res.Decision.Allowed {
		t.Fatal(res, err)
	}
	m.cancel()
	<-m.ended
	elsewhere := throttlekitv1.NewRateLimiterClient(dialPlain(t, c.members[1].addresses().GRPC))
	res, err := elsewhere.Check(t.Context(), &throttlekitv1.CheckRequest{Policy: "leased", Key: "a", Cost: 299})
	if err != nil || !res.Decision.Allowed || res.Decision.Remaining != 0 {
		t.Errorf("%v, %v: want the other 299 of 300", res, err)
	}
}
