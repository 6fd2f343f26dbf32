package envoy

import (
	"bytes"
	"context"
	"net"
	"slices"
	"testing"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/internal/rpclimit"
	"github.com/tkcoord/tkcoord/internal/testing/fakecluster"
	"github.com/tkcoord/tkcoord/server/admission"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
)

// The largest legitimate messages are within the limits, and messages that only expand are not.
func TestMessagesAreBounded(t *testing.T) {
	repeat := func(m proto.Message, n int) []byte {
		data, err := proto.Marshal(m)
		if err != nil {
			t.Fatal(err)
		}
		return bytes.Repeat(data, n)
	}
	request := func(entries int, e *envoyv1.Entry) proto.Message {
		return &envoyv1.RateLimitRequest{Descriptors: []*envoyv1.Descriptor{{Entries: slices.Repeat([]*envoyv1.Entry{e}, entries)}}}
	}
	report := func(id map[string][]byte) proto.Message {
		usage := &envoyv1.Usage{BucketId: &envoyv1.BucketId{Bucket: id}, TimeElapsed: &durationpb.Duration{Seconds: 5}}
		return &envoyv1.UsageReports{BucketQuotaUsages: []*envoyv1.Usage{usage}}
	}
	shortID := map[string][]byte{"policy": []byte("p"), "key": []byte("123")}
	for _, c := range []struct {
		name     string
		data     []byte
		into     proto.Message
		limit    rpclimit.Limit
		accepted bool
	}{
		{"largest request", repeat(request(64, &envoyv1.Entry{Key: "plan", Value: []byte("gold")}), maxDescriptors),
			new(envoyv1.RateLimitRequest), requestLimit, true},
		{"empty entries", repeat(request(1000, &envoyv1.Entry{}), 500), new(envoyv1.RateLimitRequest), requestLimit, false},
		{"short bucket ids", repeat(report(shortID), 1<<16), new(envoyv1.UsageReports), reportLimit, true},
		{"empty usages", bytes.Repeat([]byte{0x12, 0}, 1<<19), new(envoyv1.UsageReports), reportLimit, false},
		{"empty bucket ids", repeat(report(map[string][]byte{"": nil}), 1<<16), new(envoyv1.UsageReports), reportLimit, false},
	} {
		if err := rpclimit.Unmarshal(c.data, c.into, c.limit(len(c.data))); (err == nil) != c.accepted {
			t.Errorf("%s: got %v, want accepted: %v", c.name, err, c.accepted)
		}
	}
}

// A stream takes a large report, and ends while it is idle when the guard cancels its context.
func TestWithdrawnCaller(t *testing.T) {
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	withdrawn, withdraw := context.WithCancel(t.Context())
	defer withdraw()
	n := startNode(t, fakecluster.FromFile(t, rules), "n")
	n.cfg.GuardStream = func(stream grpc.ServerStream, _ string, handler func(grpc.ServerStream) error) error {
		_ = handler(streamWithContext{stream, withdrawn})
		return status.Error(codes.Unauthenticated, "the token was withdrawn")
	}
	l, err := net.Listen("tcp", "127.0.0.1:0")
	must(err)
	go n.Run(t.Context(), l)
	conn, err := grpc.NewClient(l.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	must(err)
	defer conn.Close()
	s, err := conn.NewStream(t.Context(), &grpc.StreamDesc{ServerStreams: true, ClientStreams: true}, envoyv1.StreamQuotas)
	must(err)
	report := &envoyv1.UsageReports{
		BucketQuotaUsages: []*envoyv1.Usage{
			{BucketId: &envoyv1.BucketId{Bucket: map[string][]byte{"key": bytes.Repeat([]byte("a"), 3<<20)}}},
		},
	}
	var res envoyv1.QuotaResponse
	must(s.SendMsg(report))
	must(s.RecvMsg(&res))
	if res.BucketAction[0].AbandonAction == nil {
		t.Error("a bucket with so long an id was not abandoned")
	}
	withdraw()
	if err := s.RecvMsg(&res); status.Code(err) != codes.Unauthenticated {
		t.Errorf("the stream goes on: %v", err)
	}
}

type streamWithContext struct {
	grpc.ServerStream
	ctx context.Context
}

func (s streamWithContext) Context() context.Context { return s.ctx }

// An overloaded node sheds the calls of normal priority, and a shed settlement would leave its permits taken.
func TestSettlementsHaveHighPriority(t *testing.T) {
	const policies = "version: 2\npolicies: {p: {limit: 9, period: 1h}}\ndomains: {d: {k: {policy: p, hold: 1m}}}"
	n := startNode(t, fakecluster.FromFile(t, policies), "n")
	if _, isScreened := n.classify(t.Context(), envoyv1.ShouldRateLimit); isScreened {
		t.Error("calls are shed by their headers, which do not show a settlement")
	}
	for text, want := range map[string]admission.Priority{
		"k=a +1 tkcoord.hold=id~1": admission.High, "k=a +1 tkcoord.hold=none": admission.Normal, "k=tkcoord.hold~1": admission.Normal,
		"k=FORGED": admission.Normal, "k=FORGED tkcoord.hold=id~1": admission.High,
	} {
		req := request(text)
		// A client chooses the values of entries, and can make one look like the entry of a hold.
		if entry := req.Descriptors[0].Entries[0]; string(entry.Value) == "FORGED" {
			entry.Value, _ = proto.Marshal(request("tkcoord.hold=forged~1"))
		}
		encoded, _ := proto.Marshal(req)
		call := n.cfg.Gate.NewCall(t.Context(), "envoy", admission.Normal)
		if err := (holdAdmitter{call}).Admit(encoded); err != nil || n.cfg.Gate.Stats(want).InProgress == 0 {
			t.Errorf("%s: got %v, want the priority %v", text, err, want)
		}
		call.Finish()
	}
}
