// Package rpclimit bounds the memory that one request can make a gRPC server allocate.
//
// gRPC's own limit applies to the encoded size of a message, which says little about its decoded
// size: an empty element of a repeated field takes two bytes on the wire and a hundred or more in
// memory. This package scans the encoded message with the help of its descriptor, and rejects the
// message before anything is allocated for it. It also bounds headers and decompression, and lets
// a server count the responses that gRPC has not written yet.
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
// INVALID_ARGUMENT if the message exceeds the limit, INTERNAL if it is malformed, and otherwise the error of recv.
func Receive(recv func(any) error, m any, limit Limit) error {
	return ReceiveAdmitted(recv, m, limit, nil)
}

// An Admitter decides whether a message that has arrived is kept and decoded. Its errors are status errors.
type Admitter interface {
	// Retain is called with the encoded size of the message when the message has arrived. The last message
	// of a call is then kept until the client has ended the call's stream, which a client can delay.
	Retain(bytes int) error
	// Admit is called once before the message is decoded. It may block, and must not keep encoded.
	Admit(encoded []byte) error
}

// ReceiveAdmitted is like Receive, but asks admitter before it decodes the message, and returns the
// admitter's error. admitter may be nil.
func ReceiveAdmitted(recv func(any) error, m any, limit Limit, admitter Admitter) error {
	// NB: The codec only keeps the message. For a unary call, recv then waits for the end of the stream, and runs the
	// codec again if another message comes instead. The call must not be admitted during that wait, nor twice.
	r := &request{limit: limit, admitter: admitter}
	defer r.free()
	if err := recv(r); err != nil {
		return err
	}
	if r.refusal != nil {
		return r.refusal
	}
	return r.decode(m)
}

// Encoded returns a function for Receive that yields a message which did not arrive through gRPC.
func Encoded(message []byte) (recv func(any) error) {
	return func(v any) error { return codec{}.Unmarshal(mem.BufferSlice{mem.SliceBuffer(message)}, v) }
}

// A request carries a limit into the codec, and the encoded message or its refusal out of it. The codec cannot
// return the refusal as an error, because gRPC would end the call with the status INTERNAL.
type request struct {
	limit    Limit
	admitter Admitter
	// encoded is nil until the message has arrived, and if it was refused.
	encoded mem.Buffer
	refusal error
}

type codec struct{ encoding.CodecV2 }

// Unmarshal implements encoding.CodecV2.
func (c codec) Unmarshal(data mem.BufferSlice, v any) error {
	r, ok := v.(*request)
	if !ok {
		return Receive(func(r any) error { return c.Unmarshal(data, r) }, v, Small)
	}
	if r.encoded == nil && r.refusal == nil { // gRPC fails a call that has a message too many.
		r.refusal = r.keep(data)
	}
	return nil
}

// keep stores a message in r, or returns the status error that refuses it.
func (r *request) keep(data mem.BufferSlice) error {
	size := data.Len()
	if allowed := r.limit(size); size > allowed {
		return decodingStatus(&TooLargeError{Limit: allowed})
	}
	if r.admitter != nil {
		if err := r.admitter.Retain(size); err != nil {
			return err
		}
	}
	r.encoded = data.MaterializeToBuffer(mem.DefaultBufferPool())
	return nil
}

// decode waits for the admission of the message that r keeps, and decodes it into v. The error is a status error.
func (r *request) decode(v any) error {
	m, ok := v.(proto.Message)
	if !ok {
		return decodingStatus(fmt.Errorf("%T is not a protobuf message", v))
	}
	encoded := r.encoded.ReadOnlyData()
	if r.admitter != nil {
		if err := r.admitter.Admit(encoded); err != nil {
			return err
		}
	}
	return decodingStatus(Unmarshal(encoded, m, r.limit(len(encoded))))
}

func (r *request) free() {
	if r.encoded != nil {
		r.encoded.Free()
	}
}

// decodingStatus converts an error of Unmarshal to a status error, and returns nil for nil.
func decodingStatus(err error) error {
	if err == nil {
		return nil
	}
	if tooLarge, ok := errors.AsType[*TooLargeError](err); ok {
		return status.Error(codes.InvalidArgument, tooLarge.Error())
	}
	return status.Errorf(codes.Internal, "the request cannot be decoded: %v", err) // gRPC's own codec has this code.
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
