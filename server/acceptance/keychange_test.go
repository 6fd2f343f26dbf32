//go:build slow

package acceptance

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/server/service"
)

// noticeDelay is how long after a change of a key the edges may still act on what they knew before.
const noticeDelay = 5 * time.Millisecond

// must fails the test if err is not nil.
func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// drain makes requests at all clients in turn, until each of them has been denied twice in a row, so that
// every cache has the denial. It returns the number of admissions and the last denial.
func drain(t *testing.T, clients []client, policy, key string) (admitted int, denial edge.Decision) {
	t.Helper()
	for i, denied := 0, 0; denied < 2*len(clients); i++ {
		d, err := clients[i%len(clients)](t.Context(), policy, key, 1)
		must(t, err)
		if !d.Allowed {
			denied, denial = denied+1, d
			continue
		}
		if denied > 0 {
			t.Errorf("%s: client %d was admitted after a denial with the reason %v", policy, i%len(clients), denial.Reason)
		}
		admitted++
	}
	return admitted, denial
}

// A keyStep is a change of a key, with the admissions and the denial that must follow it.
type keyStep struct {
	name     string
	change   func(ctx context.Context, keys *edge.Keys, policy, key string) error
	admitted int
	reason   edge.Reason
}

func setLimit(limit int64) func(context.Context, *edge.Keys, string, string) error {
	return func(ctx context.Context, keys *edge.Keys, policy, key string) error {
		return keys.Set(ctx, policy, key, edge.KeyRecord{Limit: limit})
	}
}

func topUp(n int64) func(context.Context, *edge.Keys, string, string) error {
	return func(ctx context.Context, keys *edge.Keys, policy, key string) error {
		return keys.TopUp(ctx, policy, key, n, rand.Text())
	}
}

func reset(ctx context.Context, keys *edge.Keys, policy, key string) error {
	return keys.Reset(ctx, policy, key)
}

func unblock(ctx context.Context, keys *edge.Keys, policy, key string) error {
	return keys.Unblock(ctx, policy, key)
}

func block(ctx context.Context, keys *edge.Keys, policy, key string) error {
	return keys.Block(ctx, policy, key, 0)
}

// importLimit sets the key's limit in a batch that is too large for notices of single keys.
func importLimit(limit int64) func(context.Context, *edge.Keys, string, string) error {
	return func(ctx context.Context, keys *edge.Keys, policy, key string) error {
		changes := []edge.KeyChange{{Key: key, Record: edge.KeyRecord{Limit: limit}}}
		for i := range 300 {
			changes = append(changes, edge.KeyChange{Key: fmt.Sprint(key, i), Record: edge.KeyRecord{Limit: limit}})
		}
		_, err := keys.Apply(ctx, policy, changes...)
		return err
	}
}

// smallKeySteps follow each other for a key that has used up a limit of 10.
var smallKeySteps = []keyStep{
	{"raise", setLimit(15), 5, edge.ReasonLimit},
	{"top up", topUp(3), 3, edge.ReasonLimit},
	{"import", importLimit(17), 2, edge.ReasonLimit},
	{"block", block, 0, edge.ReasonBlocked},
	{"reset while blocked", reset, 0, edge.ReasonBlocked},
	{"unblock", unblock, 20, edge.ReasonLimit},
}

// runKeySteps makes each change, waits for delay, and counts the admissions that follow.
func runKeySteps(t *testing.T, keys *edge.Keys, clients []client, policy, key string, delay time.Duration, steps []keyStep) {
	t.Helper()
	for _, step := range steps {
		must(t, step.change(t.Context(), keys, policy, key))
		time.Sleep(delay)
		admitted, denial := drain(t, clients, policy, key)
		if admitted != step.admitted || denial.Reason != step.reason || (denial.RetryAfter == 0) != (step.reason == edge.ReasonBlocked) {
			t.Errorf("%s/%s after %q: %d admitted and then %+v, want %d and %v",
				policy, key, step.name, admitted, denial, step.admitted, step.reason)
		}
	}
}

var keyPolicies = policyFile(map[string]string{
	"small":  "strategy: fixedWindow, limit: 10, period: 1h",
	"tokens": "limit: 10, period: 1h, overdraft: true",
	"hot":    "strategy: fixedWindow, limit: 1000, period: 1h",
	"leased": "strategy: fixedWindow, limit: 1000, period: 1h, leasing: {}, fleetLeases: true, failOpen: false",
})

// No time passes between a change and the next request at a node, so no cached denial has expired, and
// the followers would not have heard of the change by themselves.
func TestKeyChangeEndsCachedDenials(t *testing.T) {
	runOnCluster(t, keyPolicies, func(t *testing.T, c *testcluster.Cluster) {
		keys := c.NewEdge().Keys()
		for _, a := range allAPIs {
			clients, policy, delay := a.newClients(c, 3), "small", noticeDelay
			if a.debits {
				policy = "tokens"
			}
			if a.atNodes {
				delay = 0
			}
			if admitted, _ := drain(t, clients, policy, a.name); admitted != 10 {
				t.Errorf("%s: %d admitted, want 10", a.name, admitted)
			}
			start := time.Now()
			runKeySteps(t, keys, clients, policy, a.name, delay, smallKeySteps)
			if took := time.Since(start); took > time.Duration(len(smallKeySteps))*(delay+time.Millisecond) {
				t.Errorf("%s: the changes took %v", a.name, took)
			}
		}
	})
}

// spendUntilLeased makes n requests at the clients in turn, and returns how many leased credits admitted.
func spendUntilLeased(t *testing.T, clients []client, policy, key string, n int) (local int) {
	t.Helper()
	for i := range n {
		d, err := clients[i%len(clients)](t.Context(), policy, key, 1)
		if err != nil || !d.Allowed {
			t.Fatalf("%s: request %d: %+v, %v", policy, i, d, err)
		}
		if d.Source == edge.FromCredits {
			local++
		}
		time.Sleep(time.Millisecond)
	}
	return local
}

// leasedKeySteps are independent changes to a key that has used 300 of 1000, and whose credits are leased.
var leasedKeySteps = []keyStep{
	{"raise", setLimit(1100), 800, edge.ReasonLimit},
	{"lower", setLimit(310), 10, edge.ReasonLimit},
	{"block", block, 0, edge.ReasonBlocked},
	{"reset", reset, 1000, edge.ReasonLimit},
}

func TestKeyChangeReachesLeases(t *testing.T) {
	runOnCluster(t, keyPolicies, func(t *testing.T, c *testcluster.Cluster) {
		keys, edges, nodes := c.NewEdge().Keys(), sdk.newClients(c, 3), contractCheck.newClients(c, 3)
		for _, step := range leasedKeySteps {
			if spendUntilLeased(t, edges, "hot", step.name, 300) == 0 {
				t.Fatal("the edges hold no leases")
			}
			runKeySteps(t, keys, edges, "hot", step.name, noticeDelay, []keyStep{step})
			spendUntilLeased(t, nodes, "leased", step.name, 300)
			runKeySteps(t, keys, nodes, "leased", step.name, noticeDelay, []keyStep{step})
		}
	})
}

func TestLeasedDecisionsShowTheKeysLimit(t *testing.T) {
	runOnCluster(t, keyPolicies, func(t *testing.T, c *testcluster.Cluster) {
		keys, edges := c.NewEdge().Keys(), sdk.newClients(c, 1)
		for _, step := range []struct {
			key              string
			change           func(context.Context, *edge.Keys, string, string) error
			limit, remaining int64
		}{
			{"raised", setLimit(2000), 2000, 1600},
			{"topped up", topUp(5000), 1000, 5600},
			{"unlimited", func(ctx context.Context, keys *edge.Keys, policy, key string) error {
				return keys.Set(ctx, policy, key, edge.KeyRecord{Unlimited: true})
			}, edge.Unlimited, edge.Unlimited - 400},
		} {
			spendUntilLeased(t, edges, "hot", step.key, 199)
			must(t, step.change(t.Context(), keys, "hot", step.key))
			time.Sleep(2 * time.Second)
			local := spendUntilLeased(t, edges, "hot", step.key, 200)
			// The estimate includes a strict check that has overlapped with an exchange only once that exchange has ended.
			time.Sleep(100 * time.Millisecond)
			d, err := edges[0](t.Context(), "hot", step.key, 1)
			if err != nil || local == 0 || d.Source != edge.FromCredits || d.Limit != step.limit || d.Remaining != step.remaining {
				t.Errorf("%s: %+v, %v after %d local admissions, want %d of %d", step.key, d, err, local, step.remaining, step.limit)
			}
		}
	})
}

func TestKeyChangeReachesRegions(t *testing.T) {
	const roundTrip = 40 * time.Millisecond
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		root := testcluster.NewCluster(t, keyPolicies)
		region := root.NewRegion("eu", testcluster.WithNodes(3), testcluster.WithRoundTrip(roundTrip))
		allow := &tkcoordv1.RegionsChangeRequest{Change: "add", Region: "eu", MayChangeKeys: new(true)}
		_, err := tkcoordv1.NewRegionsClient(root.Leader().Conn()).Change(t.Context(), allow)
		must(t, err)
		time.Sleep(time.Second) // The region opens its streams.
		keys, edges := root.NewEdge().Keys(), sdk.newClients(region, 2)
		clients := append(contractCheck.newClients(region, 3), edges...)
		drain(t, clients, "small", "ann")
		runKeySteps(t, keys, clients, "small", "ann", roundTrip/2+noticeDelay, smallKeySteps)
		runKeySteps(t, region.NewEdge().Keys(), clients, "small", "ann", noticeDelay, []keyStep{{"reset", reset, 20, edge.ReasonLimit}})
		for _, step := range leasedKeySteps {
			// A key that two sites use gets an escrow instead of a home.
			spendUntilLeased(t, edges, "hot", step.name, 9)
			spendUntilLeased(t, []client{checkClient(root, 0)}, "hot", step.name, 1)
			if spendUntilLeased(t, edges, "hot", step.name, 290) == 0 {
				t.Fatal("the edges hold no leases")
			}
			runKeySteps(t, keys, edges, "hot", step.name, roundTrip+noticeDelay, []keyStep{step})
		}
	})
}

// A node that is down must not make every change wait for the end of its cached denials.
func TestKeyChangeWhileANodeIsDown(t *testing.T) {
	runOnCluster(t, keyPolicies, func(t *testing.T, c *testcluster.Cluster) {
		var clients []client
		killed := false
		for i, n := range c.Nodes {
			if !killed && n != c.Leader() {
				n.Kill()
				killed = true
			} else {
				clients = append(clients, checkClient(c, i))
			}
		}
		keys := c.NewEdge().Keys()
		drain(t, clients, "small", "ann")
		runKeySteps(t, keys, clients, "small", "ann", 0, smallKeySteps[:1])
		time.Sleep(time.Minute)
		start := time.Now()
		runKeySteps(t, keys, clients, "small", "ann", 0, smallKeySteps[1:2])
		if took := time.Since(start); took > 100*time.Millisecond {
			t.Errorf("the change took %v", took)
		}
	})
}

func TestFailOpenKeepsBlocks(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		failOpen := testcluster.WithServerConfig(func(cfg *server.Config) { cfg.Fail = service.FailOpen })
		c := testcluster.NewCluster(t, keyPolicies, testcluster.WithNodes(3), failOpen)
		cfg := c.EdgeConfig()
		cfg.Fail = edge.FailOpen
		e, err := edge.Open(t.Context(), cfg)
		must(t, err)
		defer e.Abandon()
		must(t, block(t.Context(), e.Keys(), "small", "blocked"))
		time.Sleep(noticeDelay)
		drain(t, []client{limiterClient(e)}, "small", "blocked")
		c.Nodes[1].Kill()
		c.Nodes[2].Kill()
		time.Sleep(2 * time.Second)
		stack := checkClient(c, 0, &throttlekitv1.Part{Policy: outerPolicy})
		for name, check := range map[string]client{"SDK": limiterClient(e), "Check": checkClient(c, 0), "stack": stack} {
			for _, key := range []string{"blocked", "other", "blocked"} {
				d, err := check(t.Context(), "small", key, 1)
				blocked := !d.Allowed && d.Reason == edge.ReasonBlocked && d.RetryAfter == 0
				if blocked != (key == "blocked") || !blocked && !d.Allowed || err != nil && !errors.Is(err, edge.ErrUnavailable) {
					t.Errorf("%s of %q: %+v, %v", name, key, d, err)
				}
			}
		}
		if ok, _ := e.Limiter("small").TryAllow("blocked", 1); ok {
			t.Error("TryAllow admitted the blocked key")
		}
	})
}

// Changes that follow each other quickly share messages, and a large batch is summarized.
func TestKeyNoticesAreBounded(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := testcluster.NewCluster(t, keyPolicies)
		stream, err := tkcoordv1.NewEdgeClient(c.Conn()).Watch(t.Context(), &tkcoordv1.WatchRequest{EdgeId: "watcher"})
		must(t, err)
		if m, err := stream.Recv(); !m.GetKeyNoticesMissed() {
			t.Fatalf("the first message is %v, %v", m, err)
		}
		keys := c.NewEdge().Keys()
		must(t, importLimit(20)(t.Context(), keys, "small", "imported"))
		for i := range 100 {
			must(t, topUp(1)(t.Context(), keys, "hot", fmt.Sprint(i)))
		}
		var notices []*tkcoordv1.KeyNotice
		messages := 0
		for ; len(notices) < 101; messages++ {
			m, err := stream.Recv()
			must(t, err)
			notices = append(notices, m.KeyNotices...)
		}
		if first := notices[0]; first.Policy != "small" || !first.AllKeys || notices[100].Key != "99" || messages > 40 {
			t.Errorf("%d messages with the notices %v", messages, notices)
		}
	})
}

func TestMonitorShowsThePolicysLimitAndBlocks(t *testing.T) {
	runOnNode(t, keyPolicies, func(t *testing.T, c *testcluster.Cluster) {
		e := c.NewEdge()
		must(t, e.Keys().Set(t.Context(), "small", "ann", edge.KeyRecord{Limit: 500}))
		must(t, block(t.Context(), e.Keys(), "small", "bob"))
		time.Sleep(noticeDelay)
		drain(t, []client{limiterClient(e)}, "small", "bob") // The edge repeats the first denial, and reports that.
		time.Sleep(2 * time.Second)
		spendUntilLeased(t, []client{checkClient(c, 0)}, "small", "ann", 1)
		res, err := throttlekitv1.NewMonitorClient(c.Conn()).GetSnapshot(t.Context(), &throttlekitv1.GetSnapshotRequest{})
		must(t, err)
		if text := res.Snapshot.RawJson; !strings.Contains(text, `"limit":10,`) || !strings.Contains(text, `"BLOCKED":2`) {
			t.Errorf("the snapshot is %s", text)
		}
	})
}
