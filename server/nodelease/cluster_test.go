package nodelease

import (
	"context"
	"errors"
	"log/slog"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/goleak"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/testing/fakecluster"
	"github.com/tkcoord/tkcoord/internal/testing/fakecluster/fakenode"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
	"github.com/tkcoord/tkcoord/server/decide"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// A cluster is a fake cluster that counts the requests that it has handled.
type cluster struct {
	*fakecluster.Cluster
	t         *testing.T
	exchanges atomic.Int64
	nodes     []*node
}

// inCluster runs f at the start of a minute.
func inCluster(t *testing.T, f func(t *testing.T, c *cluster), policies ...policy.Policy) {
	synctest.Test(t, func(t *testing.T) {
		settings := fsm.DefaultSettings()
		settings.Rates = clock.Rates{} // a bubble has one clock
		f(t, &cluster{Cluster: fakecluster.Must(t, fakecluster.Config{ID: "test", Settings: settings, Policies: policies}), t: t})
	})
}

// apply commits a command, and fails the test if the command is refused.
func (c *cluster) apply(cmd fsm.Command) {
	c.t.Helper()
	if err := c.Commit(cmd); err != nil {
		c.t.Fatalf("%T: %v", cmd, err)
	}
}

func (c *cluster) exchange(ctx context.Context, req *tkcoordv1.ExchangeRequest) (*tkcoordv1.ExchangeResponse, error) {
	res, err := c.Exchange(ctx, req)
	if !errors.Is(err, errDown) { // Otherwise the request has not reached the log.
		c.exchanges.Add(1)
	}
	return res, err
}

func (c *cluster) counts() (exchanges, strict int) {
	for _, n := range c.nodes {
		strict += n.decider.Charges()
	}
	return int(c.exchanges.Load()), strict
}

// out returns the outstanding credits of a key.
func (c *cluster) out(key string) (n escrow.Credits) {
	c.Query(func(m *fsm.Machine) {
		for b := range m.Freeze().Budgets {
			if b.Key == key {
				n = b.Outstanding
			}
		}
	})
	return n
}

// A node is a Holder together with the Decider that uses it.
type node struct {
	*Holder
	decider *fakenode.Node
}

// check decides a request, which may use the node's credits as the argument credits says.
func (n *node) check(ctx context.Context, credits decide.CreditUse, parts ...fsm.Part) (strategy.Decision, error) {
	r := &decide.Request{Charge: fsm.Charge{Parts: parts}, Credits: credits, FailMode: decide.DenyIfClosed}
	res, err := n.decider.Decide(ctx, r)
	if err != nil {
		return strategy.Decision{}, err
	}
	return r.Join(res.Decisions).Decision(), nil
}

// checkOne decides a check of throttlekit.v1 with one part.
func (n *node) checkOne(ctx context.Context, p *policy.Policy, key string, cost int64) (strategy.Decision, error) {
	return n.check(ctx, decide.ConfiguredCredits, fsm.Part{Policy: p.Name, Key: key, Cost: cost})
}

// holder returns a new node, whose Holder is closed when the test ends.
func (c *cluster) holder(name string) *node {
	c.t.Helper()
	cfg := DefaultConfig()
	cfg.WatchNotices, cfg.Exchange, cfg.Edge.EdgeID = c.WatchNotices, c.exchange, name
	cfg.Edge.Logger = slog.New(slog.DiscardHandler)
	cfg.Clock = fakecluster.WallClock
	t, err := New(cfg)
	if err != nil {
		c.t.Fatal(err)
	}
	c.t.Cleanup(func() {
		if err := t.Close(); err != nil && !errors.Is(err, context.DeadlineExceeded) {
			c.t.Error(err)
		}
	})
	n := &node{t, fakenode.New(c.Cluster)}
	n.decider.UseCredits(t)
	c.nodes = append(c.nodes, n)
	return n
}

// decide makes a check, and fails the test on an error.
func (c *cluster) decide(t *node, p policy.Policy, key string, cost int64) strategy.Decision {
	c.t.Helper()
	d, err := t.checkOne(c.t.Context(), &p, key, cost)
	if err != nil {
		c.t.Fatalf("Check(%q, %d): %v", key, cost, err)
	}
	synctest.Wait() // The check may have requested credits.
	return d
}

func windows(limit escrow.Credits, length time.Duration) policy.Policy {
	return policy.Policy{
		Name: "p", Strategy: policy.FixedWindow, Limit: limit, MaxKeys: 1000,
		Cadence: escrow.Cadence{Kind: escrow.Fixed, Period: clock.Millis(length.Milliseconds())},
	}
}

// leased returns a fixed-window policy whose credits nodes lease.
func leased(limit escrow.Credits, length time.Duration, leasing policy.Leasing) policy.Policy {
	p := windows(limit, length)
	p.Leasing = leasing
	p.Leasing.ByNodes = true
	return p
}

func federated(limit escrow.Credits, length time.Duration, batch int) policy.Policy {
	p := windows(limit, length)
	p.Leasing, p.FleetLeases, p.NeverFailsOpen = policy.Leasing{ByNodes: true, Batch: batch}, true, true
	return p
}

var errDown = errors.New("no leader")
