package envoy

import (
	"fmt"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
)

const (
	// maxMessage bounds a report. An Envoy reports all its buckets in one, with about 70 bytes for each.
	maxMessage = 32 << 20
	maxUsages  = 1 << 19
	// maxRequest bounds all other messages.
	maxRequest = 1 << 20
)

// A boundedCodec refuses messages that would take too much memory: two bytes on the wire can become a hundred.
type boundedCodec struct{ encoding.CodecV2 }

func (c boundedCodec) Unmarshal(data mem.BufferSlice, v any) error {
	if data.Len() <= maxRequest {
		return c.CodecV2.Unmarshal(data, v)
	}
	reports, ok := v.(*envoyv1.UsageReports)
	if !ok {
		return fmt.Errorf("got %d bytes, want at most %d", data.Len(), maxRequest)
	}
	all := data.Materialize()
	for rest, fields := all, 0; len(rest) > 0; fields++ {
		_, _, n := protowire.ConsumeField(rest)
		if n < 0 {
			return protowire.ParseError(n)
		}
		if rest = rest[n:]; fields > maxUsages {
			return fmt.Errorf("got more than %d buckets", maxUsages)
		}
	}
	return proto.Unmarshal(all, reports)
}
