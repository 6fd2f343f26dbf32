package incoming

import (
	"context"
	"strconv"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
)

// These are the keys of the gRPC metadata with which a node forwards an administrative request.
const (
	// ForwardedByHeader marks a forwarded request. Such a request is not forwarded again, because after a
	// change of leader two nodes could otherwise send it back and forth.
	ForwardedByHeader = "tkcoord-forwarded-by"
	// CallerHeader names the original caller. It is trusted only if it comes from a node of this cluster.
	CallerHeader = "tkcoord-caller-bin"
)

// ForwardContext returns the context in which to forward the call of ctx to another node. node is
// the ID of this node, and wall is its wall clock in Unix ms.
func ForwardContext(ctx context.Context, node string, wall int64) context.Context {
	ctx = metadata.AppendToOutgoingContext(ctx, ForwardedByHeader, node)
	c := FromContext(ctx).Caller
	if c == nil {
		return ctx // The request is this node's own.
	}
	w := c.ToProto()
	w.Node, w.WallMs = node, wall
	text, err := proto.Marshal(w)
	if err != nil {
		// NB: An empty header stands for an anonymous caller. Without a header, the request would
		// get this node's permissions.
		text = nil
	}
	return metadata.AppendToOutgoingContext(ctx, CallerHeader, string(text))
}

// CallerFromHeader returns the caller that the values of CallerHeader name, or nil if there are none.
func CallerFromHeader(all []string) *Caller {
	if len(all) == 0 {
		return nil
	}
	var w tkcoordv1.Caller
	if len(all) > 1 || proto.Unmarshal([]byte(all[0]), &w) != nil {
		return &Caller{} // An anonymous caller has no permissions.
	}
	return CallerFromProto(&w)
}

// SetHeader adds pairs of keys and values to the metadata of the response. It has no effect if the call has not arrived
// over gRPC or has been answered, so a client must be able to do without the header.
func SetHeader(ctx context.Context, pairs ...string) {
	_ = grpc.SetHeader(ctx, metadata.Pairs(pairs...))
}

// SendIndex sends reason.IndexHeader and reason.ClockHeader if the client has asked for them, unless index is 0.
func SendIndex(ctx context.Context, index uint64, at clock.Millis) {
	if index != 0 && FromContext(ctx).WantsIndex {
		SetHeader(ctx, reason.IndexHeader, strconv.FormatUint(index, 10), reason.ClockHeader, strconv.FormatInt(int64(at), 10))
	}
}
