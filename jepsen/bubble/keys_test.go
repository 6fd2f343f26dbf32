package bubble

import (
	"context"
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/memnet"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/jepsen/traffic"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// operatorHost is the number of the operator's host among the clients. No other client has it.
const operatorHost = 100

// newKeyOperator returns an operator that calls all members, and a function that ends its record.
func (c *cluster) newKeyOperator() (_ *traffic.KeyOperator, finish func()) {
	r := &record{}
	w, err := history.NewWriter(r, history.Header{Client: "operator", Role: history.RoleAdmin}, c.time)
	if err != nil {
		panic(err) // The record is in memory.
	}
	o := &traffic.KeyOperator{Record: w, Random: rand.New(rand.NewPCG(uint64(c.draw(1<<62)), 2)), Policies: c.swarm.policies}
	host := c.newClientHost(operatorHost)
	for _, address := range c.addresses(grpcPort) {
		o.Nodes = append(o.Nodes, tkcoordv1.NewKeysClient(c.dial(host, address)))
	}
	for i := range c.swarm.keys {
		o.Keys = append(o.Keys, fmt.Sprintf("k%d", i))
	}
	return o, func() { c.keep(w, r) }
}

// TestKeyChangesAreExact changes keys on a healthy cluster while edges and nodes hold leases, and counts at
// the clients. Each change must give exactly the units that it promises, whichever process is asked.
func TestKeyChangesAreExact(t *testing.T) {
	for seed := *firstSeed; seed < *firstSeed+uint64(max(*seeds, 1)); seed++ {
		for _, v := range inBubble(t, seed, (*cluster).runKeyChanges).violations {
			t.Errorf("seed %d: %s", seed, v)
		}
	}
}

// runKeyChanges runs the same changes for a key under a ledger and for a key under a bucket.
func (c *cluster) runKeyChanges() {
	file, err := policy.Parse("policies", []byte(`version: 2
limiters:
  leased: {strategy: fixedWindow, limit: 40, period: 365d, twoTier: {batch: 8}}
  bucket: {strategy: gcra, limit: 40, period: 365d}`))
	if err != nil {
		panic(err) // The text is constant.
	}
	c.swarm.policies = file.Policies
	c.swarm.idleAfter = time.Minute // Only a recall brings credits back during the test.
	c.net = memnet.New(memnet.Config{Latency: c.swarm.base, Jitter: c.swarm.jitter})
	c.boot()
	var all []decider
	for _, conn := range c.dialMembers(grpcPort) {
		all = append(all, nodeDecider(conn))
	}
	for i := range 2 {
		all = append(all, edgeDecider(c.openEdge(members+i)))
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
	for _, name := range []string{"leased", "bucket"} {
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
