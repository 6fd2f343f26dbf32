package tier

import (
	"context"
	"errors"
	"log/slog"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/fakecluster"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// A cluster is a fake cluster that counts the requests that it has handled.
type cluster struct {
	*fakecluster.Cluster
	t                 *testing.T
	exchanges, strict atomic.Int64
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

// count adds a request to n, unless the request failed with errDown before it reached the log.
func count(n *atomic.Int64, err error) {
	if !errors.Is(err, errDown) {
		n.Add(1)
	}
}

func (c *cluster) stack(ctx context.Context, parts []Part) (strategy.StackDecision, error) {
	v, err := c.CheckStack(ctx, parts)
	count(&c.strict, err)
	return v, err
}

func (c *cluster) exchange(ctx context.Context, req *tkcoordv1.ExchangeRequest) (*tkcoordv1.ExchangeResponse, error) {
	res, err := c.Exchange(ctx, req)
	count(&c.exchanges, err)
	return res, err
}

func (c *cluster) counts() (exchanges, strict int) {
	return int(c.exchanges.Load()), int(c.strict.Load())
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

// tier returns the Tier of a node, which is closed when the test ends.
func (c *cluster) tier(node string, change ...func(*Config)) *Tier {
	c.t.Helper()
	cfg := DefaultConfig()
	cfg.WatchRecalls, cfg.Exchange, cfg.Edge.EdgeID = c.WatchRecalls, c.exchange, node
	cfg.Stack = c.stack
	cfg.Edge.Logger = slog.New(slog.DiscardHandler)
	cfg.Clock = fakecluster.WallClock
	for _, f := range change {
		f(&cfg)
	}
	t, err := New(cfg)
	if err != nil {
		c.t.Fatal(err)
	}
	c.t.Cleanup(func() {
		if err := t.Close(); err != nil && !errors.Is(err, context.DeadlineExceeded) {
			c.t.Error(err)
		}
	})
	return t
}

// decide makes a check, and fails the test on an error.
func (c *cluster) decide(t *Tier, p policy.Policy, key string, cost int64) strategy.Decision {
	c.t.Helper()
	d, err := t.Check(c.t.Context(), &p, key, cost)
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
func leased(limit escrow.Credits, length time.Duration, tier policy.Tier) policy.Policy {
	p := windows(limit, length)
	p.Kind, p.Tier = policy.TwoTier, tier
	p.Tier.Mode = policy.Leased
	return p
}

func federated(limit escrow.Credits, length time.Duration, batch int) policy.Policy {
	p := windows(limit, length)
	p.Kind, p.Batch = policy.Federated, batch
	return p
}

var errDown = errors.New("no leader")
