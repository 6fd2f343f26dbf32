package service

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"reflect"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/testing/memnet"
	"github.com/tkcoord/tkcoord/policy/strategy"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/monitor"
	"github.com/tkcoord/tkcoord/server/route"
)

var denied = strategy.Decision{Limit: 10, ResetAt: 99, RetryAfter: 7}

// An observed is a node that serves Observe.
type observed struct {
	observedNode
	hub *monitor.Hub
}

// onVirtualHost runs test on virtual time with an in-memory network of one host, so that a node
// exceeds reportTimeout only if it does not respond.
func onVirtualHost(t *testing.T, test func(t *testing.T, host *memnet.Host)) {
	synctest.Test(t, func(t *testing.T) { test(t, memnet.New(memnet.Config{}).NewHost("127.0.0.1")) })
}

// listenOn listens on a free port of host, other than port 1, until the test ends.
func listenOn(t *testing.T, host *memnet.Host) net.Listener {
	for port := 2; ; port++ {
		if l, err := host.Listen(fmt.Sprint("127.0.0.1:", port)); err == nil {
			t.Cleanup(func() { _ = l.Close() })
			return l
		}
	}
}

// observe starts an Observe service that requires the given secret.
func observe(t *testing.T, host *memnet.Host, name, secret string) observed {
	t.Helper()
	l := listenOn(t, host)
	hub := monitor.New(monitor.Config{Now: func() int64 { return 60_500 }})
	// The interceptors take the place of package guard.
	authorize := func(ctx context.Context) context.Context {
		call := new(incoming.Call)
		if got := metadata.ValueFromIncomingContext(ctx, reason.MonitorSecretHeader); !slices.Contains(got, secret) {
			call.KeysRefusal = status.Error(codes.Unauthenticated, "monitor: no secret")
		}
		return incoming.NewContext(ctx, call)
	}
	s := grpc.NewServer(grpc.WaitForHandlers(true),
		grpc.UnaryInterceptor(func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (any, error) {
			return handle(authorize(ctx), req)
		}),
		grpc.StreamInterceptor(func(service any, stream grpc.ServerStream, _ *grpc.StreamServerInfo, handle grpc.StreamHandler) error {
			return handle(service, authorizedStream{stream, authorize(stream.Context())})
		}))
	tkcoordv1.RegisterObserveServer(s, &Observe{node: name, hub: hub, drain: make(chan struct{})})
	go func() { _ = s.Serve(l) }() // until Stop
	t.Cleanup(s.Stop)
	return observed{observedNode{name, l.Addr().String()}, hub}
}

// An authorizedStream is a stream whose context carries an incoming.Call.
type authorizedStream struct {
	grpc.ServerStream
	ctx context.Context
}

func (s authorizedStream) Context() context.Context { return s.ctx }

func newClusterObserver(t *testing.T, host *memnet.Host, list ...observedNode) *clusterObserver {
	f := route.NewForwarder(nil, insecure.NewCredentials(), host.Dial)
	t.Cleanup(func() { _ = f.Close() })
	return &clusterObserver{
		list: func() []observedNode { return list }, forwarder: f, log: slog.New(slog.DiscardHandler),
		secrets: func() []string { return []string{"s3cret"} },
	}
}

// collect returns the reports of the nodes that respond, and lists every other node with the
// reason, before the caller's deadline.
func TestCollect(t *testing.T) {
	onVirtualHost(t, func(t *testing.T, host *memnet.Host) {
		a, b := observe(t, host, "a", "s3cret"), observe(t, host, "b", "s3cret")
		stranger, other := observe(t, host, "stranger", "s3cret"), observe(t, host, "other", "another secret")
		mute := listenOn(t, host) // This listener accepts connections and never responds.
		a.hub.RecordDecision("p", "gcra", "k", 1, denied, time.Millisecond)
		b.hub.RecordDecision("p", "gcra", "k", 1, denied, time.Millisecond)
		s := newClusterObserver(t, host, a.observedNode, b.observedNode, observedNode{"mute", mute.Addr().String()},
			observedNode{"down", "127.0.0.1:1"}, observedNode{"lost", ""},
			observedNode{"renamed", stranger.address}, other.observedNode)
		ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
		defer cancel()
		responses, missing := s.fetchAll(ctx, &tkcoordv1.ReportRequest{})
		reports := reportsFromWire(responses)
		if ctx.Err() != nil {
			t.Error("the caller's deadline passed")
		}
		all := monitor.Merge(reports...)
		if len(reports) != 2 || all.Policies[0].Denied != 2 || all.Denials[1].Node != "b" {
			t.Errorf("got reports %+v", reports)
		}
		want := map[string]string{
			"mute": "", "down": "connection refused", "lost": "its address is not known", "renamed": `node "stranger" answers`,
			"other": "monitor: no secret",
		}
		for _, m := range missing {
			if text, ok := want[m.Node]; !ok || m.Error == "" || !strings.Contains(m.Error, text) {
				t.Errorf("missing %+v, want %q", m, text)
			}
			delete(want, m.Node)
		}
		for n := range want {
			t.Errorf("%s is not named as missing", n)
		}
	})
}

// A node that does not reveal its keys to another node still reports its counts.
func TestTrafficWithoutKeys(t *testing.T) {
	onVirtualHost(t, func(t *testing.T, host *memnet.Host) {
		for secret, wantKeys := range map[string]int{"s3cret": 1, "another secret": 0} {
			a := observe(t, host, "a", secret)
			a.hub.RecordDecision("p", "gcra", "k", 1, denied, time.Millisecond)
			req := &tkcoordv1.ReportRequest{Traffic: &tkcoordv1.TrafficQuery{Policy: "p", Keys: true}}
			res, err := newClusterObserver(t, host).fetchReport(t.Context(), a.observedNode, req)
			if got := res.GetTraffic(); err != nil || len(got.GetIntervals()) == 0 || len(got.GetTopDenied().GetKeys()) != wantKeys {
				t.Errorf("%s: got %v and %v, want counts and %d keys", secret, got, err, wantKeys)
			}
		}
	})
}

// watch delivers the denials of other nodes for the requested policy, starting when it subscribes,
// and returns when its context ends.
func TestWatchOtherNodes(t *testing.T) {
	onVirtualHost(t, func(t *testing.T, host *memnet.Host) {
		a, b := observe(t, host, "a", "s3cret"), observe(t, host, "b", "s3cret")
		s := newClusterObserver(t, host, a.observedNode, b.observedNode, observedNode{"down", "127.0.0.1:1"})
		ctx, cancel := context.WithCancel(t.Context())
		out, listening, ended := make(chan monitor.Denial, 10), make(chan struct{}), make(chan struct{})
		a.hub.RecordDecision("p", "gcra", "before", 1, denied, 0)
		go func() {
			defer close(ended)
			s.watch(ctx, "p", out, func() { close(listening) })
		}()
		<-listening
		a.hub.RecordDecision("p", "gcra", "x", 1, denied, 0)
		a.hub.RecordDecision("q", "gcra", "y", 1, denied, 0)
		b.hub.RecordAdmission(monitor.Admission{Policy: "p", Key: "z", Lane: monitor.Rate, Decision: denied})
		got := map[string]monitor.Denial{}
		for range 2 {
			d := <-out
			got[d.Key] = d
		}
		if x := got["x"]; x != (monitor.Denial{At: 60_500, Policy: "p", Key: "x", Decision: denied, Node: "a"}) {
			t.Errorf("%+v", x)
		}
		if z := got["z"]; z.Node != "b" || z.Lane != monitor.Rate {
			t.Errorf("%+v", z)
		}
		cancel()
		<-ended
		if len(out) != 0 {
			t.Errorf("and %+v", <-out)
		}
	})
}

// watch picks up nodes that join after it has started.
func TestWatchFollowsMembers(t *testing.T) {
	onVirtualHost(t, func(t *testing.T, host *memnet.Host) {
		a, b := observe(t, host, "a", "s3cret"), observe(t, host, "b", "s3cret")
		var now atomic.Pointer[[]observedNode]
		now.Store(&[]observedNode{a.observedNode})
		s := newClusterObserver(t, host)
		s.list = func() []observedNode { return *now.Load() }
		ctx, cancel := context.WithCancel(t.Context())
		out, ended := make(chan monitor.Denial, 1), make(chan struct{})
		go func() {
			defer close(ended)
			s.watch(ctx, "", out, func() {})
		}()
		from := func(o observed) {
			for {
				o.hub.RecordDecision("p", "gcra", "k", 1, denied, 0)
				select {
				case d := <-out:
					if d.Node == o.name {
						return
					}
				case <-time.After(10 * time.Millisecond):
					// The stream is not open yet, so record another denial.
				}
			}
		}
		from(a)
		now.Store(&[]observedNode{b.observedNode})
		from(b)
		cancel()
		<-ended
	})
}

// A report survives a round trip through its wire format.
func TestReportWire(t *testing.T) {
	h := monitor.New(monitor.Config{Now: func() int64 { return 60_500 }})
	for i := range 30 {
		h.RecordDecision("p", "gcra", fmt.Sprint("k", i%12), 1, strategy.Decision{Allowed: i%2 == 0, Limit: 10, Remaining: int64(i)},
			time.Duration(i)*time.Millisecond)
		h.RecordAdmission(monitor.Admission{Policy: "a", Key: "k", Lane: monitor.Lanes[i%4], Decision: denied, Strategy: "quota"})
	}
	want := h.Report("n")
	for i := range want.Denials {
		want.Denials[i].Node = "n"
	}
	if got := reportFromWire("n", wireReport(&want)); !reflect.DeepEqual(got, want) {
		t.Errorf("got  %+v\nwant %+v", got, want)
	}
}

// A malformed or oversized report from another node is truncated to the bounds.
func TestReportBounds(t *testing.T) {
	in := &tkcoordv1.ReportResponse{Denials: make([]*tkcoordv1.ObservedDenial, 1000)}
	for i := range 2000 {
		in.Policies = append(in.Policies, &tkcoordv1.ObservedPolicy{
			Name: fmt.Sprint(i), DeniedByLane: make([]int64, 9), TopDeniedByLane: make([]*tkcoordv1.KeyRanking, 9),
			LatenciesMs: make([]float64, 1000),
		})
	}
	in.Policies[0] = nil
	got := reportFromWire("n", in)
	if len(got.Policies) != monitor.MaxPolicies+1 || len(got.Policies[1].Latency) != monitor.MaxLatencySamples ||
		len(got.Denials) != monitor.MaxRecentDenials {
		t.Errorf("%d policies, %d samples, %d denials", len(got.Policies), len(got.Policies[1].Latency), len(got.Denials))
	}
}

// If the policies do not fit into one message, the least busy ones are omitted and the snapshot has
// a warning.
func TestLargeSnapshot(t *testing.T) {
	t.Parallel() // The test mostly waits.
	v := monitor.View{Node: "n"}
	for i := range 10_000 {
		v.Policies = append(v.Policies, monitor.ConfiguredPolicy{Name: fmt.Sprintf("%s%05d", strings.Repeat("x", 200), i)})
	}
	busy := v.Policies[7777].Name
	h := monitor.New(monitor.Config{Now: func() int64 { return 5 }})
	h.RecordDecision(busy, "gcra", "k", 1, denied, 0)
	s := monitor.NewSnapshot(v, []monitor.Report{h.Report("n")})
	out, err := wireSnapshot(&s)
	if err != nil {
		t.Fatal(err)
	}
	n := len(out.Policies)
	if n < 1000 || n >= 10_000 || s.Meta.OmittedPolicies != 10_000-n || len(s.Meta.Warnings) != 1 ||
		!strings.Contains(out.RawJson, fmt.Sprint(10_000-n, " policies are left out")) {
		t.Errorf("%d policies, %d left out, warnings %q", n, s.Meta.OmittedPolicies, s.Meta.Warnings)
	}
	if !slices.ContainsFunc(s.Policies, func(p monitor.PolicyView) bool { return p.Name == busy }) {
		t.Error("the one that is busy was left out")
	}
}

// A snapshot stays within maxSnapshotBytes even if it is too large for reasons other than its
// policies.
func TestSnapshotSizeBound(t *testing.T) {
	var view monitor.View
	for i := range 10_000 {
		name := fmt.Sprintf("%s%05d", strings.Repeat("x", 250), i)
		view.Policies = append(view.Policies, monitor.ConfiguredPolicy{Name: name, Kind: monitor.Admitter})
		view.ConcurrencyLimits = append(view.ConcurrencyLimits, monitor.ConcurrencyLimit{Name: name})
	}
	s := monitor.NewSnapshot(view, nil)
	out, err := wireSnapshot(&s)
	if err != nil {
		t.Fatal(err)
	}
	sameName := func(p *throttlekitv1.PolicySummary, l *throttlekitv1.GuardSummary) bool { return p.Name == l.Name }
	size := proto.Size(out)
	if size > maxSnapshotBytes || len(out.Policies) < 1000 || !slices.EqualFunc(out.Policies, out.Guards, sameName) {
		t.Errorf("%d bytes, %d policies, %d concurrency limits; want many policies, each with its limit",
			size, len(out.Policies), len(out.Guards))
	}

	s = monitor.NewSnapshot(monitor.View{Node: strings.Repeat("x", maxSnapshotBytes), Policies: view.Policies[:1]}, nil)
	if out, err := wireSnapshot(&s); err == nil {
		t.Errorf("a snapshot that cannot fit was converted to %d bytes, want an error", proto.Size(out))
	}
}
