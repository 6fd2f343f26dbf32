package rpclimit

import (
	"context"
	"runtime"

	"google.golang.org/grpc"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"
)

// gRPC keeps a response until the client's flow control lets it through, which may be long after the handler has returned. It tells
// nobody when that has happened, but it then frees the response's buffers. So the codec appends an empty buffer whose pool is told.

// A Tally follows the memory of responses. Add is called with the bytes of a response when it has been encoded, and with their negative
// when gRPC has written or dropped it. Add returns the new sum, and must not block. Up to maxLostBytes are never subtracted.
type Tally interface{ Add(bytes int) (total int) }

// gRPC does not free a response whose stream is canceled at the moment of sending. The garbage collector then reports the response
// instead. That takes time, so it is arranged only while the tally exceeds maxLostBytes.
const maxLostBytes = 8 << 10

// Counted returns what a handler must send in place of m, which is a proto.Message, so that tally counts it. The server must have
// ServerOptions, and the call must not be compressed; see DisableCompression.
func Counted(m any, tally Tally) any {
	return &countedResponse{Message: m.(proto.Message), tally: tally}
}

// IsCompressed reports whether the client of the call in ctx may compress its requests.
func IsCompressed(ctx context.Context) bool {
	stream, ok := grpc.ServerTransportStreamFromContext(ctx).(interface{ RecvCompress() string })
	return ok && stream.RecvCompress() != "" && stream.RecvCompress() != encoding.Identity
}

// DisableCompression keeps gRPC from compressing the responses of the call in ctx, which it does if the client compresses its
// requests. gRPC would keep the compressed copy instead of the buffers that Counted follows. No response may have been sent yet.
func DisableCompression(ctx context.Context) {
	if IsCompressed(ctx) {
		_ = grpc.SetSendCompressor(ctx, encoding.Identity) // Every client accepts this encoding.
	}
}

// responseOverhead is about the memory of a queued response and its stream in gRPC, in bytes.
const responseOverhead = 1 << 10

// emptyBuffer is never written. Its capacity exceeds the size up to which gRPC returns no buffer to a pool.
var emptyBuffer = make([]byte, 0, 4<<10)

// A countedResponse is the result of Counted. It implements mem.BufferPool for its own empty buffer.
type countedResponse struct {
	proto.Message
	tally Tally
	bytes int
	// lost is the zero value unless the garbage collector reports the response.
	lost runtime.Cleanup
}

// Get implements mem.BufferPool.
func (*countedResponse) Get(length int) *[]byte { return new(make([]byte, length)) }

// Put implements mem.BufferPool.
func (r *countedResponse) Put(*[]byte) {
	r.lost.Stop()
	r.tally.Add(-r.bytes)
}

// Marshal implements encoding.CodecV2.
func (c codec) Marshal(v any) (mem.BufferSlice, error) {
	r, ok := v.(*countedResponse)
	if !ok {
		return c.CodecV2.Marshal(v)
	}
	data, err := c.CodecV2.Marshal(r.Message)
	if err != nil {
		return nil, err
	}
	r.bytes = responseOverhead
	for _, buffer := range data {
		r.bytes += cap(buffer.ReadOnlyData())
	}
	if tally := r.tally; tally.Add(r.bytes) > maxLostBytes {
		r.lost = runtime.AddCleanup(r, func(bytes int) { tally.Add(-bytes) }, r.bytes)
	}
	return append(data, mem.NewBuffer(&emptyBuffer, r)), nil
}
