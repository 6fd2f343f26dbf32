package edge

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/api/wire"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// A cluster is the real state machine behind a door: what a cluster does, with
// the log replaced by a lock.
type cluster struct {
	stamp func() clock.Millis // read by the leader for each entry

	mu        sync.Mutex // guards the rest
	m         *fsm.Machine
	index     uint64
	exchanges int
	asked     map[string]int // exchanges that asked about a key
	down      error          // what exchanges fail with
	push      func(fsm.Push) // takes shares that changed, with mu held; may be nil
}

func newCluster(tb testing.TB, stamp func() clock.Millis, settings fsm.Settings, policies ...policy.Policy) *cluster {
	tb.Helper()
	return foundCluster(tb, "test", stamp, settings, policies...)
}

func foundCluster(tb testing.TB, id string, stamp func() clock.Millis, settings fsm.Settings, policies ...policy.Policy) *cluster {
	tb.Helper()
	c := &cluster{stamp: stamp, m: fsm.New(), asked: make(map[string]int)}
	c.apply(tb, fsm.Genesis{ClusterID: id, Settings: settings})
	c.apply(tb, fsm.Policies{Put: policies})
	return c
}

// perWindow is a policy of limit per window of a fixed length.
func perWindow(name string, limit escrow.Credits, length time.Duration) policy.Policy {
	return policy.Policy{
		Name: name, Strategy: policy.FixedWindow, Limit: limit, MaxKeys: policy.DefaultMaxKeys,
		Cadence: escrow.Cadence{Kind: escrow.Fixed, Period: clock.Millis(length.Milliseconds())},
	}
}

// apply commits one command and fails the test if it is refused.
func (c *cluster) apply(tb testing.TB, cmd fsm.Command) {
	tb.Helper()
	c.mu.Lock()
	defer c.mu.Unlock()
	if res, _ := c.commit(cmd); res.Err != nil {
		tb.Fatalf("%T: %v", cmd, res.Err)
	}
}

// commit appends an entry with one command. mu is held.
func (c *cluster) commit(cmd fsm.Command) (fsm.Result, clock.Millis) {
	var b fsm.Batch
	b.Add(cmd)
	c.index++
	out, err := c.m.Apply(c.index, b.Seal(c.stamp(), 1), true)
	if err != nil {
		panic(err)
	}
	for _, p := range out.Pushes {
		if c.push != nil {
			c.push(p)
		}
	}
	return out.Results[0], out.Now
}

// exchange is what the Edge door does.
func (c *cluster) exchange(ctx context.Context, req *tkcoordv1.ExchangeRequest) (*tkcoordv1.ExchangeResponse, error) {
	if err := ctx.Err(); err != nil {
		return nil, status.FromContextError(err).Err()
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.down != nil {
		return nil, c.down
	}
	if own := c.m.ClusterID(); req.ClusterId != "" && req.ClusterId != own {
		return nil, refusal(codes.FailedPrecondition, "another cluster", &errdetails.ErrorInfo{Reason: reason.OtherCluster, Domain: reason.Domain, Metadata: map[string]string{"cluster_id": own}})
	}
	state := wire.Cluster{ID: c.m.ClusterID(), Recovery: c.m.Recovery(), PolicyVersion: c.m.PolicyVersion(), Rates: c.m.Settings().Rates}
	cmd, err := wire.ExchangeCommand(req, state)
	if err != nil {
		return nil, c.status(err)
	}
	if len(cmd.Asks) != len(req.Asks) || len(cmd.Uses) != len(req.Uses) {
		panic(fmt.Sprint("the edge sent what is out of range: ", req))
	}
	for _, a := range req.Asks {
		c.asked[a.Key]++
	}
	if err := cmd.Validate(); err != nil {
		panic(err)
	}
	c.exchanges++
	res, now := c.commit(cmd)
	if res.Err != nil {
		return nil, c.status(res.Err)
	}
	return wire.ExchangeResponse(req, wire.Applied{Result: &res, Index: c.index, Now: now}, state), nil
}

func (c *cluster) status(err error) error {
	if g, ok := errors.AsType[*fsm.GenerationError](err); ok {
		return refusal(codes.Aborted, err.Error(), &errdetails.ErrorInfo{Reason: reason.ClusterRecovered, Domain: reason.Domain, Metadata: map[string]string{
			"generation": fmt.Sprint(g.Current), "learns": fmt.Sprint(g.Learns),
		}})
	}
	code, why := codes.ResourceExhausted, reason.Exhausted
	switch {
	case errors.Is(err, fsm.ErrReplaced):
		code, why = codes.Aborted, reason.EdgeReplaced
	case errors.Is(err, fsm.ErrSession):
		code, why = codes.Aborted, reason.SessionEnded
	}
	return refusal(code, err.Error(), &errdetails.ErrorInfo{Reason: why, Domain: reason.Domain})
}

func refusal(code codes.Code, text string, info *errdetails.ErrorInfo) error {
	s, err := status.New(code, text).WithDetails(info)
	if err != nil {
		panic(err)
	}
	return s.Err()
}

// budget returns the state of one budget, zero if it has none.
func (c *cluster) budget(pol, key string) (found fsm.BudgetState) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.m.Freeze().Budgets(func(b fsm.BudgetState) bool {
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

// fail makes exchanges fail with err, nil for not at all.
func (c *cluster) fail(err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.down = err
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
func connect(tb testing.TB, cfg Config, exchange func(context.Context, *tkcoordv1.ExchangeRequest) (*tkcoordv1.ExchangeResponse, error)) *Edge {
	tb.Helper()
	cfg.Addresses, cfg.exchange = nil, exchange
	e, err := Open(tb.Context(), cfg)
	if err != nil {
		tb.Fatal(err)
	}
	tb.Cleanup(func() { _ = e.Close() })
	return e
}
