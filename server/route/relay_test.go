package route

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/server/catalog"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
	"github.com/tkcoord/tkcoord/transport"
	"github.com/tkcoord/tkcoord/transport/callstream"
)

// A fakeLeader serves Relay for the relays of one follower. It hands each batch to the test, which
// decides when to respond.
type fakeLeader struct {
	tkcoordv1.UnimplementedRelayServer
	batches chan *batch
	hangUp  chan error // Sending on hangUp ends the stream with that error.
	streams atomic.Int32

	t       *testing.T
	address string
	relays  *relays
}

type batch struct {
	*tkcoordv1.ForwardRequest
	stream tkcoordv1.Relay_RunServer
}

// respond replies to every call with the call's own request.
func (b *batch) respond(t testing.TB) {
	res := new(tkcoordv1.ForwardResponse)
	for _, w := range b.Calls {
		res.Replies = append(res.Replies, &tkcoordv1.ForwardedReply{Id: w.Id, Reply: &tkcoordv1.Reply{Response: w.Call.Request}})
	}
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

func startFakeLeader(t *testing.T) *fakeLeader {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	forward := NewForwarder(nil, insecure.NewCredentials(), nil)
	f := &fakeLeader{
		batches: make(chan *batch, 1024), hangUp: make(chan error), t: t, address: l.Addr().String(), relays: newRelays(forward, 0),
	}
	s := grpc.NewServer(grpc.MaxRecvMsgSize(wire.MaxMessage))
	tkcoordv1.RegisterRelayServer(s, f)
	go s.Serve(l)
	t.Cleanup(func() {
		f.relays.close()
		forward.Close()
		s.Stop()
	})
	return f
}

// newCheckCall returns the call of a check with the given number of keys.
func newCheckCall(keys int) *ChargeCall {
	return newChargeCall(&decide.Request{
		Charge: *fsm.NewCheck("api", 1, slices.Repeat([]string{"k"}, keys)...),
		Caller: decide.Caller{Method: throttlekitv1.RateLimiter_CheckMany_FullMethodName},
	})
}

// queue passes w to the follower's relay.
func (f *fakeLeader) queue(w *tkcoordv1.Call) *callstream.Call {
	f.t.Helper()
	pending, err := f.relays.send(f.t.Context(), relayKey{address: f.address}, &newCheckCall(1).Call, w)
	if err != nil {
		f.t.Fatal(err)
	}
	return pending
}

// A relayResult receives the error of awaitRelayed.
type relayResult <-chan error

// startCall queues a call, and waits for its reply in the background.
func (f *fakeLeader) startCall(ctx context.Context, request string, isRepeatable bool, leaderChanged <-chan struct{}) relayResult {
	pending, done := f.queue(&tkcoordv1.Call{Request: []byte(request)}), make(chan error, 1)
	go func() {
		_, err := awaitRelayed(ctx, pending, isRepeatable, leaderChanged)
		done <- err
	}()
	return done
}

func (r relayResult) expect(t *testing.T, what string, want error) {
	t.Helper()
	if err := <-r; !errors.Is(err, want) {
		t.Errorf("%s: %v, want %v", what, err, want)
	}
}

// fill starts calls until the maximum number of batches is in flight. Further calls stay in the queue.
func (f *fakeLeader) fill() (inFlight []*batch, results []relayResult) {
	for range MaxBatchesInFlight {
		results = append(results, f.startCall(f.t.Context(), "k", false, nil))
		inFlight = append(inFlight, <-f.batches)
	}
	return inFlight, results
}

func TestLargeCallsHaveTheirOwnRelay(t *testing.T) {
	for keys, want := range map[int]bool{fsm.MaxParts: false, maxBatchKeys: true} {
		c := newCheckCall(keys)
		c.Request = struct{ *ChargeCall }{c} // The other type keeps the router from looking for floods, which needs a node.
		if new(Router).isSlow(t.Context(), &c.Call) != want {
			t.Errorf("a call with %d keys takes the wrong relay", keys)
		}
	}
}

// When a stream ends, the calls that were not executed may be retried at another leader. The calls in
// flight are among them only if the leader has closed the stream gracefully.
func TestErrorsOfEndedRelay(t *testing.T) {
	for end, want := range map[error]error{
		nil: transport.ErrNotLeader, status.Error(codes.Unavailable, "crashed"): transport.ErrOutcomeUnknown,
	} {
		f := startFakeLeader(t)
		_, sent := f.fill()
		queued := f.startCall(t.Context(), "w", false, nil)
		f.hangUp <- end
		for _, result := range sent {
			result.expect(t, "sent", want)
		}
		queued.expect(t, "queued", transport.ErrNotLeader)
	}
}

// A caller that gives up, or sees the leader change, learns whether its call may have been sent.
// Withdrawn calls are not sent, and other calls are unaffected.
func TestRelayWithdraws(t *testing.T) {
	f := startFakeLeader(t)
	leaderChanged := make(chan struct{})
	short, cancel := context.WithCancel(t.Context())
	ask := func(request string) (one, read, brief relayResult) {
		return f.startCall(t.Context(), request, false, leaderChanged), f.startCall(t.Context(), request, true, leaderChanged),
			f.startCall(short, request, false, nil)
	}
	inFlight, _ := f.fill()
	sent, sentRead, sentBrief := ask("sent")
	inFlight[0].respond(t)
	last := <-f.batches
	waiting, waitingRead, waitingBrief := ask("waiting")
	other := f.startCall(t.Context(), "other", false, nil)
	cancel()
	waitingBrief.expect(t, "gave up before it was sent", transport.ErrNotProposed)
	sentBrief.expect(t, "gave up after it was sent", transport.ErrOutcomeUnknown)
	if next := <-f.batches; len(next.Calls) > 0 || !slices.Equal(next.Canceled, []uint64{last.Calls[2].Id}) {
		t.Errorf("%v was sent, want only the cancellation of the call that was sent", next)
	}
	close(leaderChanged)
	waiting.expect(t, "leadership moved before it was sent", transport.ErrNotLeader)
	waitingRead.expect(t, "leadership moved before a read was sent", transport.ErrNotLeader)
	sentRead.expect(t, "leadership moved after a read was sent", transport.ErrOutcomeUnknown)
	select {
	case err := <-sent:
		t.Fatalf("a check that was sent has an answer when leadership moves: %v", err)
	default:
	}
	last.respond(t)
	sent.expect(t, "an answer after leadership moved", nil)
	next := <-f.batches
	if len(next.Calls) != 1 || string(next.Calls[0].Call.Request) != "other" {
		t.Errorf("%v was sent, want what nobody withdrew", next.Calls)
	}
	next.respond(t)
	other.expect(t, "another call", nil)
}

// Batches are bounded by their number of calls and by their size. The largest possible batch fits within
// the leader's message size limit, and neither a batch nor its response breaks the shared stream.
func TestRelayBoundsBatches(t *testing.T) {
	almostFull := slices.Repeat([]int{MaxBatchBytes / MaxBatchCalls}, MaxBatchCalls-1)
	for _, c := range []struct {
		name string
		// requests has the size of each request, and want has the number of calls in each batch.
		requests, want []int
	}{
		{"few", []int{1, 1, 1}, []int{3}},
		{"calls", slices.Repeat([]int{1}, MaxBatchCalls+1), []int{MaxBatchCalls, 1}},
		{"bytes", slices.Repeat([]int{MaxBatchBytes / 2}, 5), []int{2, 2, 1}},
		{"larger than a batch", []int{maxForwardedBytes, maxForwardedBytes}, []int{1, 1}},
		{"the last goes beyond", []int{MaxBatchBytes - 1, maxForwardedBytes}, []int{2}},
		{"the largest", append(almostFull, maxForwardedBytes), []int{MaxBatchCalls}},
	} {
		f := startFakeLeader(t)
		inFlight, _ := f.fill()
		var calls []*callstream.Call
		for _, size := range c.requests {
			calls = append(calls, f.queue(&tkcoordv1.Call{
				Operation: 9, Request: make([]byte, size),
				// These fields have their maximum lengths.
				IdempotencyKey: strings.Repeat("k", 64), Trace: make([]byte, 25), SecretHash: make([]byte, sha256.Size),
			}))
		}
		inFlight[0].respond(t)
		var sizes []int
		for sent := 0; sent < len(calls); sent += sizes[len(sizes)-1] {
			select {
			case b := <-f.batches:
				sizes = append(sizes, len(b.Calls))
				b.respond(t)
			case <-calls[sent].Done():
				t.Fatalf("%s: the stream has ended after batches of %v calls", c.name, sizes)
			}
		}
		_, err := calls[len(calls)-1].Await(t.Context())
		if streams := f.streams.Load(); err != nil || streams != 1 || !slices.Equal(sizes, c.want) {
			t.Errorf("%s: batches of %v calls on %d streams, %v; want %v", c.name, sizes, streams, err, c.want)
		}
	}
}

// An error keeps its meaning when it is relayed: whether the call was executed, the code, the
// reason and the details are the same as for a direct client.
func TestErrorsAreForwarded(t *testing.T) {
	log := slog.New(slog.DiscardHandler)
	replica := transport.NewReplica(log, transport.NewClusterClock(transport.DefaultNodeConfig().Clocks), 1, nil)
	noPolicies := catalog.New(replica).Current()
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
		{Forecast.wrap(&throttlekitv1.ForecastRequest{}).requirePolicies(noPolicies), nil, codes.NotFound},
		{errors.New("a bug, \xff"), nil, codes.Internal},
	} {
		reply := &tkcoordv1.Reply{Status: (&Router{log: log}).EncodeFailure(c.err)}
		here, there := c.err, new(Call).decodeReply(reply)
		if c.want != nil && !errors.Is(there, c.want) {
			t.Errorf("%v became %v", here, there)
		}
		// CallerStatus must recognise a timeout, or a client with a short deadline gets UNAVAILABLE and fails open.
		if want := errors.Is(here, context.DeadlineExceeded); errors.Is(there, context.DeadlineExceeded) != want {
			t.Errorf("%v is a timeout: %v at the node that failed, %v after the reply", here, want, !want)
		}
		a, b := status.Convert(rpcerr.Public(here, log)), status.Convert(rpcerr.Public(there, log))
		if b.Code() != c.code || b.Message() != a.Message() || fmt.Sprint(a.Details()) != fmt.Sprint(b.Details()) {
			t.Errorf("clients there see %v %v, here %v %v", a, a.Details(), b, b.Details())
		}
	}
}
