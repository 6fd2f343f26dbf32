package bubble

import (
	"context"
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/memnet"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/jepsen/workload"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// operatorHost is the number of the operator's host among the clients. No other client has it.
const operatorHost = 100

// newKeyOperator returns an operator that calls all members, and a function that ends its record.
func (c *cluster) newKeyOperator() (_ *workload.KeyOperator, finish func()) {
	r := &record{}
	w, err := history.NewWriter(r, history.Header{Client: "operator", Role: history.RoleAdmin}, c.time)
	if err != nil {
		panic(err) // The record is in memory.
	}
	o := &workload.KeyOperator{Record: w, Random: rand.New(rand.NewPCG(uint64(c.draw(1<<62)), 2)), Policies: c.swarm.policies}
	host := c.newClientHost(operatorHost)
	for _, address := range c.addresses(grpcPort) {
		o.Nodes = append(o.Nodes, tkcoordv1.NewKeysClient(c.dial(host, address)))
	}
	for i := range c.swarm.keys {
		o.Keys = append(o.Keys, fmt.Sprintf("k%d", i))
	}
	return o, func() { c.keep(w, r) }
}

// TestKeyChangesAreExact changes keys at a healthy root while its edges, its nodes and a region hold
// leases, and counts at the clients. Each change must give exactly the units that it promises, whichever
// process is asked.
func TestKeyChangesAreExact(t *testing.T) {
	for seed := *firstSeed; seed < *firstSeed+uint64(max(*seeds, 1)); seed++ {
		for _, v := range inBubble(t, seed, (*cluster).runKeyChanges).violations {
			t.Errorf("seed %d: %s", seed, v)
		}
	}
}

// runKeyChanges runs the same changes for a key under a ledger, under a bucket and under a token budget.
func (c *cluster) runKeyChanges() {
	file, err := policy.Parse("policies", []byte(`version: 2
policies:
  leased: {strategy: fixedWindow, limit: 40, period: 365d, leasing: {batch: 8}}
  bucket: {strategy: gcra, limit: 40, period: 365d}
  tokens: {limit: 40, period: 365d, overdraft: true}`))
	if err != nil {
		panic(err) // The text is constant.
	}
	c.swarm.policies = file.Policies
	c.swarm.idleAfter = time.Minute // Only a recall brings credits back during the test.
	c.net = memnet.New(memnet.Config{Latency: c.swarm.base, Jitter: c.swarm.jitter})
	c.boot()
	region := c.startRegion("eu")
	defer func() {
		region.shutDown()
		c.violations = append(c.violations, region.violations...)
	}()
	time.Sleep(time.Second) // The region mirrors the policies.
	var checks, debits []decider
	for _, at := range []*cluster{c, region} {
		for _, conn := range at.dialMembers(grpcPort)[:2] {
			checks, debits = append(checks, nodeDecider(conn)), append(debits, nodeDebiter(conn))
		}
		e := at.openEdge(members)
		checks, debits = append(checks, edgeDecider(e)), append(debits, edgeDebiter(e))
	}
	operator, finish := c.newKeyOperator()
	defer c.shutDown()
	defer finish()

	// Each step is a change, a number of requests that must be allowed after it, and the reason with which
	// all processes must then deny. With ReasonNone, the holders keep unspent credits for the next step.
	steps := []struct {
		action  history.KeyAction
		amount  int64
		allowed int
		then    strategy.Reason
	}{
		{history.Unset, 0, 40, strategy.ReasonLimit},
		{history.SetLimit, 45, 5, strategy.ReasonLimit},
		{history.Refund, 2, 2, strategy.ReasonLimit},
		{history.Reset, 0, 12, strategy.ReasonNone},
		{history.Reset, 0, 0, strategy.ReasonNone},
		{history.Reset, 0, 12, strategy.ReasonNone},
		{history.Refund, 1000, 12, strategy.ReasonNone},
		{history.Block, 0, 0, strategy.ReasonBlocked},
		{history.Unblock, 0, 10, strategy.ReasonNone},
		{history.SetLimit, 10, 0, strategy.ReasonLimit},
		{history.Unset, 0, 40 - 22, strategy.ReasonLimit},
		{history.TopUp, 3, 3, strategy.ReasonLimit},
	}
	for _, name := range []string{"leased", "bucket", "tokens"} {
		all := checks
		if name == "tokens" {
			all = debits
		}
		for i, step := range steps {
			if step.action == history.TopUp && name == "bucket" {
				continue
			}
			change := history.KeyChange{Policy: name, Key: "ann", Action: step.action, Amount: step.amount}
			if ret := operator.Change(context.Background(), change); ret.Outcome != history.OK {
				c.violated("step %d, %+v: %s", i, change, ret.Error)
				return
			}
			time.Sleep(noticeTime)
			if !c.expect(all, &change, step.allowed, strategy.ReasonNone) ||
				step.then != strategy.ReasonNone && !c.expect(all, &change, len(all), step.then) {
				return
			}
		}
	}
}

func nodeDebiter(conn *grpc.ClientConn) decider {
	return func(ctx context.Context, policy, key string) (strategy.Reason, error) {
		res, err := throttlekitv1.NewRateLimiterClient(conn).Debit(ctx, &throttlekitv1.DebitRequest{Policy: policy, Key: key, Tokens: 1})
		return checkedReason(res.GetDecision().GetAllowed(), strategy.Reason(res.GetDecision().GetReason()), err)
	}
}

// edgeDebiter returns a decider that debits from leased blocks of the policy "tokens".
func edgeDebiter(e *edge.Edge) decider {
	m := e.Meter("tokens")
	if err := m.SetBatch(edge.Batch{Size: 8, ReturnIdle: time.Minute}); err != nil {
		panic(err) // The batch is constant.
	}
	return func(ctx context.Context, _, key string) (strategy.Reason, error) {
		d, err := m.Check(ctx, key, 1)
		return checkedReason(d.Allowed, d.Reason, err)
	}
}

// noticeTime is enough for a change to reach all processes. It is far shorter than a lease, and than the
// second for which a denial may be cached.
const noticeTime = 200 * time.Millisecond

// expect makes n requests after a change, at one decider after the other, and reports whether all of them
// have the given reason.
func (c *cluster) expect(all []decider, after *history.KeyChange, n int, want strategy.Reason) bool {
	for i := range n {
		if got, err := all[i%len(all)](context.Background(), after.Policy, after.Key); got != want || err != nil {
			c.violated("request %d after %+v has the reason %v and the error %v, want the reason %v", i+1, *after, got, err, want)
			return false
		}
	}
	return true
}
