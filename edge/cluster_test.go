package edge

import (
	"context"
	"fmt"
	"log/slog"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/testing/fakecluster"
	"github.com/tkcoord/tkcoord/policy"
)

// A cluster is a fake cluster that also validates and counts the lease requests of edges.
type cluster struct {
	*fakecluster.Cluster

	mu    sync.Mutex     // guards asked
	asked map[string]int // number of requests about each key
}

func newCluster(tb testing.TB, stamp func() clock.Millis, settings fsm.Settings, policies ...policy.Policy) *cluster {
	tb.Helper()
	return bootstrapCluster(tb, "test", stamp, settings, policies...)
}

func bootstrapCluster(tb testing.TB, id string, stamp func() clock.Millis, settings fsm.Settings, policies ...policy.Policy) *cluster {
	tb.Helper()
	c, err := fakecluster.New(fakecluster.Config{ID: id, Settings: settings, Policies: policies, Clock: stamp})
	if err != nil {
		tb.Fatalf("new cluster: %v", err)
	}
	return &cluster{Cluster: c, asked: make(map[string]int)}
}

// perWindow returns a fixed-window policy with the given limit and window length.
func perWindow(name string, limit escrow.Credits, length time.Duration) policy.Policy {
	return policy.Policy{
		Name: name, Strategy: policy.FixedWindow, Limit: limit,
		Cadence: escrow.Cadence{Kind: escrow.Fixed, Period: clock.Millis(length.Milliseconds())},
	}
}

// apply commits one command and fails the test if it is refused.
func (c *cluster) apply(tb testing.TB, cmd fsm.Command) {
	tb.Helper()
	if err := c.Commit(cmd); err != nil {
		tb.Fatalf("%T: %v", cmd, err)
	}
}

// exchange serves Edge.Exchange and counts the keys of a successful exchange. It panics if the edge
// has sent a value that is out of range.
func (c *cluster) exchange(ctx context.Context, req *tkcoordv1.ExchangeRequest) (*tkcoordv1.ExchangeResponse, error) {
	cmd, err := wire.ExchangeCommand(req, wire.Cluster{})
	if err != nil || cmd.Validate() != nil || len(cmd.Leases) != len(req.LeaseRequests) ||
		len(cmd.ConcurrencyReports) != len(req.ConcurrencyReports) {
		panic(fmt.Sprint("the edge sent what is out of range: ", req))
	}
	res, err := c.Exchange(ctx, req)
	if err == nil {
		for _, a := range req.LeaseRequests {
			c.countRequest(a.Key)
		}
	}
	return res, err
}

func (c *cluster) countRequest(key string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.asked[key]++
}

// freeze returns a view of the current state.
func (c *cluster) freeze() (v *fsm.View) {
	c.Query(func(m *fsm.Machine) { v = m.Freeze() })
	return v
}

// budget returns the state of one budget, zero if it has none.
func (c *cluster) budget(pol, key string) (found fsm.BudgetState) {
	c.freeze().Budgets(func(b fsm.BudgetState) bool {
		if b.Policy == pol && b.Key == key {
			found = b
		}
		return found.Policy == ""
	})
	return found
}

func (c *cluster) count(key string) int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.asked[key]
}

var errDown = status.Error(codes.Unavailable, "no leader")

// quietConfig is the default configuration for tests.
func quietConfig() Config {
	cfg := DefaultConfig()
	cfg.Addresses = []string{"unused"}
	cfg.EdgeID = "edge-1"
	cfg.Logger = slog.New(slog.DiscardHandler)
	return cfg
}

// connect opens an edge on an exchange function and closes it with the test.
func connect(
	tb testing.TB, cfg Config, exchange func(context.Context, *tkcoordv1.ExchangeRequest) (*tkcoordv1.ExchangeResponse, error),
) *Edge {
	tb.Helper()
	cfg.Addresses, cfg.exchange = nil, exchange
	e, err := Open(tb.Context(), cfg)
	if err != nil {
		tb.Fatal(err)
	}
	tb.Cleanup(func() { _ = e.Close() })
	return e
}
