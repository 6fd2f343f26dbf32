//go:build slow

package acceptance

import (
	"context"
	"sync"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
)

var burstPolicies = policyFile(map[string]string{
	"month":     "limit: 1000000, period: 30d",
	"minute":    "limit: 60000, period: 1m",
	"second":    "limit: 5000, period: 1s",
	"overdraft": "limit: 1000000, period: 30d, overdraft: true",
	"leasing":   "limit: 1000000, period: month, leasing: {}",
	"gcra":      "strategy: gcra, limit: 60000, period: 1m",
	"bucket":    "strategy: tokenBucket, limit: 60000, period: 1m",
	"sliding":   "strategy: slidingWindow, limit: 60000, period: 1m",
})

// A customer is one key with its clients.
type customer struct {
	t           *testing.T
	policy, key string
	clients     []client
}

// send makes perSecond requests a second for the given duration.
func (c *customer) send(perSecond int, duration time.Duration) *experience {
	e := new(experience)
	e.use(c.t, c.clients, c.policy, c.key, time.Second/time.Duration(perSecond), duration, 1)
	return e
}

// burst gives the key a home, and then sends enough requests to take it away.
func (c *customer) burst(keys *edge.Keys) {
	c.send(3, 2*time.Second)
	c.send(400, 5*time.Second)
	if home := c.home(keys); home != "" {
		c.t.Errorf("%s/%s is still at home in %q after its burst", c.policy, c.key, home)
	}
}

func (c *customer) home(keys *edge.Keys) string {
	s, err := keys.Get(c.t.Context(), c.policy, c.key)
	if err != nil {
		c.t.Error(err)
	}
	return s.Home.Region
}

// withEnvoyTimeout returns clients whose requests cannot wait for the root.
func withEnvoyTimeout(t *testing.T, check client) []client {
	return []client{func(_ context.Context, policy, key string, cost int64) (edge.Decision, error) {
		return check(within(t, envoyTimeout), policy, key, cost)
	}}
}

func TestKeyGoesHomeAfterABurst(t *testing.T) {
	runOnNode(t, burstPolicies, func(t *testing.T, root *testcluster.Cluster) {
		eu, keys := newFarRegion(root, "eu"), root.NewEdge().Keys()
		customers := []*customer{
			{t, "month", "sdk", sdk.newClients(eu, 2)},
			{t, "minute", "stack", sdkStack.newClients(eu, 1)},
			{t, "month", "hasty", withEnvoyTimeout(t, envoyRLS.newClient(eu, 0))},
			{t, "minute", "http", httpCheck.newClients(eu, 1)},
			{t, "second", "sdk", sdk.newClients(eu, 1)},
			{t, "overdraft", "meter", sdkMeter.newClients(eu, 1)},
			{t, "leasing", "contract", contractCheck.newClients(eu, 1)},
			{t, "gcra", "sdk", sdk.newClients(eu, 1)},
			{t, "bucket", "node", grpcCharge.newClients(eu, 1)},
			{t, "sliding", "sdk", sdk.newClients(eu, 1)},
		}
		forEach := func(f func(*customer)) {
			var all sync.WaitGroup
			for _, c := range customers {
				all.Go(func() { f(c) })
			}
			all.Wait()
		}
		forEach(func(c *customer) {
			c.burst(keys)
			c.send(5, 55*time.Second)
			e := c.send(5, 15*time.Second)
			t.Logf("%s/%s: %d requests have waited for the root, and %d have failed", c.policy, c.key, e.waited, e.sent-e.admitted)
			// In windows of a second, many requests wait for the root as long as the key has an escrow.
			if home := c.home(keys); home != "eu" || c.policy != "second" && e.waited+e.sent-e.admitted > 5 {
				t.Errorf("%s/%s has the home %q 70 s after its burst, and its last requests got %+v", c.policy, c.key, home, e)
			}
		})
		root.Partition()
		forEach(func(c *customer) {
			if e := c.send(2, 90*time.Second); e.admitted != e.sent {
				t.Errorf("%s/%s without the root: %+v, want all admitted", c.policy, c.key, e)
			}
		})
	})
}

// A slow quota is not leased, so the root decides its stack until the other key has become quiet, and both can go home.
func TestStackWithAQuotaGoesHomeAfterABurst(t *testing.T) {
	runOnNode(t, burstPolicies, func(t *testing.T, root *testcluster.Cluster) {
		c := &customer{t, "month", "stack", sdkStack.newClients(newFarRegion(root, "eu"), 1)}
		c.burst(root.NewEdge().Keys())
		before := c.send(5, 70*time.Second)
		root.Partition()
		if e := c.send(2, 90*time.Second); e.admitted != e.sent || before.admitted != before.sent {
			t.Errorf("with the root %+v, and without it %+v, want all admitted", before, e)
		}
	})
}

func TestQuietKeyKeepsCreditsThatItNeeds(t *testing.T) {
	runOnNode(t, burstPolicies, func(t *testing.T, root *testcluster.Cluster) {
		eu, us, keys := newFarRegion(root, "eu"), newFarRegion(root, "us"), root.NewEdge().Keys()
		var all sync.WaitGroup
		for _, policy := range []string{"month", "minute"} {
			tried := eu.NewEdge().Limiter(policy)
			all.Go(func() {
				c := customer{t, policy, "tried", []client{func(_ context.Context, _, key string, cost int64) (edge.Decision, error) {
					return edge.Decision{Allowed: testenv.Value(tried.TryAllow(key, cost))}, nil
				}}}
				c.send(5, 10*time.Second)
				// A key that is leased by the window misses a few requests when a window begins.
				mostMisses := map[string]int{"month": 0, "minute": 6}[policy]
				if e := c.send(5, 140*time.Second); e.sent-e.admitted > mostMisses || c.home(keys) != "" {
					t.Errorf("TryAllow under %s: %+v", policy, e)
				}
			})
		}
		for _, region := range []*testcluster.Cluster{eu, us} {
			c := customer{t, "leasing", "shared", contractCheck.newClients(region, 1)}
			all.Go(func() {
				c.send(4, 30*time.Second)
				if e := c.send(4, 120*time.Second); e.admitted != e.sent || e.waited > 0 {
					t.Errorf("a key that two regions use: %+v, want all admitted at once", e)
				}
			})
		}
		all.Wait()
	})
}
