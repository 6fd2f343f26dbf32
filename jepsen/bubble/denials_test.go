package bubble

import (
	"context"
	"fmt"
	"strconv"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/memnet"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A decider makes one check with a cost of 1, and returns the reason of its refusal or ReasonNone.
type decider func(ctx context.Context, policy, key string) (strategy.Reason, error)

// TestNoFalseDenials checks G8 on a healthy cluster: a key whose demand is within its limit has no denial,
// and a key with more demand gets its whole limit. The seed draws the delays and the settings.
func TestNoFalseDenials(t *testing.T) {
	for seed := *firstSeed; seed < *firstSeed+uint64(max(*seeds, 1)); seed++ {
		for _, v := range inBubble(t, seed, (*cluster).runHealthy).violations {
			t.Errorf("seed %d: %s", seed, v)
		}
	}
}

// runHealthy sends a known demand through the nodes and through edges, without faults.
func (c *cluster) runHealthy() {
	file, err := policy.Parse("policies", []byte(`version: 2
policies:
  users: {strategy: fixedWindow, limit: 6, period: 365d}
  busy: {strategy: fixedWindow, limit: 600, period: 365d}
  batched: {strategy: fixedWindow, limit: 100, period: 365d, leasing: {batch: 20}}`))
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
	for i := range 3 {
		all = append(all, edgeDecider(c.openEdge(members+i)))
	}

	var keys sync.WaitGroup
	for user := range 18 { // many slow keys, whose requests go to a different process each time
		keys.Go(func() { c.sendDemand(all, "users", strconv.Itoa(user), 6, 4+user%5, 1) })
	}
	for _, over := range []int{0, 20} { // busy keys, whose demand moves from process to process
		keys.Go(func() { c.sendDemand(all[members:], "busy", strconv.Itoa(over), 600, 600+over, 110) })
		keys.Go(func() { c.sendDemand(all, "batched", strconv.Itoa(over), 100, 100+over, 7) })
	}
	keys.Wait()
	c.shutDown()
}

// sendDemand makes the requests of one key, in turns of the given length at each decider. Exactly the
// requests beyond the limit must be denied.
func (c *cluster) sendDemand(all []decider, policy, key string, limit, demand, turn int) {
	first := int(c.draw(int64(len(all))))
	for i := range demand {
		want := strategy.ReasonNone
		if i >= limit {
			want = strategy.ReasonLimit
		}
		got, err := all[(first+i/turn)%len(all)](context.Background(), policy, key)
		if got != want || err != nil {
			c.violated("request %d of %s/%s under a limit of %d has the reason %v and the error %v (G8)", i+1, policy, key, limit, got, err)
			return
		}
		time.Sleep(c.gap(2 * time.Millisecond))
	}
}

func nodeDecider(conn *grpc.ClientConn) decider {
	return func(ctx context.Context, policy, key string) (strategy.Reason, error) {
		res, err := throttlekitv1.NewRateLimiterClient(conn).Check(ctx, &throttlekitv1.CheckRequest{Policy: policy, Key: key})
		return checkedReason(res.GetDecision().GetAllowed(), strategy.Reason(res.GetDecision().GetReason()), err)
	}
}

func edgeDecider(e *edge.Edge) decider {
	return func(ctx context.Context, policy, key string) (strategy.Reason, error) {
		d, err := e.Limiter(policy).Check(ctx, key, 1)
		return checkedReason(d.Allowed, d.Reason, err)
	}
}

// checkedReason returns the reason of a decision, and an error if it contradicts the decision.
func checkedReason(allowed bool, reason strategy.Reason, err error) (strategy.Reason, error) {
	if err == nil && allowed != (reason == strategy.ReasonNone) {
		err = fmt.Errorf("allowed is %t", allowed)
	}
	return reason, err
}
