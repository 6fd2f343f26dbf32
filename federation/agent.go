package federation

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport"
)

// Config says where the parent of a region is.
type Config struct {
	// Addresses are gRPC addresses of nodes of the parent, at least one.
	Addresses []string
	// Options must have the credentials.
	Options []grpc.DialOption
	Log     *slog.Logger
}

// An Agent is the link of one node to the parent. It forwards calls, and while the node leads it
// runs a Leader. Safe for concurrent use.
type Agent struct {
	cfg     Config
	node    *transport.Node
	peers   *peers
	tenure  atomic.Pointer[tenure] // nil while the node does not lead
	problem atomic.Pointer[string] // why the last exchange failed; nil if it did not
	closing sync.Once

	answered, failed, waits, returned, unanchored, forwarded atomic.Uint64 // see Stats
}

// Open starts to connect to the parent, and makes the node use the agent. Call it before the node
// runs, give the agent to the node's gRPC server, and call Close at the end.
func Open(node *transport.Node, cfg Config) (*Agent, error) {
	if len(cfg.Addresses) == 0 {
		return nil, errors.New("parent: want at least one address")
	}
	peers, err := newPeers(cfg.Addresses, cfg.Options)
	if err != nil {
		return nil, fmt.Errorf("parent: %w", err)
	}
	a := &Agent{cfg: cfg, node: node, peers: peers}
	node.UseAgent(a)
	return a, nil
}

// Close closes the connections. A second call does nothing.
func (a *Agent) Close() (err error) {
	a.closing.Do(func() { err = a.peers.close() })
	return err
}

// Drawn implements transport.Agent.
func (a *Agent) Drawn(now clock.Millis, draws []fsm.Draw) {
	for i := range draws {
		if draws[i].Waits {
			a.waits.Add(1)
		}
	}
	if t := a.tenure.Load(); t != nil {
		t.post(func() { t.leader.Drawn(now, draws) })
	}
}

// Await implements wire.Asker.
func (a *Agent) Await(policy, key string) (time.Duration, error) {
	if t := a.tenure.Load(); t != nil {
		return t.leader.Await(policy, key)
	}
	return retryPause, nil
}

// retryPause is the time before a call is tried again.
const retryPause = 20 * time.Millisecond

// who names the region and its parent.
func (a *Agent) who() (w *tkcoordv1.Who, away bool) {
	a.node.Replica().Query(func(m *fsm.Machine) {
		p := m.Parent()
		w, away = &tkcoordv1.Who{Region: a.node.Cluster(), ClusterId: m.ClusterID(), Generation: m.Generation(), ParentId: p.Owner}, p.Unreachable
	})
	return w, away
}

// Forward implements rpc.Parent.
func (a *Agent) Forward(ctx context.Context, c *tkcoordv1.Call, repeatable bool) (*tkcoordv1.Reply, error) {
	a.forwarded.Add(1)
	for last := region.ErrParentUnreachable; ; {
		who, away := a.who()
		if away {
			return nil, last
		}
		if to, ready := a.peers.pick(); ready {
			req := &tkcoordv1.RegionForwardRequest{Who: who, Call: c, Nonce: rand.Uint64()}
			res, err := to.Forward(ctx, req)
			if err == nil && res.Nonce == req.Nonce && res.Reply != nil {
				if len(res.Reply.Status) > 0 {
					a.peers.failed(to) // it may be cut off from its leader
				}
				return res.Reply, nil
			}
			a.peers.failed(to)
			if reason.Of(err) == "" { // else the door has refused it, and nothing was done
				last = fmt.Errorf("%w: at the parent %s: %s", transport.ErrOutcomeUnknown, to.address, status.Convert(err).Message())
				if !repeatable && ctx.Err() == nil {
					return nil, last
				}
			}
		}
		if ctx.Err() != nil || !pause(ctx, retryPause) {
			return nil, fmt.Errorf("%w: %w", last, ctx.Err())
		}
	}
}

// pause waits, and reports false if ctx ends first.
func pause(ctx context.Context, d time.Duration) bool {
	select {
	case <-ctx.Done():
		return false
	case <-time.After(d):
		return true
	}
}

// Describe implements rpc.Parent.
func (a *Agent) Describe(s *tkcoordv1.ParentStatus) {
	s.Addresses, s.RoundTripMs = a.cfg.Addresses, a.Stats().RoundTrip.Milliseconds()
	if p := a.problem.Load(); p != nil {
		s.Problem = *p
	}
}

// Stats are totals of this node since it started.
type Stats struct {
	Answered, Failed uint64        // exchanges with the parent
	Waits            uint64        // how often somebody was told to wait for the parent
	Returned         uint64        // how often credits of a key were given back
	Unanchored       uint64        // terms in which this node led and the parent never answered
	Forwarded        uint64        // calls
	RoundTrip        time.Duration // see Leader.RoundTrip; 0 while the node does not lead
}

// Stats returns the totals.
func (a *Agent) Stats() Stats {
	s := Stats{a.answered.Load(), a.failed.Load(), a.waits.Load(), a.returned.Load(), a.unanchored.Load(), a.forwarded.Load(), 0}
	if t := a.tenure.Load(); t != nil {
		s.RoundTrip = t.leader.RoundTrip()
	}
	return s
}
