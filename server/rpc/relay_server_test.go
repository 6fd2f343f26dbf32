package rpc_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
	"github.com/tkcoord/tkcoord/transport"
	"github.com/tkcoord/tkcoord/transport/callstream"
)

// operationNumbers has the numbers by which nodes know the requests that the tests forward.
var operationNumbers = map[protoreflect.Name]uint32{
	"CheckRequest": 1, "ReleaseRequest": 6, "ReserveRequest": 8, "ExchangeRequest": 10, "AcquireRequest": 11,
	"RegionExchangeRequest": 13, "ChargeRequest": 21, "SettleRequest": 22,
}

// encodeCall returns the message in which a node forwards the request of a caller, who is nil for the node itself.
func encodeCall(caller *incoming.Caller, req proto.Message) *tkcoordv1.Call {
	scope := incoming.CallerScope(caller)
	w := &tkcoordv1.Call{
		Operation: operationNumbers[proto.MessageName(req).Name()], Owner: string(caller.Owner()), Scope: scope, ReservationOwner: scope,
	}
	if check, ok := req.(*throttlekitv1.CheckRequest); ok {
		w.IdempotencyKey, req = check.IdempotencyKey, wire.ChargeToProto(new(must(wire.CheckCommand(check))))
	}
	if caller != nil {
		w.Policies = caller.Policies
	}
	w.Request = must(proto.Marshal(req))
	return w
}

// errorIn returns the error of a forwarded call, or nil.
func errorIn(reply *tkcoordv1.Reply) error {
	if len(reply.Status) == 0 {
		return nil
	}
	return rpcerr.Decode(reply.Status)
}

// responseIn returns the response to a forwarded call, which must be a message of the type M.
func responseIn[M any](reply *tkcoordv1.Reply) *M {
	res := new(M)
	return must(res, proto.Unmarshal(reply.Response, any(res).(proto.Message)))
}

// A relayedBatch is a batch that a test has sent to a node, as a follower does. The ID of a call is its index.
type relayedBatch struct {
	t      *testing.T
	stream tkcoordv1.Relay_RunClient
	// replies has the reply to each call, or nil if it has not arrived.
	replies []*tkcoordv1.Reply
}

func sendBatch(ctx context.Context, t *testing.T, to *testNode, calls ...*tkcoordv1.Call) *relayedBatch {
	t.Helper()
	stream, err := tkcoordv1.NewRelayClient(to.conn).Run(ctx)
	if err != nil {
		t.Fatal(err)
	}
	req := new(tkcoordv1.ForwardRequest)
	for i, c := range calls {
		req.Calls = append(req.Calls, &tkcoordv1.ForwardedCall{Id: uint64(i), Call: c, TimeoutMs: callstream.MaxTimeout.Milliseconds()})
	}
	if err := stream.Send(req); err != nil {
		t.Fatal(err)
	}
	return &relayedBatch{t, stream, make([]*tkcoordv1.Reply, len(calls))}
}

// await receives responses until a call has its reply.
func (b *relayedBatch) await(index int) *tkcoordv1.Reply {
	b.t.Helper()
	for b.replies[index] == nil {
		res, err := b.stream.Recv()
		if err != nil {
			b.t.Fatalf("call %d has no reply: %v", index, err)
		}
		for _, r := range res.Replies {
			b.replies[r.Id] = r.Reply
		}
	}
	return b.replies[index]
}

// relayCalls sends calls to a node in one batch, and returns their replies.
func relayCalls(ctx context.Context, t *testing.T, to *testNode, calls ...*tkcoordv1.Call) []*tkcoordv1.Reply {
	t.Helper()
	b := sendBatch(ctx, t, to, calls...)
	for i := range calls {
		b.await(i)
	}
	return b.replies
}

// A call with an unknown operation, which a node of a newer version may send during an upgrade, is
// refused as not executed.
func TestRelayInvalidRequests(t *testing.T) {
	n := startNodes(t, 1, failoverPolicies, nil).nodes[0]
	unknown := relayCalls(t.Context(), t, n, &tkcoordv1.Call{Operation: 99}, &tkcoordv1.Call{Operation: 1, Request: []byte("x")})
	for i, want := range []error{transport.ErrNotLeader, nil} {
		err := errorIn(unknown[i])
		if err == nil || want != nil && !errors.Is(err, want) {
			t.Errorf("call %d that cannot be read: %v, want %v", i, err, want)
		}
	}
}

// occupyGate makes the further calls of the callers wait in a node's gate, until release is called.
func occupyGate(t *testing.T, n *testNode, callers ...string) (release func()) {
	var tickets []*admission.Ticket
	for _, caller := range callers {
		request := admission.Request{Caller: caller, Weight: 128 * admission.CallWeight, Relayed: true}
		for range 100 { // Even the highest limit of the gate admits only 32 such calls.
			ticket, err := n.Guard().Gate().Enqueue(t.Context(), request)
			if err != nil {
				t.Fatal(err)
			}
			tickets = append(tickets, ticket)
		}
	}
	return func() {
		for _, ticket := range tickets {
			ticket.Done()
		}
	}
}

// Calls that wait in the leader's gate do not delay the other calls of their batch. If such a call is
// canceled, it is not executed, whether or not its caller has other calls there.
func TestCanceledCallInGateIsNotCharged(t *testing.T) {
	t.Parallel() // The test mostly waits.
	n := startNodes(t, 1, contractPolicies, func(c *server.Config) { c.MaxQueueDelay = time.Hour }).nodes[0]
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	check := func(caller, key string) *tkcoordv1.Call {
		c := encodeCall(nil, &throttlekitv1.CheckRequest{Policy: "window", Key: key})
		c.GateName = caller
		return c
	}
	const alone, amongOthers, patient, bystander = 0, 1, 2, 3
	release := occupyGate(t, n, "a", "b")
	b := sendBatch(ctx, t, n, check("a", "canceled"), check("b", "canceled"), check("b", "wanted"), check("c", "wanted"))
	expect := func(index int, want error) {
		t.Helper()
		if err := errorIn(b.await(index)); !errors.Is(err, want) {
			t.Errorf("call %d: %v, want %v", index, err, want)
		}
	}
	expect(bystander, nil)
	if err := b.stream.Send(&tkcoordv1.ForwardRequest{Canceled: []uint64{amongOthers, alone}}); err != nil {
		t.Fatal(err)
	}
	expect(alone, transport.ErrNotLeader)
	release()
	expect(amongOthers, transport.ErrNotLeader)
	expect(patient, nil)
	for key, want := range map[string]int64{"canceled": 0, "wanted": 2} {
		d := must(n.rate().Peek(ctx, &throttlekitv1.PeekRequest{Policy: "window", Key: key})).Decision
		if got := d.Limit - d.Remaining; got != want {
			t.Errorf("the key %q was charged %d times, want %d", key, got, want)
		}
	}
}

// A follower forwards requests of up to maxForwardedBytes, and rejects larger ones.
func TestLargestRequest(t *testing.T) {
	t.Parallel() // The test mostly waits.
	const maxForwardedBytes = wire.MaxMessage / 2
	edge := tkcoordv1.NewEdgeClient(startNodes(t, 3, contractPolicies, nil).follower().conn)
	for size, want := range map[int]codes.Code{maxForwardedBytes: codes.OK, maxForwardedBytes + 1: codes.InvalidArgument} {
		req := &tkcoordv1.ExchangeRequest{
			EdgeId: "e", Incarnation: 1, Seq: 1, LeaseRequests: make([]*tkcoordv1.LeaseRequest, fsm.MaxLeaseRequests),
		}
		for i := range req.LeaseRequests {
			req.LeaseRequests[i] = &tkcoordv1.LeaseRequest{}
		}
		// The encoding adds 8 bytes.
		req.Traffic = []*tkcoordv1.Traffic{{Key: strings.Repeat("k", size-proto.Size(req)-8)}}
		if got := proto.Size(req); got != size {
			t.Fatalf("the request has %d bytes, want %d", got, size)
		}
		res, err := whenAvailable(t, func() (*tkcoordv1.ExchangeResponse, error) { return edge.Exchange(t.Context(), req) })
		expectCode(t, fmt.Sprintf("a request of %d bytes", size), err, want)
		if got := len(res.GetLeaseResponses()); err == nil && got != fsm.MaxLeaseRequests {
			t.Errorf("a request of %d bytes got %d lease responses, want %d", size, got, fsm.MaxLeaseRequests)
		}
	}
}
