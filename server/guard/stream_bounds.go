package guard

import (
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/server/internal/rpclimit"
)

// A boundedStream applies a limit to each message that it receives, and keeps the counts of its connection's unread requests and
// unsent responses up to date.
type boundedStream struct {
	grpc.ServerStream
	limit rpclimit.Limit
	// clientStreams is true if the client may send more than one message.
	clientStreams bool
	// incomplete and unsent are those of the connection, or nil unless unsentResponses.isCounted.
	incomplete *incompleteRequests
	unsent     *unsentResponses
	// hasReceived is true once the first message has been read.
	hasReceived bool
}

// errCompressedStream refuses a stream whose handler could not tell how many of the connection's bytes it has read.
var errCompressedStream = status.Error(codes.Unimplemented, "a stream of requests must not be compressed")

// newBoundedStream wraps a stream that has not been used yet. The error is a status error.
func newBoundedStream(stream grpc.ServerStream, limit rpclimit.Limit, clientStreams bool) (*boundedStream, error) {
	s, ctx := &boundedStream{ServerStream: stream, limit: limit, clientStreams: clientStreams}, stream.Context()
	conn, _ := grpcConn(ctx)
	if !conn.unsent.isCounted() {
		return s, nil
	}
	if clientStreams && rpclimit.IsCompressed(ctx) {
		return nil, errCompressedStream
	}
	rpclimit.DisableCompression(ctx)
	s.incomplete, s.unsent = conn.incomplete, conn.unsent
	return s, nil
}

// SendMsg implements grpc.ServerStream.
func (s *boundedStream) SendMsg(m any) error {
	if s.unsent == nil {
		return s.ServerStream.SendMsg(m)
	}
	return s.unsent.sendOnStream(s.ServerStream.SendMsg, m, s.clientStreams)
}

// RecvMsg implements grpc.ServerStream.
func (s *boundedStream) RecvMsg(m any) error {
	return rpclimit.ReceiveAdmitted(s.ServerStream.RecvMsg, m, s.limit, s)
}

// Retain implements rpclimit.Admitter.
func (s *boundedStream) Retain(bytes int) error {
	if s.hasReceived && s.incomplete != nil {
		s.incomplete.noteRead(bytes)
	}
	s.hasReceived = true
	return nil
}

// Admit implements rpclimit.Admitter. The handler of a stream admits its messages itself.
func (*boundedStream) Admit([]byte) error { return nil }
