package server_test

import (
	"encoding/binary"
	"io"
	"net"
	"runtime"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/reflection/grpc_reflection_v1"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/internal/security/preauth"
	"github.com/tkcoord/tkcoord/server/admission"
)

// These are the frame types and flags of HTTP/2 that the tests send.
const (
	dataFrame, headersFrame, resetFrame, settingsFrame, pingFrame, continuationFrame = 0, 1, 3, 4, 6, 9
	endStream, padded, endHeaders                                                    = 1, 8, 4
)

const emptyMessage = "\x00\x00\x00\x00\x00"

func frame(kind, flags byte, stream int, payload string) string {
	header := []byte{0, byte(len(payload) >> 8), byte(len(payload)), kind, flags}
	return string(binary.BigEndian.AppendUint32(header, uint32(stream))) + payload
}

// headers returns the HEADERS frame of a call, with further pairs of short names and values. Stream 1 defines the
// fields, and all later streams refer to each of them with one byte.
func headers(stream int, method string, pairs ...string) string {
	pairs = append([]string{":method", "POST", ":authority", "x", ":path", method}, pairs...)
	var block []byte
	for i := 0; i < len(pairs); i += 2 {
		if stream > 1 {
			block = append(block, byte(0x80|(61+(len(pairs)-i)/2)))
			continue
		}
		block = append(append(block, 0x40, byte(len(pairs[i]))), pairs[i]...)
		block = append(append(block, byte(len(pairs[i+1]))), pairs[i+1]...)
	}
	return frame(headersFrame, endHeaders, stream, string(block))
}

func callHeaders(stream int, method string) string {
	return headers(stream, method, "content-type", "application/grpc")
}

func healthCheck(stream int, flags byte, data string) string {
	return callHeaders(stream, grpc_health_v1.Health_Check_FullMethodName) + frame(dataFrame, endStream|flags, stream, data)
}

// sendAndPing sends frames on a new connection, and reports whether the node has processed all of them.
func (t *strangersTest) sendAndPing(address, frames string) bool {
	conn := t.connectMany(address, 1, http2Preface+frame(settingsFrame, 0, 0, ""))[0]
	defer conn.Close()
	go func() { _, _ = io.WriteString(conn, frames+frame(pingFrame, 0, 0, "the last")) }() // The node may close the connection.
	return awaitPing(conn)
}

func awaitPing(conn net.Conn) bool {
	for header := make([]byte, 9); ; {
		if _, err := io.ReadFull(conn, header); err != nil {
			return false
		}
		if _, err := io.CopyN(io.Discard, conn, int64(binary.BigEndian.Uint32(header)>>8)); err != nil || header[3] == pingFrame {
			return err == nil
		}
	}
}

// A response that flow control holds back keeps its request open, although gRPC has ended the call.
func TestUnreadResponsesTakeSlots(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		test := newStrangersTest(t, "tokens", 1)
		for _, address := range []string{test.config.GRPCAddress, test.config.Envoy.Address} {
			for window, wantOpen := range map[string]bool{"\x00\x00\x00\x00": false, "\x00\x00\xff\xff": true} {
				conn := test.connectMany(address, 1, http2Preface+frame(settingsFrame, 0, 0, "\x00\x04"+window))[0]
				for i := 0; i < preauth.ClientSlots && isOpen(conn); i++ {
					send(healthCheck(2*i+1, 0, emptyMessage))(conn)
					time.Sleep(2 * time.Millisecond)
				}
				if isOpen(conn) != wantOpen {
					t.Errorf("%s: a connection with the window %q is open: %v", address, window, !wantOpen)
				}
			}
		}
	})
}

// A unary call with two messages leaves nothing behind in the gate.
func TestSurplusMessageIsNotAdmitted(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		test := newStrangersTest(t, "anonymous", 1)
		test.sendAndPing(test.config.GRPCAddress, healthCheck(1, 0, emptyMessage+emptyMessage))
		time.Sleep(time.Second)
		if stats := test.cluster.Nodes[0].Server().Guard().Gate().Stats(admission.High); stats.InProgress > 0 {
			t.Errorf("the gate has %+v", stats)
		}
	})
}

// gRPC keeps the buffers for a connection's largest headers, so they take slots after their request has ended.
func TestLargeHeadersKeepTheirSlots(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		test := newStrangersTest(t, "tokens", 1)
		const frames, frameSize = 4, 15 << 10
		// This is a literal content-type of frames*frameSize bytes, which gRPC refuses without calling the server.
		field := "\x00\x0ccontent-type\x7f" + string(binary.AppendUvarint(nil, frames*frameSize-0x7f))
		part := frame(continuationFrame, 0, 1, strings.Repeat("x", frameSize))
		request := frame(headersFrame, endStream, 1, field) + strings.Repeat(part, frames) + frame(continuationFrame, endHeaders, 1, "")
		const fit = preauth.ClientSlots << 10 / (frames * frameSize)
		var conns []net.Conn
		for range 2 * fit {
			conns = append(conns, test.connectMany(test.config.GRPCAddress, 1, http2Preface+frame(settingsFrame, 0, 0, "")+request)...)
			time.Sleep(100 * time.Millisecond)
		}
		if open := countOpen(conns); open < fit/2 || open > fit {
			t.Errorf("%d connections are open, want about %d", open, fit)
		}
	})
}

// A client with a wrong token learns that, although the node closes its connection because of a compressed message.
func TestWrongTokenIsNoOutage(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cluster := newStrangersTest(t, "tokens", 1).cluster
		ctx := metadata.AppendToOutgoingContext(t.Context(), "authorization", "Bearer token-of-nobody")
		for range 20 {
			req := &throttlekitv1.CheckRequest{Policy: "api", Key: "k"}
			_, err := throttlekitv1.NewRateLimiterClient(cluster.Conn()).Check(ctx, req, grpc.UseCompressor(gzip.Name))
			if status.Code(err) != codes.Unauthenticated {
				t.Fatal(err)
			}
			time.Sleep(5 * time.Second)
		}
	})
}

// The responses of reflection are larger than a slot.
func TestReflectionNeedsRole(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		client := grpc_reflection_v1.NewServerReflectionClient(newStrangersTest(t, "tokens", 1).cluster.Conn())
		for token, want := range map[string]codes.Code{"nobody": codes.Unauthenticated, "the-shop": codes.OK} {
			ctx := metadata.AppendToOutgoingContext(t.Context(), "authorization", "Bearer token-of-"+token)
			stream, err := client.ServerReflectionInfo(ctx)
			if err != nil {
				t.Fatal(err)
			}
			list := new(grpc_reflection_v1.ServerReflectionRequest_ListServices)
			_ = stream.Send(&grpc_reflection_v1.ServerReflectionRequest{MessageRequest: list}) // Recv returns the status.
			if _, err := stream.Recv(); status.Code(err) != want {
				t.Errorf("the token of %s: %v, want %v", token, err, want)
			}
		}
	})
}

// Every request of a stranger waits for its turn, also if it arrives together with others and reaches no handler.
// The requests of a caller do not wait.
func TestPipelinedRequestsAreThrottled(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		test := newStrangersTest(t, "tokens", 1)
		for name, request := range map[string]func(stream int) string{
			"unknown method": func(id int) string { return callHeaders(id, "/no/method") },
			"reset": func(id int) string {
				return callHeaders(id, "/no/method") + frame(resetFrame, 0, id, "\x00\x00\x00\x08")
			},
			"not gRPC": func(id int) string { return headers(id, "/") },
			"health":   func(id int) string { return healthCheck(id, 0, emptyMessage) },
			"caller": func(id int) string {
				return headers(id, "/no/method", "content-type", "application/grpc", "authorization", "Bearer token-of-the-shop")
			},
		} {
			// Each pair of processors serves a burst of 250 requests, and then 500 a second.
			var frames strings.Builder
			for i := range 500 * max(1, runtime.GOMAXPROCS(0)/2) {
				frames.WriteString(request(2*i + 1))
			}
			for _, address := range []string{test.config.GRPCAddress, test.config.Envoy.Address} {
				time.Sleep(time.Second)
				begin := time.Now()
				served := test.sendAndPing(address, frames.String())
				if took := time.Since(begin); !served || (took < 400*time.Millisecond) != (name == "caller") {
					t.Errorf("%s, %s: all requests were served: %v, after %v", address, name, served, took)
				}
			}
		}
	})
}

// A stranger can neither make a few bytes take much memory, nor send many bytes without a request.
func TestStrangersCannotExpandRequests(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		test := newStrangersTest(t, "tokens", 1)
		const compressedMessage = "\x01\x00\x00\x00\x00"
		check := callHeaders(1, grpc_health_v1.Health_Check_FullMethodName)
		withToken := headers(1, grpc_health_v1.Health_Check_FullMethodName,
			"content-type", "application/grpc", "authorization", "Bearer token-of-the-shop")
		repeatLastField := func(h string) string { return frame(headersFrame, endHeaders, 1, h[9:]+strings.Repeat("\xbe", 500)) }
		for name, c := range map[string]struct {
			frames string
			want   bool
		}{
			"frames that gRPC ignores":       {strings.Repeat(frame(0xff, 0, 0, ""), 2*preauth.MaxBytes/9), false},
			"a plain message":                {healthCheck(1, 0, emptyMessage), true},
			"a compressed message":           {healthCheck(1, 0, compressedMessage), false},
			"a compressed second message":    {healthCheck(1, 0, emptyMessage+compressedMessage), false},
			"a padded message":               {healthCheck(1, padded, "\x00"+compressedMessage), false},
			"large headers":                  {repeatLastField(check), false},
			"a compressed message of a role": {withToken + frame(dataFrame, endStream, 1, compressedMessage), true},
			"large headers of a role":        {repeatLastField(withToken), true},
		} {
			for _, address := range []string{test.config.GRPCAddress, test.config.Envoy.Address} {
				if got := test.sendAndPing(address, c.frames); got != c.want {
					t.Errorf("%s, %s: the connection is open: %v", address, name, got)
				}
			}
		}
	})
}

// Neither time nor the other traffic of its connection ends the stream of a probe.
func TestWatchOfProbeStaysOpen(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		client := grpc_health_v1.NewHealthClient(newStrangersTest(t, "tokens", 1).cluster.Conn())
		watch, err := client.Watch(t.Context(), nil, grpc.WaitForReady(true))
		ended := make(chan error, 1)
		go func() {
			for err == nil {
				_, err = watch.Recv()
			}
			ended <- err
		}()
		time.Sleep(preauth.IdleTimeout + time.Second)
		if len(ended) > 0 {
			t.Fatalf("after IdleTimeout: %v", <-ended)
		}
		large := metadata.AppendToOutgoingContext(t.Context(), "padding", strings.Repeat("~", preauth.MaxBytes/32))
		for range 64 {
			if _, err := client.Check(large, nil); err != nil || len(ended) > 0 {
				t.Fatalf("Check returned %v, and %d streams have ended", err, len(ended))
			}
		}
	})
}
