// Package rpclimit bounds the memory that one request can make a gRPC server allocate.
//
// gRPC's own limit applies to the encoded size of a message, which says little about its decoded
// size: an empty element of a repeated field takes two bytes on the wire and a hundred or more in
// memory. This package scans the encoded message with the help of its descriptor, and rejects the
// message before anything is allocated for it. It also bounds headers and decompression.
package rpclimit

import (
	"bytes"
	"compress/gzip"
	"errors"
	"fmt"
	"io"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding"
	grpcproto "google.golang.org/grpc/encoding/proto"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

// A Limit returns how many bytes of memory a message of the given encoded size may take when decoded.
type Limit func(encodedBytes int) int

// Fixed returns a limit that does not depend on the encoded size.
func Fixed(bytes int) Limit { return func(int) int { return bytes } }

// Small is the limit for requests that consist of a few names, such as health checks.
var Small = Fixed(smallBytes)

const smallBytes = 16 << 10

// maxHeaderBytes bounds the request headers of a call. gRPC's default is 16 MiB, which HPACK can
// encode in a few KiB, and headers are decoded before the caller can be identified.
const maxHeaderBytes = 64 << 10

// ServerOptions returns the options that a server needs for Receive. maxMessage bounds the encoded
// size of a message in bytes, after decompression. A message that the server reads without Receive
// has the limit Small.
func ServerOptions(maxMessage int) []grpc.ServerOption {
	return []grpc.ServerOption{
		grpc.MaxRecvMsgSize(maxMessage),
		grpc.MaxHeaderListSize(maxHeaderBytes),
		grpc.ForceServerCodecV2(codec{encoding.GetCodecV2(grpcproto.Name)}),
		//nolint:staticcheck // The replacement is a registry for the whole process. gRPC 1.x keeps supporting this option.
		grpc.RPCDecompressor(decompressor{maxMessage: maxMessage, large: make(chan struct{}, 1)}),
	}
}

// Receive reads the next message of a call into m, which must be a proto.Message. recv is the
// stream's RecvMsg or the decoding function of a unary handler. Receive returns the status
// INVALID_ARGUMENT if the message exceeds the limit, and otherwise the error of recv.
func Receive(recv func(any) error, m any, limit Limit) error {
	return ReceiveAdmitted(recv, m, limit, nil)
}

// An Admitter decides whether a message that has arrived is decoded.
type Admitter interface {
	// Admit may block, and must not keep encoded. Its error is a status error.
	Admit(encoded []byte) error
}

// ReceiveAdmitted is like Receive, but asks admitter before it decodes the message, and returns the
// admitter's error. admitter may be nil.
func ReceiveAdmitted(recv func(any) error, m any, limit Limit, admitter Admitter) error {
	r := &request{message: m, limit: limit, admitter: admitter}
	if err := recv(r); err != nil {
		return err
	}
	return r.refusal
}

// Encoded returns a function for Receive that yields a message which did not arrive through gRPC.
func Encoded(message []byte) (recv func(any) error) {
	return func(v any) error { return codec{}.Unmarshal(mem.BufferSlice{mem.SliceBuffer(message)}, v) }
}

// A request carries a limit into the codec and the verdict out of it. The codec cannot return the
// verdict as an error, because gRPC would end the call with the status INTERNAL.
type request struct {
	message  any
	limit    Limit
	admitter Admitter
	refusal  error
}

type codec struct{ encoding.CodecV2 }

// Unmarshal implements encoding.CodecV2.
func (codec) Unmarshal(data mem.BufferSlice, v any) error {
	r, ok := v.(*request)
	if !ok {
		return (&request{message: v, limit: Small}).unmarshal(data)
	}
	err := r.unmarshal(data)
	if tooLarge, ok := errors.AsType[*TooLargeError](err); ok {
		r.refusal = status.Error(codes.InvalidArgument, tooLarge.Error())
		return nil
	}
	return err
}

func (r *request) unmarshal(data mem.BufferSlice) error {
	m, ok := r.message.(proto.Message)
	if !ok {
		return fmt.Errorf("%T is not a protobuf message", r.message)
	}
	size := data.Len()
	allowed := r.limit(size)
	if size > allowed { // do not even copy the message
		return &TooLargeError{Limit: allowed}
	}
	buf := data.MaterializeToBuffer(mem.DefaultBufferPool())
	defer buf.Free()
	if r.admitter != nil {
		r.refusal = r.admitter.Admit(buf.ReadOnlyData())
	}
	if r.refusal != nil {
		return nil
	}
	return Unmarshal(buf.ReadOnlyData(), m, allowed)
}

// A decompressor inflates gzip messages, and the large ones one at a time. gRPC inflates a message
// up to the server's maximum before the codec can apply the method's limit, so without this a few
// hundred concurrent health checks of some KiB each could take gigabytes.
type decompressor struct {
	maxMessage int
	large      chan struct{} // holds a token while a large message is inflated
}

// largeMessage is the inflated size in bytes from which a message counts as large.
const largeMessage = 64 << 10

// Type implements grpc.Decompressor.
func (decompressor) Type() string { return "gzip" }

// Do implements grpc.Decompressor. gRPC has received the whole message, so reading r never blocks.
// Do stops one byte after maxMessage, and gRPC then rejects the message for its size.
func (d decompressor) Do(r io.Reader) ([]byte, error) {
	z, err := gzip.NewReader(r)
	if err != nil {
		return nil, err
	}
	inflated := io.LimitReader(z, int64(d.maxMessage)+1)
	start, err := io.ReadAll(io.LimitReader(inflated, largeMessage))
	if err != nil || len(start) < largeMessage {
		return start, err
	}
	d.large <- struct{}{}
	defer func() { <-d.large }()
	return io.ReadAll(io.MultiReader(bytes.NewReader(start), inflated))
}
