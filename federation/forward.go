package federation

import (
	"container/list"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	spb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport"
)

// Forward implements rpc.Parent. It sends a call to the parent, and retries at other nodes of the
// parent until ctx ends or the parent is declared unreachable. A call whose outcome is unknown is
// retried only if it is repeatable.
func (a *Agent) Forward(ctx context.Context, policy string, c *tkcoordv1.Call, repeatable, highPriority bool) (*tkcoordv1.Reply, error) {
	a.forwarded.Add(1)
	if !highPriority { // A request for a lock may wait at the root by design.
		defer a.backlog.remove(a.backlog.add())
	}
	batch, maySkipLog := c.Batch, c.MaySkipLog
	for last, pause := region.ErrParentUnreachable, retryPause; ; pause = min(2*pause, 8*retryPause) {
		var parent region.ParentState
		var mayDecide bool
		a.node.Replica().Query(func(m *fsm.Machine) { parent, mayDecide = m.Parent(), m.ParentMayDecide(policy) })
		if !mayDecide {
			return nil, last
		}
		if to, ready := a.peers.pick(); ready {
			roundTrip := time.Duration(parent.RoundTrip()) * time.Millisecond
			mayHaveRun := errors.Is(last, transport.ErrOutcomeUnknown)
			attempt := &forwardedCall{policy: policy, call: c, batch: batch, maySkipLog: maySkipLog && !mayHaveRun, roundTrip: roundTrip}
			reply, err := a.forwardOnce(ctx, to, attempt, highPriority)
			switch {
			case mayHaveRun && (errors.Is(err, transport.ErrOverloaded) || codeOf(reply) == codes.ResourceExhausted):
				return nil, last // The refusal would tell the client that nothing was charged.
			case err == nil || errors.Is(err, transport.ErrOverloaded):
				return reply, err
			case errors.Is(err, transport.ErrOutcomeUnknown):
				last = fmt.Errorf("at the parent %s: %w", to.address, err)
				if !repeatable && ctx.Err() == nil {
					return nil, last
				}
			}
		}
		if ctx.Err() != nil || !sleep(ctx, pause) {
			return nil, fmt.Errorf("%w: %w", last, ctx.Err())
		}
	}
}

// forwardOnce sends a call to one node of the parent, and returns the same errors as
// callStream.send. If that node may be at fault, later calls go to another one.
func (a *Agent) forwardOnce(ctx context.Context, to *peer, c *forwardedCall, highPriority bool) (*tkcoordv1.Reply, error) {
	stream := to.streamFor(highPriority, a.identity)
	if stream == nil {
		return nil, errNotExecuted
	}
	reply, err := stream.send(ctx, c)
	if errors.Is(err, errRefused) {
		a.peers.markFailed(to)
		return nil, err
	}
	// A caller's short deadline says nothing about the node.
	if code := codeOf(reply); code == codes.Unavailable || code == codes.Unknown || err != nil && stream.hasFailed(c.roundTrip) {
		a.peers.markFailed(to) // The node may be partitioned from its leader.
	}
	return reply, err
}

// codeOf returns the status code of a reply, which may be nil.
func codeOf(reply *tkcoordv1.Reply) codes.Code {
	if len(reply.GetStatus()) == 0 {
		return codes.OK
	}
	var s spb.Status
	if err := proto.Unmarshal(reply.Status, &s); err != nil {
		return codes.Unknown
	}
	return codes.Code(s.Code)
}

// A callBacklog tracks the forwarded calls that have no result yet. It is safe for concurrent use.
type callBacklog struct {
	mu sync.Mutex
	// arrivals holds the time.Time at which each call arrived, oldest first.
	arrivals list.List
}

func (b *callBacklog) add() *list.Element {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.arrivals.PushBack(time.Now())
}

func (b *callBacklog) remove(call *list.Element) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.arrivals.Remove(call)
}

func (b *callBacklog) describe() Backlog {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.arrivals.Len() == 0 {
		return Backlog{}
	}
	return Backlog{Len: b.arrivals.Len(), Age: time.Since(b.arrivals.Front().Value.(time.Time))}
}
