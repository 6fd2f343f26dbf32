package rpc

import (
	"errors"
	"io"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/server/guard"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/internal/methods"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
)

// uploadService serves tkcoord.v1.Upload. gRPC has one limit for the messages of all methods, and raising
// it would let callers without a role make a node buffer large messages.
type uploadService struct {
	tkcoordv1.UnimplementedUploadServer
	server *Server
	// active holds a token for the upload in progress of each role. Further ones wait, which bounds their
	// memory, and a reader cannot keep an operator waiting.
	active map[access.Role]chan struct{}
}

func newUploadService(s *Server) uploadService {
	u := uploadService{server: s, active: make(map[access.Role]chan struct{})}
	for _, role := range methods.AnyRole {
		u.active[role] = make(chan struct{}, 1)
	}
	return u
}

type uploadStream = grpc.ClientStreamingServer[tkcoordv1.CallInChunksRequest, tkcoordv1.CallInChunksResponse]

// CallInChunks receives a request in chunks and passes it to the handler of its method.
func (u uploadService) CallInChunks(stream uploadStream) error {
	first, err := receiveWithin(uploadBaseTimeout, stream.Recv)
	if err != nil && !errors.Is(err, io.EOF) {
		return err
	}
	if !wire.CarriesPolicies(first.GetMethod()) {
		return status.Errorf(codes.InvalidArgument, "method: got %.80q, want a method whose request has policies", first.GetMethod())
	}
	ctx, serve, err := u.server.grpc.AuthorizeUpload(stream.Context(), first.Method)
	if err != nil {
		return err
	}
	if err := wire.CheckUploadSize(int(first.Size)); err != nil {
		return err
	}
	if caller := incoming.CallerOf(ctx); caller.Role == access.Reader || caller.Role == access.Gateway {
		// An upload that waits keeps its first chunk.
		charge := u.server.guard.Gate().IncompleteAccount(caller.GateName())
		if err := charge(guard.StalledStreamBytes); err != nil {
			return rpcerr.Exhausted(err)
		}
		defer charge(-guard.StalledStreamBytes) //nolint:errcheck // Releasing cannot fail.
	}
	active := u.active[incoming.CallerOf(ctx).Role]
	select {
	case active <- struct{}{}:
		defer func() { <-active }()
	case <-ctx.Done():
		return status.FromContextError(ctx.Err()).Err()
	}
	timeout := uploadBaseTimeout + time.Duration(first.Size/minUploadRate)*time.Second
	encoded, err := receiveWithin(timeout, func() ([]byte, error) { return receiveChunks(stream, first) })
	if err != nil {
		return err
	}
	res, err := serve(encoded)
	if err != nil {
		return err
	}
	data, err := proto.Marshal(res.(proto.Message))
	if err != nil {
		return status.Errorf(codes.Internal, "encode the response: %v", err)
	}
	return stream.SendAndClose(&tkcoordv1.CallInChunksResponse{Data: data})
}

// An upload that stalls would keep the others of its role waiting. It must therefore arrive within uploadBaseTimeout, plus
// the time that its size takes at minUploadRate bytes a second.
const (
	uploadBaseTimeout = 20 * time.Second
	minUploadRate     = 256 << 10
)

// receiveWithin returns the result of receive, or DEADLINE_EXCEEDED after timeout. In that case the handler must
// return, which ends the stream and with it receive.
func receiveWithin[T any](timeout time.Duration, receive func() (T, error)) (T, error) {
	var value T
	done := make(chan error, 1)
	go func() {
		var err error
		value, err = receive()
		done <- err
	}()
	select {
	case err := <-done:
		return value, err
	case <-time.After(timeout):
		var none T
		return none, status.Errorf(codes.DeadlineExceeded, "the upload has not arrived within %v", timeout)
	}
}

// receiveChunks returns the request that begins with the chunk first. It insists on the announced size,
// because the beginning of a request can be a valid request with fewer policies.
func receiveChunks(stream uploadStream, first *tkcoordv1.CallInChunksRequest) ([]byte, error) {
	encoded := first.Data
	for len(encoded) <= int(first.Size) {
		next, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil {
			return nil, err
		}
		encoded = append(encoded, next.Data...)
	}
	if len(encoded) != int(first.Size) {
		return nil, status.Errorf(codes.InvalidArgument, "data: got %d bytes, want the announced size of %d", len(encoded), first.Size)
	}
	return encoded, nil
}
