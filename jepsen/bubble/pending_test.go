package bubble

import (
	"context"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/jepsen/workload"
	"github.com/tkcoord/tkcoord/policy"
)

// TestPendingUnits runs edges that lease hot keys of the strategies without fixed windows, beside strict checks
// and reservations, under all faults. A central limiter must admit everything that they admit; see the checker
// "P8 central limiter".
func TestPendingUnits(t *testing.T) {
	for seed := *firstSeed; seed < *firstSeed+uint64(max(*seeds, 1)); seed++ {
		c := inBubble(t, seed, (*cluster).runPending)
		for _, v := range c.violations {
			t.Errorf("seed %d: %s", seed, v)
		}
		t.Logf("seed %d: %v", seed, c.stats)
	}
}

// runPending is run with other policies and traffic.
func (c *cluster) runPending() {
	file, err := policy.Parse("policies", []byte(`version: 2
policies:
  gcra: {strategy: gcra, limit: 300, period: 2s, burst: 600}
  bucket: {strategy: tokenBucket, burst: 600, limit: 150, period: 1s}
  sliding: {strategy: slidingWindow, limit: 600, period: 4s, buckets: 20}
  log: {strategy: slidingWindowLog, limit: 600, period: 4s}`))
	if err != nil {
		panic(err) // The text is constant.
	}
	s := &c.swarm
	s.policies, s.pending = file.Policies, true
	s.faults = slices.DeleteFunc(slices.Clone(allFaults), func(f fault) bool { return f.name == "limit" })
	s.rounds, s.storm, s.keyPause = 1, 15*time.Second, 0
	c.run()
	if c.stats.Leased == 0 || c.stats.Reserved == 0 {
		c.violated("%d units were admitted from leases, beside %d reservations: the run shows nothing", c.stats.Leased, c.stats.Reserved)
	}
}

// hotTraffic sends bursts of requests for one key of each policy until ctx ends. Three edges together ask for
// more than the limits.
func (k *client) hotTraffic(ctx context.Context, e *edge.Edge, w *history.Writer, mono *oscillator) {
	// A key that has served TryAllow gets its leases by other rules, so a process uses only one method.
	waits := k.rnd.IntN(2) == 0
	for ctx.Err() == nil {
		l, n := e.Limiter(k.c.swarm.policies[k.rnd.IntN(len(k.c.swarm.policies))].Name), 1+k.rnd.Int64N(3)
		for range k.rnd.IntN(40) {
			if waits && !workload.Check(ctx, w, l, "k0", n, time.Second).Allowed || !waits && !testenv.Value(l.TryAllow("k0", n)) {
				break
			}
		}
		// Every client must get a response after the faults, even if it has no lease to renew.
		if k.rnd.IntN(10) == 0 && workload.Check(ctx, w, l, "k1", 1, time.Second).Source == edge.FromExchange {
			k.c.replied(k.i, 0)
		}
		if k.rnd.IntN(200) == 0 {
			mono.drift(k.c.rate())
		}
		_ = sleep(ctx, time.Duration(k.rnd.ExpFloat64()*float64(100*time.Millisecond)))
	}
}

// reserve makes reservations for the hot keys at all members until ctx ends.
func (c *cluster) reserve(ctx context.Context) {
	r := &record{}
	w, err := history.NewWriter(r, history.Header{Client: "reserver", Role: history.RolePublic}, c.time)
	if err != nil {
		panic(err) // The record is in memory.
	}
	reserver := &workload.Reserver{Record: w, Random: rand.New(rand.NewPCG(uint64(c.draw(1<<62)), 2)), Keys: []string{"k0"}}
	host := c.newClientHost(operatorHost)
	for _, address := range c.addresses(grpcPort) {
		reserver.Nodes = append(reserver.Nodes, tkcoordv1.NewChargesClient(c.dial(host, address)))
	}
	for _, p := range c.swarm.policies {
		reserver.Policies = append(reserver.Policies, p.Name)
	}
	reserver.Run(ctx, 100*time.Millisecond)
	c.keep(w, r)
}
