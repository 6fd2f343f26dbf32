//go:build slow

package acceptance

import (
	"context"
	"errors"
	"strings"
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
	policy, key string
	clients     []client
	admitted    atomic.Int64
}

// send makes a request after each pause, at the clients in turn, and fails the test unless all are admitted.
func (a *account) send(t *testing.T, cost int64, pause, duration time.Duration) {
	var pending sync.WaitGroup
	for i := range int(duration / pause) {
		pending.Go(func() {
			d, err := a.clients[i%len(a.clients)](t.Context(), a.policy, a.key, cost)
			if err != nil || !d.Allowed {
				t.Errorf("%s: %v, %v", a.key, d.Reason, err)
				return
			}
			a.admitted.Add(cost)
		})
		time.Sleep(pause)
	}
	pending.Wait()
}

// sendToAll calls send with the cost 1 for all accounts at once.
func sendToAll(t *testing.T, accounts []*account, pause, duration time.Duration) {
	var all sync.WaitGroup
	for _, a := range accounts {
		all.Go(func() { a.send(t, 1, pause, duration) })
	}
	all.Wait()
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
		return e.Meter(policy).Check(ctx, key, cost)
	}
}

// All edges crash and all nodes are killed in turn. Without a leasing block, no customer loses anything, however busy.
func TestCrashesCostCustomersNothing(t *testing.T) {
	runOnCluster(t, quotaPolicies, func(t *testing.T, c *testcluster.Cluster) {
		clusters := []*testcluster.Cluster{c}
		checks, debits, nodes := newFleet(2, clusters, limiterClient), newFleet(2, clusters, meterClient), httpCheck.newClients(c, 3)
		batches := newFleet(1, clusters, func(e *edge.Edge) client {
			must(t, e.Limiter("month").SetBatch(edge.Batch{Size: 50}))
			return limiterClient(e)
		})
		accounts := []*account{
			{policy: "month", key: "edges", clients: checks.clients},
			{policy: "month", key: "batches", clients: batches.clients},
			{policy: "month", key: "nodes", clients: nodes},
			{policy: "tokens", key: "debits", clients: debits.clients},
		}
		sendToAll(t, accounts, 4*time.Millisecond, 6*time.Second)
		checks.kill()
		debits.kill()
		batches.kill()
		for _, n := range c.Nodes {
			n.Kill()
			n.Start()
		}
		keys := c.NewEdge().Keys()
		for _, a := range accounts {
			a.expectExact(t, keys)
		}
	})
}

// Two regions use the key, so it gets no home, and the regions could pay for its debits from escrows.
func TestRegionsGetNoEscrowOfAQuota(t *testing.T) {
	runOnNode(t, quotaPolicies, func(t *testing.T, root *testcluster.Cluster) {
		eu, us := contractDebit.newClient(newFarRegion(root, "eu"), 0), contractDebit.newClient(newFarRegion(root, "us"), 0)
		a := &account{policy: "tokens", key: "k", clients: []client{eu, us}}
		a.send(t, 100, 5*time.Millisecond, 6*time.Second)
		a.expectExact(t, root.NewEdge().Keys())
	})
}

// A leasing block or fleetLeases makes a calendar quota a leased policy like any other. The leases end when the setting is removed.
func TestQuotasAreLeasedOnRequest(t *testing.T) {
	const quota = "limit: 10000000, period: month"
	file := func(setting string) string { return policyFile(map[string]string{"p": quota + setting}) }
	runOnCluster(t, file(""), func(t *testing.T, c *testcluster.Cluster) {
		e := c.NewEdge()
		for _, setting := range []string{", leasing: {}", ", fleetLeases: true"} {
			c.ApplyPolicies(file(setting))
			accounts := []*account{
				{policy: "p", key: "edge" + setting, clients: []client{limiterClient(e)}},
				{policy: "p", key: "node" + setting, clients: []client{httpCheck.newClient(c, 0)}},
			}
			sendToAll(t, accounts, 110*time.Millisecond, 15*time.Second)
			for _, a := range accounts {
				if s := a.status(t, e.Keys()); s.Leased == 0 {
					t.Errorf("with %q, %s is not leased: %+v", setting, a.key, s)
				}
			}
			c.ApplyPolicies(file(""))
			sendToAll(t, accounts, 110*time.Millisecond, 2*time.Second)
			for _, a := range accounts {
				a.expectExact(t, e.Keys())
			}
			_, err := e.Limiter("p").TryAllow("k", 1)
			if !errors.Is(err, edge.ErrUnsupported) || !strings.Contains(err.Error(), "leasing: {}") {
				t.Errorf("TryAllow: got %v, want an error that names the leasing block", err)
			}
		}
	})
}
