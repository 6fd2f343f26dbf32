package callstream

import (
	"context"
	"errors"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/test/bufconn"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// A link connects a Pool to Serve over a connection in memory. It hands each batch to the test, which
// decides when to answer. It must be used inside synctest.Test.
type link struct {
	tkcoordv1.UnimplementedRelayServer
	t        *testing.T
	pool     *Pool[int]
	receiver Receiver
	batches  chan *heldBatch
	drain    chan struct{}
	// sendErr, if it is set before the first call, is the error of all sends of the receiver.
	sendErr error
	// cut breaks the latest stream.
	cut context.CancelFunc
}

// A heldBatch is a batch for which Receiver.Execute returns when finished is closed.
type heldBatch struct {
	*Batch
	finished chan struct{}
}

// withLink runs a test with a link whose sender has opts. It supplies the required options that are missing.
func withLink(t *testing.T, opts Options, test func(*testing.T, *link)) {
	synctest.Test(t, func(t *testing.T) {
		l := &link{t: t, batches: make(chan *heldBatch, 100), drain: make(chan struct{})}
		l.receiver = Receiver{MaxCalls: 100, Drain: l.drain, Execute: func(b *Batch) {
			held := &heldBatch{b, make(chan struct{})}
			l.batches <- held
			select {
			case <-held.finished:
			case <-t.Context().Done():
			}
		}}
		listener, server := bufconn.Listen(1<<20), grpc.NewServer()
		tkcoordv1.RegisterRelayServer(server, l)
		go server.Serve(listener)
		conn, err := grpc.NewClient("passthrough:///receiver", grpc.WithTransportCredentials(insecure.NewCredentials()),
			grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return listener.DialContext(ctx) }))
		if err != nil {
			t.Fatal(err)
		}
		open := func(ctx context.Context, options ...grpc.CallOption) (ClientStream, error) {
			ctx, l.cut = context.WithCancel(ctx)
			return tkcoordv1.NewRelayClient(conn).Run(ctx, options...)
		}
		opts.MaxCalls, opts.MaxBytes, opts.Complete = 100, 10_000, func(*tkcoordv1.ForwardRequest) {}
		l.pool = NewPool(func(int) (Opener, Options, error) { return open, opts, nil })
		t.Cleanup(func() {
			l.pool.Close()
			conn.Close()
			server.Stop()
		})
		test(t, l)
	})
}

func (l *link) Run(stream ServerStream) error {
	if l.sendErr != nil {
		stream = muteStream{stream, l.sendErr}
	}
	return Serve(stream, l.receiver)
}

// A muteStream fails to send, but stays open.
type muteStream struct {
	ServerStream
	err error
}

func (s muteStream) Send(*tkcoordv1.ForwardResponse) error { return s.err }

func (l *link) stream() *Stream {
	l.t.Helper()
	s, err := l.pool.Get(0)
	if err != nil {
		l.t.Fatal(err)
	}
	return s
}

func newCall(request string) *Call {
	return &Call{Message: &tkcoordv1.Call{Request: []byte(request)}, Deadline: time.Now().Add(time.Second)}
}

// send queues a call, and returns when both sides are idle.
func (l *link) send(c *Call) *Call {
	l.t.Helper()
	if err := l.stream().Send(c); err != nil {
		l.t.Fatal(err)
	}
	synctest.Wait()
	return c
}

// sendTogether queues calls behind a request that fills a window of one, and returns their first batch.
func (l *link) sendTogether(calls ...*Call) *heldBatch {
	l.t.Helper()
	l.send(newCall("first"))
	first := l.nextBatch()
	for _, c := range calls {
		l.send(c)
	}
	first.finish()
	return l.nextBatch()
}

// nextBatch returns the next batch that the receiver has started.
func (l *link) nextBatch() *heldBatch {
	l.t.Helper()
	if len(l.batches) == 0 {
		l.t.Fatal("the receiver has started no batch")
	}
	return <-l.batches
}

func (l *link) expectNoBatch(when string) {
	l.t.Helper()
	if len(l.batches) > 0 {
		l.t.Fatalf("%s, the receiver has started %v", when, <-l.batches)
	}
}

// echo answers calls with their own requests, and returns when both sides are idle.
func (b *heldBatch) echo(indexes ...int) {
	for _, i := range indexes {
		b.Answer(i, &tkcoordv1.Reply{Response: b.Calls[i].Call.Request})
	}
	b.Flush()
	synctest.Wait()
}

// finish answers all calls like echo, and lets Receiver.Execute return.
func (b *heldBatch) finish() {
	for i, w := range b.Calls {
		b.Answer(i, &tkcoordv1.Reply{Response: w.Call.Request})
	}
	close(b.finished)
	synctest.Wait()
}

func isDone(c *Call) bool {
	select {
	case <-c.Done():
		return true
	default:
		return false
	}
}

// expectResult checks that c has the error want, or if that is nil, its own request as its response.
func expectResult(t *testing.T, c *Call, want error) {
	t.Helper()
	if !isDone(c) {
		t.Fatalf("the call %q has no result", c.Message.Request)
	}
	reply, err := c.Result()
	if !errors.Is(err, want) || err == nil && string(reply.Response) != string(c.Message.Request) {
		t.Errorf("the call %q has the result %v, %v; want the error %v", c.Message.Request, reply, err, want)
	}
}
