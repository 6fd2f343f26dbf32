// Package clustertest is a cluster for tests on virtual time: the real state machine, with a lock in the place of the log.
package clustertest

import (
	"context"
	"crypto/rand"
	"errors"
	"sync"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// A Cluster is safe for concurrent use.
type Cluster struct {
	// Way is how long a question or an answer takes. Set it before the first one.
	Way time.Duration
	t   testing.TB

	mu       sync.Mutex // guards the rest
	m        *fsm.Machine
	index    uint64
	election time.Time // until then nothing is answered
	changed  chan struct{}
	nodes    []func(policy, key string) // receive recalls
}

// Now reads the cluster clock.
func Now() clock.Millis { return clock.Millis(time.Now().UnixMilli()) }

// New returns a cluster with the policies of a file.
func New(t testing.TB, file string) *Cluster {
	c := &Cluster{Way: time.Millisecond, t: t, m: fsm.New(), changed: make(chan struct{})}
	c.commit(fsm.Genesis{ClusterID: "test", Settings: fsm.DefaultSettings()})
	c.Apply(file)
	return c
}

// Apply puts the policies of a file into force, and deletes some.
func (c *Cluster) Apply(file string, deleted ...string) {
	c.t.Helper()
	f, err := policy.Parse("test", []byte(file))
	if err != nil {
		c.t.Fatal(err)
	}
	if res, _ := c.commit(fsm.Policies{Put: f.Policies, Delete: deleted}); res.Err != nil {
		c.t.Fatal(res.Err)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	close(c.changed)
	c.changed = make(chan struct{})
}

// Policies is rpc.Server.Policies.
func (c *Cluster) Policies() (all []*policy.Policy, changed <-chan struct{}) {
	c.mu.Lock()
	defer c.mu.Unlock()
	_, list := c.m.Policies()
	for i := range list {
		all = append(all, &list[i].Policy)
	}
	return all, c.changed
}

// Entries returns the length of the log.
func (c *Cluster) Entries() uint64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.index
}

// Elect leaves the cluster without a leader for a while. Answers that are under way are lost.
func (c *Cluster) Elect(d time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.election = time.Now().Add(d)
}

func (c *Cluster) commit(cmd fsm.Command) (fsm.Result, clock.Millis) {
	c.mu.Lock()
	defer c.mu.Unlock()
	var b fsm.Batch
	b.Add(cmd)
	c.index++
	out, err := c.m.Apply(c.index, b.Seal(Now(), 1), true)
	if err != nil {
		panic(err)
	}
	for _, r := range out.Recalls {
		for _, recall := range c.nodes {
			time.AfterFunc(followerLag, func() { recall(r.Policy, r.Key) })
		}
	}
	return out.Results[0], out.Now
}

// followerLag is how long after the leader a node applies an entry.
const followerLag = 25 * time.Millisecond

// OnRecall adds the function by which a node returns the credits that the log recalls.
func (c *Cluster) OnRecall(recall func(policy, key string)) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.nodes = append(c.nodes, recall)
}

var errNoLeader = errors.New("no leader")

func (c *Cluster) travel() error {
	time.Sleep(c.Way)
	c.mu.Lock()
	defer c.mu.Unlock()
	if time.Now().Before(c.election) {
		return errNoLeader
	}
	return nil
}

func (c *Cluster) ask(cmd fsm.Command) (fsm.Result, clock.Millis, error) {
	if err := errors.Join(cmd.Validate(), c.travel()); err != nil {
		return fsm.Result{}, 0, err
	}
	res, now := c.commit(cmd)
	return res, now, errors.Join(res.Err, c.travel())
}

// Exchange is rpc.Server.Exchange. Totals that the state machine refuses fail the test.
func (c *Cluster) Exchange(_ context.Context, req *tkcoordv1.ExchangeRequest) (*tkcoordv1.ExchangeResponse, error) {
	cmd := &fsm.Exchange{EdgeID: req.EdgeId, Incarnation: req.Incarnation, Session: escrow.HolderID(req.Session), Seq: req.Seq}
	for _, a := range req.Asks {
		cmd.Asks = append(cmd.Asks, fsm.Ask{
			Policy: a.Policy, Key: a.Key, Window: clock.Millis(a.WindowStartMs), Used: escrow.Credits(a.Used),
			Returned: escrow.Credits(a.Returned), Need: escrow.Credits(a.Need), Want: escrow.Credits(a.Want), Expect: escrow.Credits(a.Expect),
		})
	}
	res, now, err := c.ask(cmd)
	if err != nil {
		return nil, err
	}
	out := &tkcoordv1.ExchangeResponse{Session: uint64(res.Session), ClockMs: int64(now), ClusterId: "test", Incarnation: req.Incarnation, Seq: req.Seq}
	for _, a := range res.Answers {
		w := &tkcoordv1.Answer{
			WindowStartMs: int64(a.Window.Start), WindowEndMs: int64(a.Window.End), Granted: int64(a.Granted), TtlMs: int64(a.TTL),
			Limit: int64(a.Limit), Left: int64(a.Left), RetryAfterMs: int64(a.Retry), WindowMs: int64(a.Length),
			Demand: int64(a.Outlook.Demand), Holders: a.Outlook.Holders, Refusals: a.Outlook.Refusals,
		}
		if errors.Is(a.Err, fsm.ErrUnknownPolicy) {
			w.Problem = &tkcoordv1.Problem{Reason: tkcoordv1.Reason_REASON_UNKNOWN_POLICY}
		} else if a.Err != nil {
			c.t.Error(a.Err)
		}
		out.Answers = append(out.Answers, w)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	out.PolicyVersion = c.m.PolicyVersion()
	return out, nil
}

// CheckStack is rpc.Server.CheckStack.
func (c *Cluster) CheckStack(_ context.Context, parts []policy.Part) (strategy.StackDecision, error) {
	cmd := new(fsm.Stack)
	for _, p := range parts {
		cmd.Parts = append(cmd.Parts, fsm.Part{Policy: p.Policy.Name, Key: p.Key, Cost: p.Cost, Limit: p.Limit})
	}
	res, _, err := c.ask(cmd)
	if err != nil {
		return strategy.StackDecision{}, err
	}
	return strategy.Judge(strategy.All, res.Decisions), nil
}

// Consume is rpc.Server.Consume.
func (c *Cluster) Consume(ctx context.Context, parts []policy.Part) []strategy.Consumption {
	cmd := new(fsm.Consume)
	for _, p := range parts {
		cmd.Parts = append(cmd.Parts, fsm.Part{Policy: p.Policy.Name, Key: p.Key, Cost: p.Cost, Limit: p.Limit})
	}
	once := &fsm.Once{ID: fsm.OnceID([]byte(rand.Text())), Do: cmd}
	res, _, err := c.ask(once)
	for errors.Is(err, errNoLeader) && ctx.Err() == nil {
		res, _, err = c.ask(once)
	}
	if err == nil {
		return res.Consumptions()
	}
	failed := make([]strategy.Consumption, len(parts))
	for i := range failed {
		failed[i].Err = err
	}
	return failed
}

// Peek is rpc.Server.Peek.
func (c *Cluster) Peek(_ context.Context, policy, key string) (strategy.Decision, error) {
	if err := c.travel(); err != nil {
		return strategy.Decision{}, err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.m.Peek(policy, key, Now())
}
