package edge

import (
	"context"
	"math/rand/v2"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// A broken stream is opened again after at most this time. A node that does not
// know the call is asked again after watchUnknown.
const (
	watchPause   = time.Second
	watchUnknown = time.Minute
)

// watch keeps a stream of changes of the leader, of policies and of shares. Without it the
// edge learns the same from its answers, only later.
func (e *Edge) watch(ctx context.Context) {
	for ctx.Err() == nil {
		err := e.listen(ctx)
		pause := rand.N(watchPause)
		if status.Code(err) == codes.Unimplemented {
			pause = watchUnknown
		}
		select {
		case <-time.After(pause):
		case <-ctx.Done():
		}
	}
}

// listen handles the messages of one stream until it ends.
func (e *Edge) listen(ctx context.Context) error {
	ctx, cancel := context.WithCancel(ctx) // ends the stream
	defer cancel()
	_, conn, err := e.nodes.pick()
	if err != nil {
		return err
	}
	e.mu.Lock()
	req := &tkcoordv1.WatchRequest{EdgeId: e.cfg.EdgeID, ClusterId: e.holder.Owner}
	e.mu.Unlock()
	stream, err := tkcoordv1.NewEdgeClient(conn).Watch(ctx, req)
	if err != nil {
		return err
	}
	for {
		m, err := stream.Recv()
		if err != nil {
			return err
		}
		if err := e.heard(m); err != nil {
			return err
		}
	}
}

// heard handles one message. It ignores messages from another cluster than this
// edge's.
func (e *Edge) heard(m *tkcoordv1.WatchResponse) error {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.holder.Owner != "" && m.GetClusterId() != e.holder.Owner {
		return &strangeCluster{m.GetClusterId()}
	}
	if at := m.GetLeader().GetAddress(); at != "" {
		e.nodes.hint(at)
	}
	e.pushed(m.GetShares())
	if version := m.GetPolicyVersion(); version != e.watched {
		if e.watched != 0 || e.policies != 0 && e.policies != version {
			e.corrected(m.GetChangedPolicies(), true)
			e.queue.signal()
		}
		e.watched = version
	}
	return nil
}
