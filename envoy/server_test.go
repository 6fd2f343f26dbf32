package envoy

import (
	"bytes"
	"context"
	"net"
	"sync/atomic"
	"testing"

	"github.com/tkcoord/tkcoord/access"
	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/envoy/internal/clustertest"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/status"
)

func TestMessagesAreBounded(t *testing.T) {
	empty := mem.BufferSlice{mem.SliceBuffer(bytes.Repeat([]byte{0x12, 0}, 1<<20))} // descriptors, or usages
	for _, m := range []any{new(envoyv1.RateLimitRequest), new(envoyv1.UsageReports)} {
		if (boundedCodec{}).Unmarshal(empty, m) == nil {
			t.Errorf("%T was read", m)
		}
	}
}

// A stream takes a large report, and ends when its caller's token is withdrawn.
func TestWithdrawnCaller(t *testing.T) {
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	var withdrawn atomic.Bool
	n := startNode(t, clustertest.New(t, rules), "n")
	n.cfg.Authorize = func(context.Context, string, string) (*access.Identity, error) {
		if withdrawn.Load() {
			return nil, status.Error(codes.Unauthenticated, "no")
		}
		return new(access.Identity), nil
	}
	l, err := net.Listen("tcp", "127.0.0.1:0")
	must(err)
	go n.Run(t.Context(), l)
	conn, err := grpc.NewClient(l.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	must(err)
	defer conn.Close()
	s, err := conn.NewStream(t.Context(), &grpc.StreamDesc{ServerStreams: true, ClientStreams: true}, envoyv1.StreamQuotas)
	must(err)
	report := &envoyv1.UsageReports{BucketQuotaUsages: []*envoyv1.Usage{{BucketId: &envoyv1.BucketId{Bucket: map[string][]byte{"key": bytes.Repeat([]byte("a"), 3<<20)}}}}}
	var res envoyv1.QuotaResponse
	must(s.SendMsg(report))
	must(s.RecvMsg(&res))
	if res.BucketAction[0].AbandonAction == nil {
		t.Error("a bucket with so long an id was not abandoned")
	}
	withdrawn.Store(true)
	must(s.SendMsg(report))
	if err := s.RecvMsg(&res); status.Code(err) != codes.Unauthenticated {
		t.Errorf("the stream goes on: %v", err)
	}
}
