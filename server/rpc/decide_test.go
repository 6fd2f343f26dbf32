package rpc_test

import (
	"bytes"
	"context"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"go.opentelemetry.io/otel/attribute"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"
	"go.opentelemetry.io/otel/trace"
	spb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/security/secretfile"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/server/internal/tracing"
	"github.com/tkcoord/tkcoord/server/route"
	"github.com/tkcoord/tkcoord/server/rpc"
)

const decidePolicies = `version: 2
policies:
  mine: {strategy: gcra, limit: 100, period: 24h}
  theirs: {strategy: gcra, limit: 100, period: 24h}
  tokens: {limit: 100, period: 1d, overdraft: true}
  tokens-in-flight: {concurrency: {limit: 1}}
`

// A batchSender sends batches on a Decide stream. All senders use the same sequence ID.
type batchSender struct {
	t      *testing.T
	stream tkcoordv1.Edge_DecideClient
	epochs []uint64
}

var testSequence = bytes.Repeat([]byte{7}, 16)

// newBatchSender opens a stream, and learns the epoch of the caller's sequence.
func newBatchSender(t *testing.T, conn *grpc.ClientConn) *batchSender {
	t.Helper()
	stream, err := tkcoordv1.NewEdgeClient(conn).Decide(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	s := &batchSender{t: t, stream: stream}
	refusal := statusOf(s.send(1, checkItem("mine", "k", 1))[0].Status)
	epoch, err := strconv.ParseUint(reason.Info(refusal).GetMetadata()[reason.EpochKey], 10, 64)
	if err != nil {
		t.Fatalf("the first batch got %v, want an epoch", refusal)
	}
	s.epochs = []uint64{epoch}
	return s
}

func checkItem(policy, key string, cost int64, also ...*tkcoordv1.ChargePart) *tkcoordv1.BatchItem {
	charge := &tkcoordv1.ChargeRequest{Parts: append([]*tkcoordv1.ChargePart{{Policy: policy, Key: key, Cost: cost}}, also...)}
	return &tkcoordv1.BatchItem{Charge: charge}
}

func debitItem(policy string, tokens int64) *tkcoordv1.BatchItem {
	item := checkItem(policy, "", tokens)
	item.Charge.Parts[0].Crossing = true
	return item
}

func (s *batchSender) request(number uint64, items ...*tkcoordv1.BatchItem) *tkcoordv1.DecideRequest {
	for i, item := range items {
		item.Position = uint32(i)
	}
	header := &tkcoordv1.BatchHeader{SequenceId: testSequence, Epochs: s.epochs, Number: number}
	return &tkcoordv1.DecideRequest{Header: header, Items: items, TimeoutMs: time.Minute.Milliseconds()}
}

func (s *batchSender) receive() *tkcoordv1.DecideResponse {
	s.t.Helper()
	res, err := s.stream.Recv()
	if err != nil {
		s.t.Fatal(err)
	}
	return res
}

// send sends a batch that acknowledges all earlier ones, and returns its results by position.
func (s *batchSender) send(number uint64, items ...*tkcoordv1.BatchItem) []*tkcoordv1.BatchResult {
	s.t.Helper()
	_ = s.stream.Send(s.request(number, items...)) // Recv reports any error.
	results := make([]*tkcoordv1.BatchResult, len(items))
	for slices.Contains(results, nil) {
		res := s.receive()
		if err := statusOf(res.Status); err != nil {
			s.t.Fatal(err)
		}
		for _, r := range res.Results {
			results[r.Position] = r
		}
	}
	return results
}

func statusOf(encoded []byte) error {
	var s spb.Status
	if err := proto.Unmarshal(encoded, &s); err != nil {
		return err
	}
	return status.ErrorProto(&s)
}

func TestDecide(t *testing.T) {
	t.Parallel() // The test mostly waits.
	certs := newCertificates(t)
	c := startSecure(t, certs, 2, decidePolicies, nil)
	for _, n := range c.nodes { // One node is the leader, and the other forwards.
		t.Run("errors at "+n.cfg.ID, func(t *testing.T) {
			testItemErrors(t, newBatchSender(t, n.as(certs.of("shop-"+n.cfg.ID, access.Edge, "mine", "tokens*", "missing"))))
		})
	}
	t.Run("malformed", func(t *testing.T) {
		testMalformedBatches(t, newBatchSender(t, c.follower().as(certs.of("odd", access.Edge))))
	})
	t.Run("scope", func(t *testing.T) {
		testSequenceScope(t, c.leader().as(certs.of("ann", access.Edge)), c.follower().as(certs.of("ann", access.Edge)),
			c.follower().as(certs.of("eve", access.Edge)))
	})
}

// An error affects only its own item.
func testItemErrors(t *testing.T, s *batchSender) {
	reservation := checkItem("mine", "k", 1)
	reservation.Charge.Reservation = &tkcoordv1.ReservationTerms{}
	cases := []struct {
		item *tkcoordv1.BatchItem
		want codes.Code
	}{
		{checkItem("mine", "k", 1), codes.OK},
		{checkItem("theirs", "k", 1), codes.PermissionDenied},
		{checkItem("mine", "k", 1, &tkcoordv1.ChargePart{Policy: "theirs"}), codes.PermissionDenied},
		{debitItem("theirs", 1), codes.PermissionDenied},
		{checkItem("missing", "k", 1), codes.NotFound},
		{checkItem("tokens-in-flight", "k", 1), codes.Unimplemented},
		{debitItem("tokens", 1<<62), codes.InvalidArgument},
		{checkItem("mine", "k", 1, &tkcoordv1.ChargePart{Policy: "mine", Cost: 1 << 62}), codes.InvalidArgument},
		{checkItem("mine", strings.Repeat("long", 200_000), 1), codes.OK},
		{checkItem("mine", "\x00", 1, &tkcoordv1.ChargePart{Policy: "mine"}), codes.OK},
		{debitItem("tokens", 1), codes.OK},
		{reservation, codes.InvalidArgument},
	}
	var items []*tkcoordv1.BatchItem
	for _, c := range cases {
		items = append(items, c.item)
	}
	for i, r := range s.send(2, items...) {
		if err := statusOf(r.Status); status.Code(err) != cases[i].want || r.Response.GetDecision().GetAllowed() != (err == nil) {
			t.Errorf("item %d: %v, %v, want %v", i, r.Response.GetDecision(), err, cases[i].want)
		}
	}
}

// A malformed batch is refused without ending the stream.
func testMalformedBatches(t *testing.T, s *batchSender) {
	for name, damage := range map[string]func(*tkcoordv1.DecideRequest){
		"no header":         func(r *tkcoordv1.DecideRequest) { r.Header = nil },
		"short sequence":    func(r *tkcoordv1.DecideRequest) { r.Header.SequenceId = []byte{1} },
		"no number":         func(r *tkcoordv1.DecideRequest) { r.Header.Number = 0 },
		"later batch":       func(r *tkcoordv1.DecideRequest) { r.Header.Unacknowledged = []uint64{9} },
		"many epochs":       func(r *tkcoordv1.DecideRequest) { r.Header.Epochs = make([]uint64, 100) },
		"repeated position": func(r *tkcoordv1.DecideRequest) { r.Items[1].Position = 0 },
		"high position":     func(r *tkcoordv1.DecideRequest) { r.Items[1].Position = 1 << 31 },
		"empty item":        func(r *tkcoordv1.DecideRequest) { r.Items[1].Charge = nil },
		"other cluster":     func(r *tkcoordv1.DecideRequest) { r.ClusterId = "other" },
	} {
		req := s.request(2, checkItem("mine", "odd", 1), checkItem("mine", "odd", 1))
		damage(req)
		_ = s.stream.Send(req) // Recv reports any error.
		if res := s.receive(); statusOf(res.Status) == nil || len(res.Results) > 0 {
			t.Errorf("%s: %v, want a refusal", name, res)
		}
	}
	if d := s.send(2, checkItem("mine", "odd", 1))[0].Response.GetDecision(); d.GetRemaining() != 99 {
		t.Errorf("afterwards: %v, want the first charge", d)
	}
}

// A caller that knows another caller's sequence ID and epoch can neither read its decisions, nor
// acknowledge its batches, nor end its sequence. The owner finds its decision at any node.
func testSequenceScope(t *testing.T, ann, annElsewhere, eve *grpc.ClientConn) {
	owner, thief := newBatchSender(t, ann), newBatchSender(t, eve)
	first := owner.send(2, checkItem("mine", "ann", 1))[0]
	for _, epochs := range [][]uint64{thief.epochs, owner.epochs} {
		thief.epochs = epochs
		if r := thief.send(2, checkItem("mine", "ann", 1))[0]; r.Index == first.Index {
			t.Errorf("another caller got the stored decision %v", r)
		}
		thief.send(3, checkItem("mine", "eve", 1))
	}
	end := &tkcoordv1.EndSequenceRequest{SequenceId: testSequence, Epochs: owner.epochs}
	_, err := whenAvailable(t, func() (any, error) { return tkcoordv1.NewEdgeClient(eve).EndSequence(t.Context(), end) })
	expectCode(t, "EndSequence by another caller", err, codes.OK)
	if again := newBatchSender(t, annElsewhere).send(2, checkItem("mine", "ann", 1))[0]; !proto.Equal(again, first) {
		t.Errorf("the retry got %v, want %v", again, first)
	}
}

func TestDecideEndsWithItsToken(t *testing.T) {
	t.Parallel() // The test mostly waits.
	path := filepath.Join(t.TempDir(), "callers.yaml")
	const nodes = "- {name: nodes, role: node, token: nodes-0123456789}\n"
	if err := os.WriteFile(path, []byte(nodes+"- {name: shop, role: edge, token: shop-0123456789a}\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	callers, err := access.OpenCallers(path, slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	n := startNodes(t, 1, decidePolicies, func(c *server.Config) { c.Callers = callers }).leader()
	conn, err := grpc.NewClient("passthrough:///"+n.cfg.GRPCAddress, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithPerRPCCredentials(secretfile.FixedToken("shop-0123456789a")))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	s := newBatchSender(t, conn)
	if err := os.WriteFile(path, []byte(nodes), 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := s.stream.Recv(); reason.Of(err) != reason.Reconnect && status.Code(err) != codes.Unauthenticated {
		t.Errorf("the idle stream ended with %v, want that its credentials have changed", err)
	}
	if err := callEmpty(t, conn, tkcoordv1.Edge_Decide_FullMethodName); status.Code(err) != codes.Unauthenticated {
		t.Errorf("a new stream got %v, want Unauthenticated", err)
	}
}

// openEdge returns an SDK client of the server at address, which is closed with the test.
func openEdge(t testing.TB, address string) *edge.Edge {
	cfg := edge.DefaultConfig()
	cfg.Addresses, cfg.Logger = []string{address}, slog.New(slog.DiscardHandler)
	cfg.AttemptTimeout, cfg.UnavailableAfter = time.Minute, time.Minute // The machine may be busy.
	e, err := edge.Open(t.Context(), cfg)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(e.Abandon)
	return e
}

// recordSpans returns a provider of tracers, and the recorder of their spans.
func recordSpans() (trace.TracerProvider, *tracetest.SpanRecorder) {
	made := tracetest.NewSpanRecorder()
	return sdktrace.NewTracerProvider(sdktrace.WithSpanProcessor(made)), made
}

// Each check of the SDK gets a span in its own caller's trace, with the span of its proposal below it.
func TestDecideIsTraced(t *testing.T) {
	t.Parallel() // The test mostly waits.
	provider, made := recordSpans()
	cfg := newCore(t, startNodes(t, 1, decidePolicies, nil).leader().Server, func(c *route.Config) { c.Traces = tracing.New(provider) })
	cfg.Listener = must(net.Listen("tcp", "127.0.0.1:0"))
	var serving sync.WaitGroup
	serving.Go(func() { _ = rpc.NewServer(cfg).Run(t.Context(), 0) }) // A failure shows as missing spans.
	t.Cleanup(serving.Wait)
	e := openEdge(t, cfg.Listener.Addr().String())
	e.Limiter("mine").Allow(t.Context(), "k", 1) // The edge learns its epoch.
	for range 2 {
		ctx, caller := provider.Tracer("test").Start(context.Background(), "caller")
		e.Limiter("mine").Allow(ctx, "k", 1)
		child := func(parent trace.SpanContext, name, text string) trace.SpanContext {
			hasText := func(a attribute.KeyValue) bool { return strings.HasPrefix(string(a.Key)+"="+a.Value.String(), text) }
			for _, s := range made.Ended() {
				if s.Parent().SpanID() == parent.SpanID() && s.Name() == name && slices.ContainsFunc(s.Attributes(), hasText) {
					return s.SpanContext()
				}
			}
			t.Fatalf("no span %s with %s", name, text)
			return trace.SpanContext{}
		}
		check := child(caller.SpanContext(), "throttlekit.v1.RateLimiter/Check", "throttlekit.allowed=true")
		if child(check, "tkcoord.propose", "tkcoord.log.index").TraceID() != caller.SpanContext().TraceID() {
			t.Error("the proposal is in another trace")
		}
	}
}

// In BenchmarkDecide, one iteration is a strict check by one of 64 callers of one edge, over 10,000 keys.
// The allocations include those of the edge and of three nodes.
func BenchmarkDecide(b *testing.B) {
	leader := startNodes(b, 3, "version: 2\npolicies: {p: {strategy: gcra, limit: 1000000, period: 1s}}", nil).leader()
	l, keys := openEdge(b, leader.cfg.GRPCAddress).Limiter("p"), make([]string, 10_000)
	for i := range keys {
		keys[i] = strconv.Itoa(i)
	}
	var next atomic.Int64
	var callers sync.WaitGroup
	firstIndex := leader.node.Status().LastIndex
	b.ReportAllocs()
	b.ResetTimer()
	for range 64 {
		callers.Go(func() {
			for i := next.Add(1); i <= int64(b.N); i = next.Add(1) {
				if d, err := l.Check(b.Context(), keys[i%int64(len(keys))], 1); err != nil || !d.Allowed {
					b.Errorf("Check = %+v, %v", d, err)
				}
			}
		})
	}
	callers.Wait()
	b.StopTimer()
	b.ReportMetric(float64(b.N)/float64(leader.node.Status().LastIndex-firstIndex), "checks/entry")
}
