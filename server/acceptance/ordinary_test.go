//go:build slow

package acceptance

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

var quotaPolicies = policyFile(map[string]string{
	"month":  "limit: 10000000, period: month",
	"tokens": "limit: 10000000, period: day, overdraft: true",
})

// An account is a customer's key, with the customer's own count of the admitted units.
type account struct {
	policy, key     string
	clients         []client
	admitted, local atomic.Int64
}

// send makes a page of parallel requests after each pause, at the clients in turn, and fails the test unless all are admitted.
func (a *account) send(t *testing.T, page int, cost int64, pause, duration time.Duration) {
	var pending sync.WaitGroup
	for i := range int(duration / pause) {
		for range page {
			pending.Go(func() {
				d, err := a.clients[i%len(a.clients)](t.Context(), a.policy, a.key, cost)
				if err != nil || !d.Allowed {
					t.Errorf("%s: %v, %v", a.key, d.Reason, err)
					return
				}
				a.admitted.Add(cost)
				if d.Source == edge.FromCredits {
					a.local.Add(cost)
				}
			})
		}
		time.Sleep(pause)
	}
	pending.Wait()
}

func (a *account) status(t *testing.T, keys *edge.Keys) edge.KeyStatus {
	s, err := keys.Get(t.Context(), a.policy, a.key)
	if err != nil {
		t.Error(err)
	}
	return s
}

// expectExact checks that the cluster knows of exactly the admitted units, and that none are leased.
func (a *account) expectExact(t *testing.T, keys *edge.Keys) {
	if s, want := a.status(t, keys), a.admitted.Load(); s.Used != want || s.Leased != 0 || s.Remaining != s.Limit-want {
		t.Errorf("%s: %d units were admitted, and the cluster has %+v", a.key, want, s)
	}
}

func meterClient(e *edge.Edge) client {
	return func(ctx context.Context, policy, key string, cost int64) (edge.Decision, error) {
		return e.Meter(policy).Debit(ctx, key, cost)
	}
}

// All edges crash and all nodes are killed in turn. Only the keys that are busy at that moment may lose anything.
func TestCrashesCostOrdinaryCustomersNothing(t *testing.T) {
	runOnCluster(t, quotaPolicies, func(t *testing.T, c *testcluster.Cluster) {
		clusters := []*testcluster.Cluster{c}
		checks, debits, nodes := newFleet(6, clusters, limiterClient), newFleet(2, clusters, meterClient), httpCheck.newClients(c, 3)
		var ordinary, busy []*account
		var all sync.WaitGroup
		add := func(list *[]*account, policy, kind string, clients []client, run func(*account)) {
			a := &account{policy: policy, key: fmt.Sprint(kind, " ", len(*list)), clients: clients}
			*list = append(*list, a)
			all.Go(func() { run(a) })
		}
		const duration, ms = 20 * time.Second, time.Millisecond
		for _, via := range []struct {
			policy  string
			clients []client
		}{{"month", checks.clients}, {"month", nodes}, {"tokens", debits.clients}} {
			one := via.clients[:1]
			for range 5 {
				add(&ordinary, via.policy, "steady", via.clients, func(a *account) { a.send(t, 1, 1, 250*ms, duration) })
			}
			add(&ordinary, via.policy, "just below the rate", one, func(a *account) { a.send(t, 1, 1, 25*ms, duration) })
			add(&ordinary, via.policy, "large costs", one, func(a *account) { a.send(t, 1, 500, 200*ms, duration) })
			add(&ordinary, via.policy, "pages", one, func(a *account) { a.send(t, 30, 1, 2*time.Second, duration) })
			add(&ordinary, via.policy, "slow again", one, func(a *account) {
				a.send(t, 1, 1, 10*ms, 5*time.Second)
				a.send(t, 1, 40, 500*ms, duration-5*time.Second) // As many units as before pay for far fewer requests.
			})
			add(&busy, via.policy, "busy", one, func(a *account) { a.send(t, 1, 3, 10*ms, duration) })
		}
		all.Wait()
		for _, a := range busy {
			isAtNodes := a == busy[1] // The HTTP API does not say who has decided.
			if s := a.status(t, c.NewEdge().Keys()); s.Leased == 0 || !isAtNodes && a.local.Load() < a.admitted.Load()*8/10 {
				t.Errorf("%s: %d of %d units were admitted locally: %+v", a.key, a.local.Load(), a.admitted.Load(), s)
			}
		}
		checks.kill()
		debits.kill()
		for _, n := range c.Nodes {
			n.Kill()
			n.Start()
		}
		keys := c.NewEdge().Keys()
		for _, a := range ordinary {
			a.expectExact(t, keys)
		}
	})
}

// Two regions use the key, so it gets no home, and the regions could pay for its debits from escrows.
func TestRegionsLeaseOnlyBusyQuotas(t *testing.T) {
	runOnNode(t, quotaPolicies, func(t *testing.T, root *testcluster.Cluster) {
		keys := root.NewEdge().Keys()
		eu, us := contractDebit.newClient(newFarRegion(root, "eu"), 0), contractDebit.newClient(newFarRegion(root, "us"), 0)
		a := &account{policy: "tokens", key: "k", clients: []client{eu, us}}
		a.send(t, 1, 100, 50*time.Millisecond, 20*time.Second)
		a.expectExact(t, keys)
		a.send(t, 1, 100, 5*time.Millisecond, 6*time.Second)
		if s := a.status(t, keys); s.Leased == 0 {
			t.Errorf("a busy key has no escrow: %+v", s)
		}
		a.send(t, 1, 100, 50*time.Millisecond, 15*time.Second)
		a.expectExact(t, keys)
	})
}

// A leasing block and an explicit batch lease a slow key. Its lease ends soon after the block has been removed.
func TestSlowKeysAreLeasedOnRequest(t *testing.T) {
	const quota = "limit: 10000000, period: month"
	file := func(leasing string) string {
		return policyFile(map[string]string{"block": quota + leasing, "batch": quota})
	}
	runOnCluster(t, file(", leasing: {}"), func(t *testing.T, c *testcluster.Cluster) {
		e := c.NewEdge()
		must(t, e.Limiter("batch").SetBatch(edge.Batch{Size: 50}))
		accounts := []*account{
			{policy: "batch", key: "batch", clients: []client{limiterClient(e)}},
			{policy: "block", key: "edge", clients: []client{limiterClient(e)}},
			{policy: "block", key: "node", clients: []client{httpCheck.newClient(c, 0)}},
		}
		sendAll := func() {
			var all sync.WaitGroup
			for _, a := range accounts {
				all.Go(func() { a.send(t, 1, 1, 110*time.Millisecond, 15*time.Second) })
			}
			all.Wait()
		}
		sendAll()
		for _, a := range accounts {
			if s := a.status(t, e.Keys()); s.Leased == 0 {
				t.Errorf("%s is not leased: %+v", a.key, s)
			}
		}
		c.ApplyPolicies(file(""))
		sendAll()
		for _, a := range accounts[1:] {
			a.expectExact(t, e.Keys())
		}
	})
}
