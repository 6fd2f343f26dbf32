package server_test

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

func TestStalledUploadDoesNotBlockTheNext(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		uploads := tkcoordv1.NewUploadClient(testcluster.NewCluster(t, healthPolicies).Conn())
		begin := func(first *tkcoordv1.CallInChunksRequest) tkcoordv1.Upload_CallInChunksClient {
			stream, err := uploads.CallInChunks(t.Context())
			if err != nil {
				t.Fatal(err)
			}
			first.Method = tkcoordv1.Admin_PreviewPolicies_FullMethodName
			_ = stream.Send(first) // The response reports a failure.
			return stream
		}
		stalled := begin(&tkcoordv1.CallInChunksRequest{Size: 100})
		time.Sleep(time.Second)
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		next := begin(&tkcoordv1.CallInChunksRequest{})
		stop := context.AfterFunc(ctx, func() { _ = stalled.CloseSend() }) // This ends the test if the node waits forever.
		defer stop()
		if _, err := next.CloseAndRecv(); err != nil {
			t.Errorf("the next upload has ended with %v", err)
		}
		if err := stalled.RecvMsg(new(tkcoordv1.CallInChunksResponse)); status.Code(err) != codes.DeadlineExceeded {
			t.Errorf("the stalled upload has ended with %v, want DEADLINE_EXCEEDED", err)
		}
	})
}
