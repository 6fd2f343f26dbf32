// Package fakenode connects a real decide.Decider to a fakecluster.Cluster, in the place of package
// rpc.
package fakenode

import (
	"context"
	"crypto/sha256"
	"errors"
	"slices"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/testing/fakecluster"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/transport"
)

// A Node is a node of a root cluster. Its replica is never behind, it records nothing, and it
// repeats no denial once the cluster has a newer log entry.
type Node struct {
	*decide.Decider
	route *route
}

// New returns a node of c that fails closed.
func New(c *fakecluster.Cluster) *Node {
	r := &route{cluster: c}
	return &Node{decide.New(decide.Config{Catalog: r, View: r, Cluster: r, Node: r, Recorder: r}), r}
}

// Charges returns how many of the node's charges the cluster has decided.
func (n *Node) Charges() int { return int(n.route.charges.Load()) }

// A route implements the interfaces of decide.Config.
type route struct {
	// The embedded interface is nil. It stands for the methods that only regions and waits need.
	decide.Node
	cluster  *fakecluster.Cluster
	policies atomic.Pointer[policyList]
	charges  atomic.Int64
}

// A policyList has the cluster's policies until changed is closed.
type policyList struct {
	all     []*policy.Policy
	changed <-chan struct{}
}

func (r *route) Find(name string) decide.Policy {
	list := r.policies.Load()
	if list == nil || isClosed(list.changed) {
		list = new(policyList)
		list.all, list.changed = r.cluster.Policies()
		r.policies.Store(list)
	}
	i := slices.IndexFunc(list.all, func(p *policy.Policy) bool { return p.Name == name })
	if i < 0 {
		return decide.Policy{}
	}
	return decide.Policy{Policy: list.all[i], ReportedLimit: int64(list.all[i].Limit)}
}

func isClosed(c <-chan struct{}) bool {
	select {
	case <-c:
		return true
	default:
		return false
	}
}

func (r *route) Version() uint64                  { return 0 }
func (r *route) Refresh()                         {}
func (r *route) Query(read func(*fsm.Machine))    { r.cluster.Query(read) }
func (r *route) Now() clock.Millis                { return fakecluster.WallClock() }
func (r *route) KeyVersion(string, string) uint64 { return r.cluster.Index() }
func (r *route) IsServing() bool                  { return true }
func (r *route) InRegion() bool                   { return false }

func (r *route) MatchPattern(p *fsm.Part) (err error) {
	r.Query(func(m *fsm.Machine) { err = m.MatchPattern(p.Policy, p.Key, p.WholeKey, &p.Requested) })
	return err
}

func (r *route) FindBlock(p *fsm.Part, reservation *fsm.ReservationTerms) (block *strategy.Decision, err error) {
	r.Query(func(m *fsm.Machine) { block, err = m.FindBlock(p, reservation, r.Now()) })
	return block, err
}

func (r *route) Decision(context.Context, string, strategy.Name, string, int64, strategy.Decision, time.Duration) {
}
func (r *route) Outcome(context.Context, *policy.Policy, string, strategy.Decision) {}

// leaderErrors converts the statuses of a cluster without a leader.
var leaderErrors = wire.ErrorTable{
	{Err: transport.ErrNotLeader, Reason: reason.NotLeader},
	{Err: transport.ErrOutcomeUnknown, Reason: reason.OutcomeUnknown},
}

// ExecuteOnce panics, because no test sends batches through a Node.
func (r *route) ExecuteOnce(context.Context, []*decide.Item) {
	panic("fakenode: batches are not supported")
}

// retryPause is how long Execute waits before it looks for a leader again.
const retryPause = time.Millisecond

// Execute waits for recalls itself. Unlike a real node, it waits for a leader only if req has an
// idempotency key.
func (r *route) Execute(ctx context.Context, req *decide.Request) (decide.Result, error) {
	if req.Mode == fsm.ModeTest {
		decisions, err := r.cluster.Test(ctx, &req.Charge)
		return decide.Result{Decisions: decisions}, leaderErrors.FromStatus(err)
	}
	var cmd fsm.Command = &req.Charge
	if req.Once.Key != "" {
		sum := sha256.Sum256([]byte(req.Once.Key))
		cmd = &fsm.Idempotent{Key: fsm.IdempotencyKey(sum[:len(fsm.IdempotencyKey{})]), Command: cmd}
	}
	for {
		a, err := r.cluster.Execute(ctx, cmd, req.MaxWait)
		if err == nil {
			r.charges.Add(1)
			return decide.ResultOf(a.Result, a.Index, a.Now), nil
		}
		err = leaderErrors.FromStatus(err)
		if req.Once.Key == "" || !errors.Is(err, transport.ErrNotLeader) && !errors.Is(err, transport.ErrOutcomeUnknown) {
			return decide.Result{}, err
		}
		select {
		case <-time.After(retryPause):
		case <-ctx.Done():
			return decide.Result{}, err
		}
	}
}

func (r *route) AwaitRecall(_ context.Context, _ *decide.Request, waiting decide.Result) (decide.Result, error) {
	return waiting, nil
}

func (r *route) Diagnose(_ context.Context, _ time.Time, _ int, err error) decide.Cause {
	if code := status.Code(err); code == codes.NotFound || code == codes.InvalidArgument || code == codes.Unimplemented {
		return decide.Refusal
	}
	return decide.Outage
}
