package federation

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/transport"
)

// Config says how a region connects to its parent.
type Config struct {
	// Addresses are the gRPC addresses of nodes of the parent. There must be at least one.
	Addresses []string
	// Options are used to dial each node of the parent. They must include transport credentials.
	Options []grpc.DialOption
	Log     *slog.Logger
}

// An Agent connects one node of a region to the parent. It forwards the calls that only the root
// can decide, and it runs a Leader while the node is the region's Raft leader. It is safe for
// concurrent use.
type Agent struct {
	cfg   Config
	node  *transport.Node
	peers *peers
	loop  atomic.Pointer[leaderLoop] // nil while the node is not the leader
	// lastError describes the most recent problem of this node as the region's leader: a request to
	// the parent failed, a command could not be committed, or the root's policies could not be
	// copied. A successful request resets it to nil, unless the policies still cannot be copied.
	lastError atomic.Pointer[string]
	closeOnce sync.Once
	backlog   callBacklog
	// reach is the result of the latest round of pings, or nil before the first.
	reach atomic.Pointer[transport.ParentReach]
	// pingTime is the time.Duration of the fastest ping in the latest round that has reached the parent.
	pingTime atomic.Int64
	// recentRequests is the argument of the latest SetRecentRequests.
	recentRequests atomic.Pointer[tkcoordv1.RecentRequests]
	// stopFollowing ends followKeyChanges and keepPinging, and following tracks their goroutines.
	stopFollowing context.CancelFunc
	following     sync.WaitGroup

	// These counters count events on this node since it started. The fields of Stats with the same
	// names say which events.
	succeeded, failed, recalled, forwarded atomic.Uint64
}

// Open starts connecting to the parent and registers the Agent with the node. Call it before the
// node runs, pass the Agent to the node's gRPC server, and call Close when the node has stopped.
func Open(node *transport.Node, cfg Config) (*Agent, error) {
	if len(cfg.Addresses) == 0 {
		return nil, errors.New("parent: want at least one address")
	}
	a := &Agent{cfg: cfg, node: node}
	peers, err := newPeers(cfg.Addresses, cfg.Options, a.identity)
	if err != nil {
		return nil, fmt.Errorf("parent: %w", err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	a.peers, a.stopFollowing = peers, cancel
	a.following.Go(func() { a.followKeyChanges(ctx) })
	a.following.Go(func() { a.keepPinging(ctx) })
	node.UseAgent(a)
	return a, nil
}

// Close closes the connections to the parent. A second call does nothing.
func (a *Agent) Close() (err error) {
	a.closeOnce.Do(func() {
		a.stopFollowing()
		a.following.Wait()
		err = a.peers.close()
	})
	return err
}

// RecordDemand implements transport.Agent. It passes the demand that one log entry has reported to
// the Leader. The demand is dropped if this node is not the leader, or the loop's inbox is full.
func (a *Agent) RecordDemand(now clock.Millis, demands []fsm.Demand) {
	if l := a.loop.Load(); l != nil {
		l.post(func() { l.leader.RecordDemand(now, demands) })
	}
}

// retryPause is the first pause between two attempts of a forwarded call. Other pauses of the Agent are
// this time or a multiple of it.
const retryPause = 20 * time.Millisecond

// identity returns the identity that the region sends to its parent.
func (a *Agent) identity() (identity *tkcoordv1.RegionIdentity) {
	a.node.Replica().Query(func(m *fsm.Machine) { identity = wire.RegionIdentity(a.node.Cluster(), m) })
	return identity
}

// sleep waits for d, and returns false if ctx ends first.
func sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-ctx.Done():
		return false
	case <-time.After(d):
		return true
	}
}

// Describe implements route.Parent. It adds this node's view of the connection to s.
func (a *Agent) Describe(s *tkcoordv1.ParentStatus) {
	s.Addresses, s.RoundTripMs = a.cfg.Addresses, a.Stats().RoundTrip.Milliseconds()
	s.RecentRequests = a.recentRequests.Load()
	if p := a.lastError.Load(); p != nil {
		s.Problem = *p
	}
}

// SetRecentRequests implements route.Parent.
func (a *Agent) SetRecentRequests(r *tkcoordv1.RecentRequests) { a.recentRequests.Store(r) }

// Stats are counters of this node since it started, and the current round-trip time.
type Stats struct {
	// Succeeded and Failed count the requests to the parent that succeeded and failed.
	Succeeded, Failed uint64
	// Recalled counts the parent's notices that have recalled the reports or the credits of a key.
	Recalled uint64
	// Forwarded counts the calls that this node tried to forward to the parent.
	Forwarded uint64
	// RoundTrip is the average time from sending a request to the parent until its reply is
	// committed. It is 0 while the node is not the leader, and before the first reply of its term.
	RoundTrip time.Duration
	// Calls describes the checks and other calls of normal priority that wait for the parent's reply,
	// whether they are queued or in flight.
	Calls Backlog
	// Keys describes the keys that wait for their turn in an exchange. Only the leader has any.
	Keys Backlog
}

// A Backlog describes the requests of one kind that wait for the parent.
type Backlog struct {
	Len int
	// Age is how long the oldest request has waited.
	Age time.Duration
}

// Stats returns the current values of the counters.
func (a *Agent) Stats() Stats {
	s := Stats{
		Succeeded: a.succeeded.Load(), Failed: a.failed.Load(), Recalled: a.recalled.Load(),
		Forwarded: a.forwarded.Load(), Calls: a.backlog.describe(),
	}
	if l := a.loop.Load(); l != nil {
		s.RoundTrip, s.Keys = l.leader.RoundTrip(), l.leader.Backlog()
	}
	return s
}
