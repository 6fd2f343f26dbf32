package rpclimit

import (
	"bytes"
	"compress/gzip"
	"errors"
	"runtime"
	"testing"
	"testing/synctest"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/structpb"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

func nested(number protowire.Number, content []byte) []byte {
	return protowire.AppendBytes(protowire.AppendTag(nil, number, protowire.BytesType), content)
}

func liveHeap() int {
	runtime.GC()
	var stats runtime.MemStats
	runtime.ReadMemStats(&stats)
	return int(stats.HeapAlloc)
}

// For each way in which a message can expand, the estimate is close to the memory that the decoded
// message really takes: a limit of half of that rejects the message, and three times that accepts it.
func TestEstimateFollowsRealSize(t *testing.T) {
	const n = 20_000
	empties := func(number protowire.Number) []byte { return bytes.Repeat(nested(number, nil), n) }
	var entries []byte
	for i := range n {
		entries = append(entries, nested(5, nested(1, []byte{byte(i & 127), byte(i >> 7 & 127), byte(i >> 14)}))...)
	}
	for _, c := range []struct {
		name, field string
		message     proto.Message
		data        []byte
	}{
		{"messages", "lease_requests", &tkcoordv1.ExchangeRequest{}, empties(5)},
		{"strings", "keys", &throttlekitv1.CheckManyRequest{}, empties(2)},
		{"nested messages", "descriptors", &envoyv1.RateLimitRequest{}, nested(2, empties(1))},
		{"packed numbers", "unacknowledged", &tkcoordv1.BatchHeader{}, nested(5, make([]byte, 10*n))},
		{"one large map", "window_ms_by_name", &tkcoordv1.PolicyTraits{}, entries},
		{"many small maps", "values", &structpb.ListValue{}, bytes.Repeat(nested(1, nested(5, nested(1, nil))), n)},
		{"unknown fields", "", &tkcoordv1.ExchangeRequest{}, nested(1000, make([]byte, 50*n))},
		{"malformed end", "lease_requests", &tkcoordv1.ExchangeRequest{}, append(empties(5), 0xff)},
	} {
		t.Run(c.name, func(t *testing.T) {
			decoded := c.message.ProtoReflect().New().Interface()
			before := liveHeap()
			want := proto.Unmarshal(c.data, decoded)
			size := liveHeap() - before
			err := Unmarshal(c.data, c.message, size/2)
			if tooLarge, ok := errors.AsType[*TooLargeError](err); !ok || tooLarge.Field != c.field || proto.Size(c.message) > 0 {
				t.Errorf("with half of %d bytes: got %v, want that %q is too large and nothing is decoded", size, err, c.field)
			}
			if err := Unmarshal(c.data, c.message, 3*size); (err == nil) != (want == nil) || !proto.Equal(c.message, decoded) {
				t.Errorf("with three times %d bytes: got %v, want the result of proto.Unmarshal", size, err)
			}
		})
	}
}

func TestLargeMessagesAreInflatedOneAtATime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := decompressor{maxMessage: 4 * largeMessage, large: make(chan struct{}, 1)}
		inflate := func(size int) int {
			var compressed bytes.Buffer
			w := gzip.NewWriter(&compressed)
			_, err := w.Write(make([]byte, size))
			if err := errors.Join(err, w.Close()); err != nil {
				t.Error(err)
			}
			data, err := d.Do(&compressed)
			if err != nil {
				t.Error(err)
			}
			return len(data)
		}
		d.large <- struct{}{} // another large message is being inflated
		if got := inflate(100); got != 100 {
			t.Errorf("a small message has %d bytes, want 100", got)
		}
		done := make(chan int, 1)
		go func() { done <- inflate(10 * largeMessage) }()
		synctest.Wait()
		if len(done) > 0 {
			t.Error("a second large message did not wait")
		}
		<-d.large
		if got := <-done; got != d.maxMessage+1 {
			t.Errorf("an oversized message was inflated to %d bytes, want %d", got, d.maxMessage+1)
		}
	})
}

func BenchmarkUnmarshal(b *testing.B) {
	data, err := proto.Marshal(&throttlekitv1.CheckRequest{Policy: "orders", Key: "customer-1234", Cost: 1})
	if err != nil {
		b.Fatal(err)
	}
	m := new(throttlekitv1.CheckRequest)
	b.Run("unbounded", func(b *testing.B) {
		for b.Loop() {
			_ = proto.Unmarshal(data, m)
		}
	})
	b.Run("bounded", func(b *testing.B) {
		for b.Loop() {
			_ = Unmarshal(data, m, 4<<20)
		}
	})
}
