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
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/transport"
	"github.com/tkcoord/tkcoord/transport/callstream"
)

// maxSilence is for how long beyond a round trip a node of the parent may owe replies before calls go to another.
const maxSilence = 500 * time.Millisecond

// streamOptions returns the options of the streams on which a region forwards calls. A round trip is long, so
// a request is sent without waiting for earlier replies.
func streamOptions(identity func() *tkcoordv1.RegionIdentity) callstream.Options {
	return callstream.Options{
		MaxCalls: wire.MaxForwardedCalls, MaxBytes: 64 << 10,
		MaxCallsInFlight: 1 << 14, // This lets one policy make 54,000 calls a second at a round trip of 150 ms.
		MaxQueuedCalls:   1 << 16,
		Complete:         func(req *tkcoordv1.ForwardRequest) { req.Identity = identity() },
	}
}

// Forward implements route.Parent. It sends a call to the parent, and retries at other nodes of the
// parent until ctx ends or the parent is declared unreachable. A call whose outcome is unknown is
// retried only if it is repeatable.
func (a *Agent) Forward(ctx context.Context, policy string, c *tkcoordv1.Call, repeatable, highPriority bool) (*tkcoordv1.Reply, error) {
	a.forwarded.Add(1)
	if !highPriority && !isPoll(c) { // A request for a lock or a turn may wait at the root by design.
		defer a.backlog.remove(a.backlog.add())
	}
	batch := c.Batch // A stream may abbreviate the header.
	deadline, _ := ctx.Deadline()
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
			if mayHaveRun {
				c.MaySkipLog = false
			}
			attempt := &callstream.Call{Message: c, Policy: policy, Deadline: deadline, RoundTrip: roundTrip}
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
			c = proto.CloneOf(c) // The stream of the failed attempt may still be encoding the message.
			c.Batch = batch
		}
		if ctx.Err() != nil || !sleep(ctx, pause) {
			return nil, fmt.Errorf("%w: %w", last, ctx.Err())
		}
	}
}

// forwardOnce sends a call to one node of the parent, and returns the same errors as
// callstream.Call.Await. If that node may be at fault, later calls go to another one.
func (a *Agent) forwardOnce(ctx context.Context, to *peer, c *callstream.Call, highPriority bool) (reply *tkcoordv1.Reply, err error) {
	stream, err := to.streams.Get(streamKey{highPriority, isPoll(c.Message)})
	if err != nil {
		return nil, callstream.ErrNotExecuted
	}
	err = stream.Send(c)
	if err == nil {
		reply, err = c.Await(ctx)
	}
	code := codeOf(reply)
	isCutFromLeader := code == codes.Unavailable || code == codes.Unknown
	patience := c.RoundTrip + maxSilence
	if isPoll(c.Message) {
		patience += tkcoordv1.MaxPoll
	}
	isSilent := err != nil && stream.HasFailed(patience) // A caller's short deadline says nothing about the node.
	if isCutFromLeader || isSilent || errors.Is(err, callstream.ErrRefused) {
		a.peers.markFailed(to)
	}
	return reply, err
}

// isPoll reports whether the parent may hold c until its turn.
func isPoll(c *tkcoordv1.Call) bool { return c.Queueing.GetPollNs() > 0 }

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
