package rpc_test

import (
	"strconv"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
)

// Every node sends the index of the deciding log entry to the clients that ask for it, and only to
// those. A later read never reports an earlier index.
func TestIndexHeaders(t *testing.T) {
	t.Parallel() // The test mostly waits.
	nodes := startNodes(t, 3, "version: 2\npolicies:\n  p: { strategy: gcra, limit: 10, period: 1s }\n", nil)
	var last uint64
	for _, n := range nodes.nodes {
		c := throttlekitv1.NewRateLimiterClient(n.conn)
		var none, of, after metadata.MD
		ctx := metadata.AppendToOutgoingContext(t.Context(), reason.IndexHeader, "1")
		if _, err := c.Check(t.Context(), &throttlekitv1.CheckRequest{Policy: "p", Key: "k"}, grpc.Header(&none)); err != nil {
			t.Fatal(err)
		}
		if _, err := c.Check(ctx, &throttlekitv1.CheckRequest{Policy: "p", Key: "k"}, grpc.Header(&of)); err != nil {
			t.Fatal(err)
		}
		if _, err := c.Peek(ctx, &throttlekitv1.PeekRequest{Policy: "p", Key: "k"}, grpc.Header(&after)); err != nil {
			t.Fatal(err)
		}
		decided, read := indexIn(t, of), indexIn(t, after)
		if len(none.Get(reason.IndexHeader)) > 0 || decided <= last || read < decided {
			t.Errorf("%s: entry %d after %d decided, entry %d was read, and %v was sent to a client that did not ask",
				n.cfg.ID, decided, last, read, none)
		}
		if len(of.Get(reason.ClockHeader)) != 1 || of.Get(reason.ClockHeader)[0] != strconv.FormatInt(int64(noon), 10) {
			t.Errorf("%s: the clock header is %v, want %d", n.cfg.ID, of.Get(reason.ClockHeader), noon)
		}
		last = decided
	}
}

func indexIn(t *testing.T, md metadata.MD) uint64 {
	t.Helper()
	all := md.Get(reason.IndexHeader)
	if len(all) != 1 {
		t.Fatalf("the header is %v, want an index", md)
	}
	n, err := strconv.ParseUint(all[0], 10, 64)
	if err != nil {
		t.Fatal(err)
	}
	return n
}
