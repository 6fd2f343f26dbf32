package server_test

import (
	"encoding/binary"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/server/guard"
)

// The tests in this file bound the requests and responses that gRPC buffers for a caller.

// A caller gains no memory by spreading its requests over connections.
func TestIncompleteRequestsCountAgainstTheirCaller(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const requestBytes = 2 << 20
		test := newStrangersTest(t, "tokens", 1, func(cfg *server.Config) { cfg.Limits.RequestBytes = requestBytes })
		h := test.newHost(1)
		begin := http2Preface + frame(settingsFrame, 0, 0, "") + headers(1, throttlekitv1.RateLimiter_Check_FullMethodName,
			"content-type", "application/grpc", "authorization", "Bearer token-of-the-shop")
		kibibyte := frame(dataFrame, 0, 1, strings.Repeat("x", 1<<10))
		incomplete := frame(dataFrame, 0, 1, "\x00\x00\x10\x00\x00") + strings.Repeat(kibibyte, 130)
		for range 2 * requestBytes / len(incomplete) {
			send(begin + incomplete)(h.connect(test.config.GRPCAddress))
			time.Sleep(100 * time.Millisecond)
		}
		if s := test.bound("request_bytes"); s.Largest != "shop" || s.LargestHeld != s.Used || s.Used < requestBytes/2 {
			t.Errorf("the incomplete requests of shop take %+v", s)
		}
		if err := test.checkAs(h.connectGRPC(test.config.GRPCAddress), "bank"); err != nil {
			t.Error(err)
		}
	})
}

// unreadCall returns the frames that begin a call of the shop with the given requests. A unary call is complete, and asks
// for a compressed response.
func unreadCall(stream int, method string, isUnary bool, requests ...proto.Message) string {
	pairs := []string{"content-type", "application/grpc", "authorization", "Bearer token-of-the-shop"}
	if isUnary {
		pairs = append(pairs, "grpc-encoding", "gzip")
	}
	frames := headers(stream, method, pairs...)
	for _, req := range requests {
		encoded, _ := proto.Marshal(req) // The requests of the tests are valid.
		frames += frame(dataFrame, 0, stream, string(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(encoded))))+string(encoded))
	}
	if isUnary {
		frames += frame(dataFrame, endStream, stream, "")
	}
	return frames
}

// Responses that a client does not take count against its caller, and a client with too many loses its connection.
func TestUnreadResponsesCountAgainstTheirCaller(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const requestBytes = 2 << 20
		test := newStrangersTest(t, "tokens", 1, func(cfg *server.Config) { cfg.Limits.RequestBytes = requestBytes })
		h, noWindow := test.newHost(1), http2Preface+frame(settingsFrame, 0, 0, "\x00\x04\x00\x00\x00\x00")
		for _, tt := range []struct {
			address, method string
			isUnary         bool
			request         proto.Message
		}{
			{test.config.GRPCAddress, throttlekitv1.RateLimiter_Peek_FullMethodName, true, &throttlekitv1.PeekRequest{Policy: "api"}},
			{test.config.GRPCAddress, tkcoordv1.Edge_Decide_FullMethodName, false, &tkcoordv1.DecideRequest{}},
			{test.config.Envoy.Address, envoyv1.ShouldRateLimit, true, &envoyv1.RateLimitRequest{
				Domain: "d", Descriptors: []*envoyv1.Descriptor{{Entries: []*envoyv1.Entry{{Key: "k"}}}},
			}},
		} {
			conn, stream := h.connect(tt.address), 1
			send(noWindow)(conn)
			call := func(n int) {
				for range n {
					send(unreadCall(stream, tt.method, tt.isUnary, tt.request))(conn)
					stream += 2
					synctest.Wait()
				}
				time.Sleep(500 * time.Millisecond)
			}
			const few = 50
			call(few)
			if s := test.bound("request_bytes"); s.Largest != "shop" || !isOpen(conn) {
				t.Errorf("%s: after a few calls, the memory is %+v, and the connection is open: %v", tt.method, s, isOpen(conn))
			}
			for id := 1; id < stream; id += 2 {
				send(frame(resetFrame, 0, id, "\x00\x00\x00\x08"))(conn)
			}
			if s := test.bound("request_bytes"); s.Used != 0 {
				t.Errorf("%s: after the calls were canceled, the memory is %+v", tt.method, s)
			}
			call(requestBytes >> 10)
			if s := test.bound("request_bytes"); s.Used != 0 || isOpen(conn) {
				t.Errorf("%s: after many calls, the memory is %+v, and the connection is open: %v", tt.method, s, isOpen(conn))
			}
		}

		// A client that takes its responses is never charged for them.
		conn := test.cluster.Conn()
		for range requestBytes >> 10 {
			if _, err := grpc_health_v1.NewHealthClient(conn).Check(test.as("shop"), nil, grpc.UseCompressor(gzip.Name)); err != nil {
				t.Fatal(err)
			}
		}
		if s := test.bound("request_bytes"); s.Used != 0 {
			t.Errorf("after all responses were taken, the memory is %+v", s)
		}
	})
}

// A handler that waits to send reads no more, so its stream counts for the request that it holds, and for those that follow.
func TestStalledStreamCountsAgainstItsCaller(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		test := newStrangersTest(t, "tokens", 1)
		refused := slices.Repeat([]proto.Message{&tkcoordv1.DecideRequest{}}, 2000)
		conn := test.newHost(1).connect(test.config.GRPCAddress)
		send(http2Preface + frame(settingsFrame, 0, 0, "\x00\x04\x00\x00\x00\x00") +
			unreadCall(1, tkcoordv1.Edge_Decide_FullMethodName, false, refused...))(conn)
		time.Sleep(time.Second)
		stalled := test.bound("request_bytes")
		if stalled.Largest != "shop" || stalled.Used < guard.StalledStreamBytes {
			t.Errorf("the memory is %+v", stalled)
		}

		const frames, frameSize = 64, 10_000
		send(strings.Repeat(frame(dataFrame, 0, 1, strings.Repeat(emptyMessage, frameSize/len(emptyMessage))), frames) +
			frame(dataFrame, endStream, 1, ""))(conn)
		if s := test.bound("request_bytes"); s.Used-stalled.Used < frames*frameSize*8/10 {
			t.Errorf("%d bytes of unread requests take %d", frames*frameSize, s.Used-stalled.Used)
		}
		send(frame(resetFrame, 0, 1, "\x00\x00\x00\x08"))(conn)
		if s := test.bound("request_bytes"); s.Used != 0 {
			t.Errorf("after the stream was canceled, the memory is %+v", s)
		}
	})
}

// The requests of a stream count only until its handler has read them.
func TestReadRequestsOfAStreamAreReleased(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		test := newStrangersTest(t, "tokens", 1)
		edges := tkcoordv1.NewEdgeClient(test.cluster.Conn())
		exchange := func(stream tkcoordv1.Edge_DecideClient) error {
			_ = stream.Send(&tkcoordv1.DecideRequest{ClusterId: strings.Repeat("x", 50_000)}) // Recv returns the status.
			_, err := stream.Recv()
			return err
		}
		stream, err := edges.Decide(test.as("shop"))
		for i := 0; i < 100 && err == nil; i++ {
			err = exchange(stream)
		}
		if s := test.bound("request_bytes"); s.Used != 0 || err != nil {
			t.Errorf("the memory is %+v, and the stream has the error %v", s, err)
		}
		compressed, err := edges.Decide(test.as("shop"), grpc.UseCompressor(gzip.Name))
		if err == nil {
			err = exchange(compressed)
		}
		if status.Code(err) != codes.Unimplemented {
			t.Errorf("a compressed stream has the error %v", err)
		}
	})
}
