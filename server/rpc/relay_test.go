package rpc

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/transport"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

// A fakeLeader serves Relay. It hands each batch to the test, which decides when to respond.
type fakeLeader struct {
	tkcoordv1.UnimplementedRelayServer
	batches chan *batch
	hangUp  chan error // Sending on hangUp ends the stream with that error.
	streams atomic.Int32
}

type batch struct {
	*tkcoordv1.RunRequest
	stream tkcoordv1.Relay_RunServer
}

// respond replies to every call with the call's own request.
func (b *batch) respond(t testing.TB) {
	res := &tkcoordv1.RunResponse{Id: b.Id}
	for _, c := range b.Calls {
		res.Replies = append(res.Replies, &tkcoordv1.Reply{Response: c.Request})
	}
	b.send(t, res)
}

func (b *batch) send(t testing.TB, res *tkcoordv1.RunResponse) {
	if err := b.stream.Send(res); err != nil {
		t.Errorf("answer: %v", err)
	}
}

func (f *fakeLeader) Run(stream tkcoordv1.Relay_RunServer) error {
	f.streams.Add(1)
	go func() {
		for {
			req, err := stream.Recv()
			if err != nil {
				return
			}
			f.batches <- &batch{req, stream}
		}
	}()
	select {
	case err := <-f.hangUp:
		return err
	case <-stream.Context().Done():
		return nil
	}
}

// relayTo starts a fake leader and a relay.
func relayTo(t *testing.T) (f *fakeLeader, r *relay, address string) {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	f = &fakeLeader{batches: make(chan *batch, 1024), hangUp: make(chan error)}
	s := grpc.NewServer(grpc.MaxRecvMsgSize(MaxMessage))
	tkcoordv1.RegisterRelayServer(s, f)
	go s.Serve(l)
	forward := NewForwarder(nil, insecure.NewCredentials(), nil)
	r = newRelay(forward, admission.Normal, 0, slog.New(slog.DiscardHandler))
	t.Cleanup(func() {
		r.close()
		forward.Close()
		s.Stop()
	})
	return f, r, l.Addr().String()
}

func TestLargeCallsHaveTheirOwnRelay(t *testing.T) {
	all := newRelays(nil, 0, nil)
	defer all.close()
	for keys, want := range map[int]*relay{fsm.MaxParts: all.regular[admission.Normal], maxBatchKeys: all.slow[admission.Normal]} {
		c := &call{operation: &operation{priority: admission.Normal}, charge: &fsm.Charge{Parts: make([]fsm.Part, keys)}}
		if all.pick(t.Context(), c, false) != want {
			t.Errorf("a call with %d keys takes the wrong relay", keys)
		}
	}
}

// startCall relays a call in the background, and returns the channel that receives its result.
func (r *relay) startCall(ctx context.Context, address, request string, repeatable bool, leaderChanged <-chan struct{}) <-chan relayResult {
	done := make(chan relayResult, 1)
	go func() {
		var reply *tkcoordv1.Reply
		pending, err := r.send(ctx, address, &tkcoordv1.Call{Request: []byte(request)}, false)
		if err == nil {
			reply, err = pending.await(ctx, repeatable, leaderChanged)
		}
		done <- relayResult{reply, err}
	}()
	return done
}

func (p relayResult) expect(t *testing.T, what string, err error) {
	t.Helper()
	if !errors.Is(p.err, err) {
		t.Errorf("%s: %v, want %v", what, p.err, err)
	}
}

// awaitQueued waits until n calls are queued.
func (r *relay) awaitQueued(t *testing.T, address string, n int) {
	t.Helper()
	within(t, fmt.Sprintf("%d calls wait", n), func() bool {
		r.mu.Lock()
		defer r.mu.Unlock()
		l := r.streams[address]
		if l == nil {
			return false
		}
		l.mu.Lock()
		defer l.mu.Unlock()
		return len(l.queue) == n
	})
}

// fill starts calls until the maximum number of batches is in flight.
func fill(t *testing.T, f *fakeLeader, r *relay, address string) (under []*batch, done []<-chan relayResult) {
	t.Helper()
	for range maxBatchesInFlight {
		done = append(done, r.startCall(t.Context(), address, "k", false, nil))
		under = append(under, <-f.batches)
	}
	return under, done
}

// Calls that arrive while batches are in flight are collected into the next batch, and every reply
// reaches its own caller.
func TestRelayBatchesCalls(t *testing.T) {
	f, r, at := relayTo(t)
	under, first := fill(t, f, r, at)
	var later []<-chan relayResult
	requests := []string{"", "a", "bb", "ccc"}
	for _, k := range requests {
		later = append(later, r.startCall(t.Context(), at, k, false, nil))
	}
	r.awaitQueued(t, at, len(requests))
	for _, a := range under {
		a.respond(t)
	}
	next := <-f.batches
	if len(next.Calls) != len(requests) {
		t.Fatalf("%d calls in the next batch, want %d", len(next.Calls), len(requests))
	}
	next.respond(t)
	for _, d := range first {
		(<-d).expect(t, "the first", nil)
	}
	for i, d := range later {
		if p := <-d; p.err != nil || string(p.reply.Response) != requests[i] {
			t.Errorf("request %q: %v, %v", requests[i], p.reply, p.err)
		}
	}
}

// When a stream breaks, the calls that were sent have an unknown outcome, and the queued calls are
// known not to have been executed.
func TestRelayBreaks(t *testing.T) {
	f, r, at := relayTo(t)
	_, sent := fill(t, f, r, at)
	waits := r.startCall(t.Context(), at, "w", false, nil)
	r.awaitQueued(t, at, 1)
	f.hangUp <- status.Error(codes.Unavailable, "crashed")
	for _, d := range sent {
		(<-d).expect(t, "sent", transport.ErrOutcomeUnknown)
	}
	(<-waits).expect(t, "waiting", transport.ErrNotLeader)
	again := r.startCall(t.Context(), at, "x", false, nil) // over a new stream
	(<-f.batches).respond(t)
	(<-again).expect(t, "after that", nil)
}

// A leader that shuts down replies to the calls that it has started and then closes the stream
// gracefully. The other calls may be retried at another node.
func TestRelayEndsGracefully(t *testing.T) {
	f, r, at := relayTo(t)
	under, sent := fill(t, f, r, at)
	under[0].respond(t)
	(<-sent[0]).expect(t, "answered", nil)
	f.hangUp <- nil
	for _, d := range sent[1:] {
		(<-d).expect(t, "not answered", transport.ErrNotLeader)
	}
}

// A caller that gives up, or sees the leader change, learns whether its call may have been sent.
// Withdrawn calls are not sent, and other calls are unaffected.
func TestRelayWithdraws(t *testing.T) {
	f, r, at := relayTo(t)
	leaderChanged := make(chan struct{})
	short, cancel := context.WithCancel(t.Context())
	ask := func(request string) (one, read, brief <-chan relayResult) {
		return r.startCall(t.Context(), at, request, false, leaderChanged), r.startCall(t.Context(), at, request, true, leaderChanged),
			r.startCall(short, at, request, false, nil)
	}
	under, _ := fill(t, f, r, at)
	sent, sentRead, sentBrief := ask("sent")
	r.awaitQueued(t, at, 3)
	under[0].respond(t)
	last := <-f.batches
	waiting, waitingRead, waitingBrief := ask("waiting")
	other := r.startCall(t.Context(), at, "other", false, nil)
	r.awaitQueued(t, at, 4)
	cancel()
	(<-waitingBrief).expect(t, "gave up before it was sent", transport.ErrNotProposed)
	(<-sentBrief).expect(t, "gave up after it was sent", transport.ErrOutcomeUnknown)
	close(leaderChanged)
	(<-waiting).expect(t, "leadership moved before it was sent", transport.ErrNotLeader)
	(<-waitingRead).expect(t, "leadership moved before a read was sent", transport.ErrNotLeader)
	(<-sentRead).expect(t, "leadership moved after a read was sent", transport.ErrOutcomeUnknown)
	select {
	case p := <-sent:
		t.Errorf("a check that was sent has an answer when leadership moves: %v", p.err)
	default:
	}
	last.respond(t)
	(<-sent).expect(t, "an answer after leadership moved", nil)
	next := <-f.batches
	if len(next.Calls) != 1 || string(next.Calls[0].Request) != "other" {
		t.Errorf("%v was sent, want what nobody withdrew", next.Calls)
	}
	next.respond(t)
	(<-other).expect(t, "another call", nil)
}

// An empty batch ends the stream. A call with an unknown operation, which a node of a newer version
// may send during an upgrade, is refused as not executed.
func TestRelayInvalidRequests(t *testing.T) {
	n := startNodes(t, 1, failoverPolicies, nil).nodes[0]
	stream, err := tkcoordv1.NewRelayClient(n.conn).Run(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	if err := stream.Send(&tkcoordv1.RunRequest{Id: 1, TimeoutMs: 1000}); err != nil {
		t.Fatal(err)
	}
	if res, err := stream.Recv(); !errors.Is(err, io.EOF) {
		t.Errorf("an empty batch gets %v, %v, want the end of the stream", res, err)
	}
	unknown := relayCalls(t.Context(), t, n, &tkcoordv1.Call{Operation: 99}, &tkcoordv1.Call{Operation: 1, Request: []byte("x")})
	for i, want := range []error{transport.ErrNotLeader, nil} {
		err := (&call{operation: operations[1]}).decodeReply(unknown[i])
		if err == nil || want != nil && !errors.Is(err, want) {
			t.Errorf("call %d that cannot be read: %v, want %v", i, err, want)
		}
	}
}

// The largest possible batch fits within the leader's message size limit, and neither the batch nor
// its response breaks the shared stream.
func TestLargestBatch(t *testing.T) {
	f, r, at := relayTo(t)
	under, _ := fill(t, f, r, at)
	small := r.startCall(t.Context(), at, strings.Repeat("k", maxBatchBytes-1), false, nil)
	r.awaitQueued(t, at, 1)
	large := r.startCall(t.Context(), at, strings.Repeat("k", maxForwardedBytes), false, nil)
	r.awaitQueued(t, at, 2)
	under[0].respond(t)
	batch := <-f.batches
	if len(batch.Calls) != 2 {
		t.Errorf("%d calls, want both in one batch", len(batch.Calls))
	}
	batch.respond(t)
	(<-small).expect(t, "the small one", nil)
	(<-large).expect(t, "the large one", nil)
	if n := f.streams.Load(); n != 1 {
		t.Errorf("%d streams were opened", n)
	}
}

// A follower forwards requests of up to maxForwardedBytes, and rejects larger ones.
func TestLargestRequest(t *testing.T) {
	t.Parallel() // The test mostly waits.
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
		within(t, fmt.Sprintf("%v for %d bytes", want, size), func() bool { // there may be no leader for a moment
			res, err := edge.Exchange(t.Context(), req)
			return status.Code(err) == want && (err != nil || len(res.LeaseResponses) == fsm.MaxLeaseRequests)
		})
	}
}

// An error keeps its meaning when it is relayed: whether the call was executed, the code, the
// reason and the details are the same as for a direct client.
func TestErrorsAreForwarded(t *testing.T) {
	log := slog.New(slog.DiscardHandler)
	for _, c := range []struct {
		err error
		// want is the error that errors.Is must find after relaying.
		want error
		code codes.Code
	}{
		{transport.ErrNotLeader, transport.ErrNotLeader, codes.Unavailable},
		{fmt.Errorf("%w: %w", transport.ErrNotProposed, context.DeadlineExceeded), transport.ErrNotLeader, codes.Unavailable},
		{fmt.Errorf("%w: %w", transport.ErrOutcomeUnknown, context.DeadlineExceeded), transport.ErrOutcomeUnknown, codes.Unavailable},
		{transport.ErrOverloaded, transport.ErrOverloaded, codes.ResourceExhausted},
		{transport.ErrNoSpace, transport.ErrNoSpace, codes.Unavailable},
		{transport.ErrTooLarge, transport.ErrTooLarge, codes.InvalidArgument},
		{fsm.ErrSession, fsm.ErrSession, codes.Aborted},
		{fsm.ErrExhausted, fsm.ErrExhausted, codes.ResourceExhausted},
		{&fsm.FieldError{Field: "cost", Value: "-1", Want: "more"}, nil, codes.InvalidArgument},
		{newCatalogSnapshot(1, nil).require(&call{operation: operations[3], req: &throttlekitv1.ForecastRequest{}}), nil, codes.NotFound},
		{errors.New("a bug, \xff"), nil, codes.Internal},
	} {
		var wire tkcoordv1.Reply
		(&call{err: c.err}).encodeReply(&wire, nil, log)
		here, there := c.err, (&call{}).decodeReply(&wire)
		if c.want != nil && !errors.Is(there, c.want) {
			t.Errorf("%v became %v", here, there)
		}
		// callerStatus must recognise a timeout, or a client with a short deadline gets UNAVAILABLE and fails open.
		if want := errors.Is(here, context.DeadlineExceeded); errors.Is(there, context.DeadlineExceeded) != want {
			t.Errorf("%v is a timeout: %v at the node that failed, %v after the reply", here, want, !want)
		}
		a, b := status.Convert(publicStatus(here, log)), status.Convert(publicStatus(there, log))
		if b.Code() != c.code || b.Message() != a.Message() || fmt.Sprint(a.Details()) != fmt.Sprint(b.Details()) {
			t.Errorf("clients there see %v %v, here %v %v", a, a.Details(), b, b.Details())
		}
	}
}

// Batches are bounded by their number of calls and by their size.
func TestRelayStreamBoundsBatches(t *testing.T) {
	for _, c := range []struct {
		name        string
		many, bytes int
		// wantFirst is the number of calls in the first batch, and wantAll the number of batches.
		wantFirst, wantAll int
	}{
		{"few", 3, 1, 3, 1},
		{"calls", maxBatchCalls + 1, 1, maxBatchCalls, 2},
		{"bytes", 5, maxBatchBytes / 2, 2, 3},
		{"larger than a batch", 2, maxForwardedBytes, 1, 2},
		{"the last goes beyond", 2, maxBatchBytes - 1, 2, 1},
		{"the largest", maxBatchCalls - 1, maxBatchBytes / maxBatchCalls, maxBatchCalls - 1, 1},
	} {
		l := newRelayStream(admission.Normal, 0)
		for range c.many {
			l.enqueue(&pendingCall{call: &tkcoordv1.Call{
				Operation: 9, Request: make([]byte, c.bytes),
				IdempotencyKey: strings.Repeat("k", maxIdempotencyKey), Trace: make([]byte, encodedSpanLen), SecretHash: digestOf(""),
			}})
		}
		var sizes []int // sizes holds the number of calls in each batch.
		for all := 0; all < c.many; all += sizes[len(sizes)-1] {
			batch := l.nextBatch(t.Context())
			if size := proto.Size(batchRequest(1, batch)); size > MaxMessage {
				t.Errorf("%s: a batch of %d bytes", c.name, size)
			}
			sizes = append(sizes, len(batch))
		}
		if sizes[0] != c.wantFirst || len(sizes) != c.wantAll {
			t.Errorf("%s: batches of %v calls, want %d in the first of %d", c.name, sizes, c.wantFirst, c.wantAll)
		}
	}
}
