package server_test

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/server"
)

// An abbreviationTrap makes a region retry each call that it has sent with an abbreviated batch header.
// It marks the reply as a refusal, so the retry goes to another node of the parent.
type abbreviationTrap struct {
	t *testing.T
	// abbreviated has the IDs of those calls, and nodes has the addresses to which any call was sent.
	abbreviated, nodes sync.Map
}

func (p *abbreviationTrap) intercept(
	ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer, opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	stream, err := open(ctx, desc, conn, method, opts...)
	if err != nil || method != tkcoordv1.Region_Forward_FullMethodName {
		return stream, err
	}
	p.nodes.Store(conn.Target(), true)
	return refusingStream{stream, p}, nil
}

// A refusingStream is a stream of forwarded calls that an abbreviationTrap has intercepted.
type refusingStream struct {
	grpc.ClientStream
	trap *abbreviationTrap
}

func (s refusingStream) SendMsg(m any) error {
	hasWholeHeader := make(map[uint64]bool) // The keys are nonces.
	for _, w := range m.(*tkcoordv1.ForwardRequest).Calls {
		switch h := w.Call.Batch; {
		case h == nil:
		case len(h.SequenceId) > 0:
			hasWholeHeader[h.Nonce] = true
		case hasWholeHeader[h.Nonce]:
			s.trap.abbreviated.Store(w.Id, true)
		default:
			s.trap.t.Errorf("the parent cannot complete the header %v", h)
		}
	}
	return s.ClientStream.SendMsg(m)
}

func (s refusingStream) RecvMsg(m any) error {
	err := s.ClientStream.RecvMsg(m)
	for _, r := range m.(*tkcoordv1.ForwardResponse).Replies {
		_, r.Refused = s.trap.abbreviated.Load(r.Id)
	}
	return err
}

func countEntries(m *sync.Map) (n int) {
	for range m.Range {
		n++
	}
	return n
}

// A retry does not travel with the call that had the whole header. The limit is 1, so the root allows
// the retry only if it recognizes the batch.
func TestRegionRetriesWithTheWholeBatchHeader(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		root, trap := testcluster.NewCluster(t, streamPolicies, testcluster.WithNodes(3)), &abbreviationTrap{t: t}
		e := openPatientEdge(t, root.NewRegion("eu", testcluster.WithServerConfig(func(cfg *server.Config) {
			cfg.Parent.Options = append(cfg.Parent.Options, grpc.WithChainStreamInterceptor(trap.intercept))
		})))
		// The scheduler decides which checks share a batch and a request.
		for round := 0; round < 100 && countEntries(&trap.abbreviated) < 10; round++ {
			var checks sync.WaitGroup
			for i := range 8 {
				checks.Go(func() {
					if d, err := e.Limiter("one").Check(t.Context(), fmt.Sprint(round, "/", i), 1); err != nil || !d.Allowed {
						t.Errorf("the first check of a key: %+v, %v", d, err)
					}
				})
			}
			checks.Wait()
		}
		if retries, nodes := countEntries(&trap.abbreviated), countEntries(&trap.nodes); retries == 0 || nodes < 2 {
			t.Errorf("%d calls were retried, and %d nodes got calls", retries, nodes)
		}
	})
}
