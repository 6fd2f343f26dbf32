//go:build slow

package acceptance

import (
	"fmt"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/transport/store"
)

// runWithSlowCommits is like runOnCluster for the policies in specs, but requests arrive while others are being committed.
func runWithSlowCommits(t *testing.T, specs map[string]string, test func(*testing.T, *testcluster.Cluster), opts ...testcluster.Option) {
	t.Parallel()
	opts = append(opts, testcluster.WithNodes(3), testcluster.WithNodeRoundTrip(2*time.Millisecond))
	synctest.Test(t, func(t *testing.T) { test(t, testcluster.NewCluster(t, policyFile(specs), opts...)) })
}

// raftLogs has the Raft log of each node, by the node's name.
type raftLogs map[string]raft.LogStore

// capture is an argument for testcluster.WithServerConfig that adds the node's log to logs.
func (logs raftLogs) capture(cfg *server.Config) {
	name, open := cfg.Node.ID, cfg.Node.OpenDisk
	cfg.Node.OpenDisk = func(c store.Config) (store.Disk, error) {
		disk, err := open(c)
		logs[name] = disk.Log
		return disk, err
	}
}

// countCommands returns the number of commands of all kinds that the leader has applied after the given index.
func (logs raftLogs) countCommands(t *testing.T, c *testcluster.Cluster, after int) (n int) {
	log := logs[c.Leader().Name]
	for index := logEntries(c); index > after; index-- {
		var entry raft.Log
		if err := log.GetLog(uint64(index), &entry); err != nil {
			t.Fatal(err)
		}
		if entry.Type != raft.LogCommand {
			continue
		}
		parts, err := fsm.Decode(entry.Data)
		if err != nil {
			t.Fatal(err)
		}
		n += len(parts.Commands)
	}
	return n
}

// countedInLog returns what the cluster's log has counted under the policy p.
func countedInLog(c *testcluster.Cluster) (n fsm.Counters) {
	c.Leader().Server().Node().Replica().Query(func(m *fsm.Machine) {
		_, policies := m.Policies()
		for i := range policies {
			if policies[i].Name == "p" {
				n = policies[i].Counters
			}
		}
	})
	return n
}

// A flood over a limit that refills gets the whole rate, and its denials take few commands in the owner's log.
func TestFloodStaysOutOfTheLog(t *testing.T) {
	t.Parallel()
	inRegions := sdk
	inRegions.name, inRegions.inRegions = "regions", true
	for _, tt := range []struct {
		api
		strategy string
		// limit and flood are in requests per second.
		limit, flood, seconds int
	}{
		{sdk, "gcra", 1000, 2000, 3},
		{sdk, "gcra", 1000, 10_000, 1},
		{sdk, "gcra", 10, 300, 10},
		{sdkStack, "tokenBucket", 1000, 3000, 2},
		{contractCheck, "gcra", 1000, 2000, 3},
		{contractCheck, "gcra", 1000, 10_000, 1},
		{contractCheck, "gcra", 10, 300, 10},
		{contractCheck, "slidingWindow", 500, 2000, 3},
		{envoyRLS, "slidingWindowLog", 500, 2000, 3},
		{inRegions, "gcra", 10, 300, 10},
	} {
		t.Run(fmt.Sprintf("%s, %s, %d of %d", tt.name, tt.strategy, tt.limit, tt.flood), func(t *testing.T) {
			// The burst is small, so that most of the test is an overload.
			period := max(100*time.Millisecond, 10*time.Second/time.Duration(tt.limit))
			burst := int(time.Duration(tt.limit) * period / time.Second)
			spec := fmt.Sprintf("strategy: %s, limit: %d, period: %dms", tt.strategy, burst, period.Milliseconds())
			runWithSlowCommits(t, map[string]string{"p": spec}, func(t *testing.T, c *testcluster.Cluster) {
				clients := tt.newClients(c, 6)
				send(t, clients, outerPolicy, roundRobin(len(clients), 1, time.Second)(nil)) // The clients connect.
				entries := logEntries(c)
				responses := send(t, clients, "p", atRandom(tt.flood*tt.seconds, time.Duration(tt.seconds)*time.Second)(testenv.Rand(0)))
				admitted, denied := countAdmitted(responses), int(countedInLog(c).Refused)
				t.Logf("%d requests: %d admitted, %d denied in log, %d entries", len(responses), admitted, denied, logEntries(c)-entries)
				for _, r := range responses {
					if !r.Allowed && (r.Reason != edge.ReasonLimit || r.RetryAfter <= 0 || r.RetryAfter > 2*period) {
						t.Fatalf("wrong denial: %+v", r)
					}
				}
				if refill := tt.limit * tt.seconds; admitted < refill*95/100 || admitted > refill+burst+tt.limit/5 {
					t.Errorf("%d requests were admitted, with a burst of %d and a refill of %d", admitted, burst, refill)
				}
				if denied > admitted/2 {
					t.Errorf("the log has %d denials for %d admissions", denied, admitted)
				}
			})
		})
	}
}

// A key that is leased at half load is then flooded. It gets its burst and the whole rate, and each admission costs the log about
// one command, including the exchanges of the holders.
func TestFloodOfLeasedKey(t *testing.T) {
	t.Parallel()
	const limit = 1000 // limit is the rate per second, and also the burst.
	specs := map[string]string{"p": fmt.Sprintf("strategy: gcra, limit: %d, period: 1s", limit)}
	test := func(t *testing.T, c *testcluster.Cluster, logs raftLogs, clients []client, flood int) {
		random := testenv.Rand(0)
		run := func(rate int) (admitted, commands int) {
			first := logEntries(c)
			admitted = countAdmitted(send(t, clients, "p", atRandom(rate*3/2, 1500*time.Millisecond)(random)))
			commands = logs.countCommands(t, c, first)
			t.Logf("%d requests a second: %d admitted, %d commands", rate, admitted, commands)
			return admitted, commands
		}
		if admitted, commands := run(limit / 2); admitted != limit*3/4 || commands > admitted/2 {
			t.Fatalf("the key is not leased at half load: %d admissions cost %d commands", admitted, commands)
		}
		begin, total := time.Now(), 0
		for range 2 { // The first run uses up the burst.
			admitted, commands := run(flood)
			if commands > admitted*5/4 {
				t.Errorf("%d admissions cost %d commands", admitted, commands)
			}
			total += admitted
		}
		if most := limit + int(limit*time.Since(begin).Seconds()) + 1; total > most || total < most*95/100 {
			t.Errorf("%d requests were admitted, and the burst and the refill allow %d", total, most)
		}
	}
	for _, api := range []api{sdk, httpCheck, grpcCharge, envoyRLS} {
		for _, flood := range ifLong([]int{2000, 8000}, []int{2000}) {
			t.Run(fmt.Sprintf("%s, %d a second", api.name, flood), func(t *testing.T) {
				logs := make(raftLogs)
				runWithSlowCommits(t, specs, func(t *testing.T, c *testcluster.Cluster) { test(t, c, logs, api.newClients(c, 6), flood) },
					testcluster.WithServerConfig(logs.capture))
			})
		}
	}
}

// The log still decides the requests of a flooded key if only the log knows their result, or if their denial has an effect.
func TestFloodedKeyStillNeedsTheLog(t *testing.T) {
	specs := map[string]string{"p": "strategy: gcra, limit: 10, period: 1h", "login": "limit: 1, period: 1h, blockFor: 2h"}
	runWithSlowCommits(t, specs, func(t *testing.T, c *testcluster.Cluster) {
		leader := c.Leader()
		stub := throttlekitv1.NewRateLimiterClient(leader.Conn())
		want := func(what string, reason edge.Reason, req *throttlekitv1.CheckRequest) {
			t.Helper()
			req.Key = "k"
			res, err := stub.Check(t.Context(), req)
			if got := convertDecision(res.GetDecision()); err != nil || got.Reason != reason {
				t.Errorf("%s: %+v, %v; want the reason %v", what, got, err, reason)
			}
		}
		want("the first login", edge.ReasonNone, &throttlekitv1.CheckRequest{Policy: "login"})
		want("the whole limit", edge.ReasonNone, &throttlekitv1.CheckRequest{Policy: "p", Cost: 10, IdempotencyKey: "a"})
		// The costs differ, so that the node's cache does not answer.
		want("the first denial", edge.ReasonLimit, &throttlekitv1.CheckRequest{Policy: "p", Cost: 1})
		want("the second denial", edge.ReasonLimit, &throttlekitv1.CheckRequest{Policy: "p", Cost: 2})
		if n := countedInLog(c).Refused; n != 1 {
			t.Errorf("the log has %d denials, want only the first", n)
		}
		want("a retry", edge.ReasonNone, &throttlekitv1.CheckRequest{Policy: "p", Cost: 10, IdempotencyKey: "a"})
		login := []*throttlekitv1.Part{{Policy: "login", Key: "k"}}
		want("a stack that begins a block", edge.ReasonBlocked, &throttlekitv1.CheckRequest{Policy: "p", Cost: 3, Also: login})
		leader.Isolate() // Another leader may reset the key.
		want("a deposed leader", edge.ReasonUnavailable, &throttlekitv1.CheckRequest{Policy: "p", Cost: 4})
	})
}

// The responses to some admissions are lost during a flood. Their retries are never denied, so the clients are admitted exactly
// what the log has charged (G3).
func TestFloodWithLostResponses(t *testing.T) {
	specs := map[string]string{"p": "strategy: gcra, limit: 200, period: 1s, burst: 2"}
	runWithSlowCommits(t, specs, func(t *testing.T, c *testcluster.Cluster) {
		region := c.NewRegion("eu", testcluster.WithRoundTrip(100*time.Millisecond))
		clients := []client{limiterClient(c.NewEdge()), limiterClient(region.NewEdge()), limiterClient(region.NewEdge())}
		send(t, clients, outerPolicy, roundRobin(len(clients), 1, time.Second)(nil))
		responses := make(chan []response)
		go func() { responses <- send(t, clients, "p", atRandom(6000, 6*time.Second)(testenv.Rand(0))) }()
		for _, n := range c.Nodes {
			if n != c.Leader() {
				time.Sleep(time.Second)
				n.Kill()
				time.Sleep(time.Second)
				n.Start()
			}
		}
		if admitted, charged := countAdmitted(<-responses), int(countedInLog(c).Used); admitted != charged {
			t.Errorf("%d requests were admitted, and %d were charged", admitted, charged)
		}
	})
}

// During a flood, a check of another key at the same follower waits for about one entry besides its own.
func TestFloodDoesNotDelayOtherKeys(t *testing.T) {
	specs := map[string]string{"p": "strategy: gcra, limit: 100, period: 100ms"}
	runWithSlowCommits(t, specs, func(t *testing.T, c *testcluster.Cluster) {
		follower := slices.IndexFunc(c.Nodes, func(n *testcluster.Node) bool { return n != c.Leader() })
		flooder, other := checkClient(c, follower), checkClient(c, follower)
		meanLatency := func() time.Duration {
			time.Sleep(100 * time.Millisecond)
			begin, checks := time.Now(), 0
			for ; time.Since(begin) < 800*time.Millisecond; checks++ {
				if d, err := other(t.Context(), outerPolicy, "other", 1); err != nil || !d.Allowed {
					t.Fatalf("got %+v, %v", d, err)
				}
			}
			return time.Since(begin) / time.Duration(checks)
		}
		alone := meanLatency()
		var flooding sync.WaitGroup
		defer flooding.Wait()
		flooding.Go(func() { send(t, []client{flooder}, "p", atRandom(5000, time.Second)(testenv.Rand(0))) })
		if flooded := meanLatency(); flooded > alone*23/10 {
			t.Errorf("a check takes %v alone, and %v beside a flood", alone, flooded)
		}
	})
}
