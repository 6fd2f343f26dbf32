package wire

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

const (
	// MaxUploadBytes bounds an encoded request that is sent with Upload.CallInChunks.
	MaxUploadBytes = 32 << 20
	// uploadChunkBytes is the size of a chunk, and of the largest request that is sent in one message.
	uploadChunkBytes = 1 << 20
)

// CarriesPolicies reports whether the request of a gRPC method may hold all policies of a cluster. Only
// such a method may be called with Upload.CallInChunks.
func CarriesPolicies(method string) bool {
	return method == tkcoordv1.Admin_ApplyPolicies_FullMethodName || method == tkcoordv1.Admin_Bootstrap_FullMethodName ||
		method == tkcoordv1.Admin_PreviewPolicies_FullMethodName || method == tkcoordv1.Node_StageBootstrap_FullMethodName
}

// CheckUploadSize returns a status error if an encoded request of size bytes exceeds MaxUploadBytes.
func CheckUploadSize(size int) error {
	if size <= MaxUploadBytes {
		return nil
	}
	return Error(codes.InvalidArgument,
		fmt.Sprintf("the policies take %d bytes, and one change may have at most %d", size, MaxUploadBytes), reason.TooLarge, nil)
}

// UploadLargeRequests is a grpc.UnaryClientInterceptor that sends large requests with policies through
// Upload.CallInChunks. It leaves all other calls alone.
func UploadLargeRequests(
	ctx context.Context, method string, req, res any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
) error {
	if !CarriesPolicies(method) || proto.Size(req.(proto.Message)) <= uploadChunkBytes {
		return invoke(ctx, method, req, res, conn, opts...)
	}
	encoded, err := proto.Marshal(req.(proto.Message))
	if err != nil {
		return err
	}
	if err := CheckUploadSize(len(encoded)); err != nil {
		return err
	}
	stream, err := tkcoordv1.NewUploadClient(conn).CallInChunks(ctx, opts...)
	if err != nil {
		return err
	}
	for chunk := range slices.Chunk(encoded, uploadChunkBytes) {
		err := stream.Send(&tkcoordv1.CallInChunksRequest{Method: method, Size: uint32(len(encoded)), Data: chunk})
		if errors.Is(err, io.EOF) {
			break // The stream has ended, and CloseAndRecv returns its status.
		}
		if err != nil {
			return err
		}
	}
	reply, err := stream.CloseAndRecv()
	if err != nil {
		return err
	}
	return proto.Unmarshal(reply.Data, res.(proto.Message))
}
