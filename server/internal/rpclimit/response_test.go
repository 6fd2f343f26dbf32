package rpclimit

import (
	"runtime"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/encoding"
	grpcproto "google.golang.org/grpc/encoding/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

type sumOfBytes struct{ sum atomic.Int64 }

func (s *sumOfBytes) Add(bytes int) int { return int(s.sum.Add(int64(bytes))) }

// A response is subtracted once, whether gRPC frees it or only drops it.
func TestLostResponsesAreSubtracted(t *testing.T) {
	const responses = 100
	var tally sumOfBytes
	for i := range responses {
		data, err := codec{encoding.GetCodecV2(grpcproto.Name)}.Marshal(Counted(wrapperspb.String("response"), &tally))
		if err != nil {
			t.Fatal(err)
		}
		if isFreed := i >= responses/2; isFreed {
			data.Free()
		}
	}
	for deadline := time.Now().Add(time.Minute); tally.Add(0) > maxLostBytes && time.Now().Before(deadline); {
		runtime.GC()
	}
	if got := tally.Add(0); got > maxLostBytes || got < 0 {
		t.Errorf("the tally has %d bytes", got)
	}
}
