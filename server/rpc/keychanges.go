package rpc

import (
	"context"
	"sync"
	"time"

	"golang.org/x/time/rate"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/transport"
)

// A node stops repeating the denials of a key when its replica applies a change of that key, and then
// notifies its edges and regions. See docs/decisions/strict-checks.md.

// deadNodeTimeout is how long awaitKeyChange tries to reach a node that gossip has declared dead.
const deadNodeTimeout = 50 * time.Millisecond

// awaitKeyChange returns once no node of this cluster repeats a denial from before the change of
// keys that c has made. That is so when every node has applied the change, and at the latest after
// decide.MaxDenialAge.
//
// If the parent has executed c, the nodes of this region get the parent's notice, which was sent before
// the parent's response.
func (d *dispatcher) awaitKeyChange(ctx context.Context, c *call) {
	if inherited, _ := d.policiesByOwner(c); inherited != "" {
		change := transport.KeyChange{Policy: inherited, AllKeys: true}
		if req, ok := c.req.(interface{ GetKey() string }); ok {
			change.Key, change.AllKeys = req.GetKey(), false
		}
		d.node.Replica().KeyChanges().Add([]transport.KeyChange{change})
		return
	}
	admission.Yield(ctx)
	ctx, cancel, _ := withDispatchTimeout(ctx)
	defer cancel()
	ctx, cancel = context.WithTimeout(ctx, decide.MaxDenialAge)
	defer cancel()
	var all sync.WaitGroup
	for _, m := range d.node.Members() {
		if m.ID != d.node.ID() && m.GRPCAddress != "" {
			all.Go(func() { d.awaitAppliedAt(ctx, &m, c.index) })
		}
	}
	_ = d.node.Replica().AwaitApplied(ctx, c.index) // It fails only when ctx ends.
	all.Wait()
}

// awaitAppliedAt returns when the member m has applied the entry with the given index, or ctx ends.
// It gives up early on a member that neither gossip nor gRPC can reach, because such a node gets no
// denials from the leader. Otherwise every change would take decide.MaxDenialAge for as long as a
// node is down.
func (d *dispatcher) awaitAppliedAt(ctx context.Context, m *transport.MemberStatus, index uint64) {
	isDown := m.Gossip != "alive" && m.Gossip != "suspect"
	if isDown {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, deadNodeTimeout)
		defer cancel()
	}
	conn, err := d.forwarder.ConnTo(m.GRPCAddress)
	if err == nil {
		_, err = tkcoordv1.NewNodeClient(conn).AwaitApplied(ctx, &tkcoordv1.AwaitAppliedRequest{Index: index})
	}
	if err != nil && !isDown {
		<-ctx.Done()
	}
}

// AwaitApplied returns once this node has applied a log entry.
func (n *Node) AwaitApplied(ctx context.Context, req *tkcoordv1.AwaitAppliedRequest) (*tkcoordv1.AwaitAppliedResponse, error) {
	if err := n.node.Replica().AwaitApplied(ctx, req.Index); err != nil {
		return nil, status.FromContextError(err).Err()
	}
	return &tkcoordv1.AwaitAppliedResponse{}, nil
}

// WatchKeys calls changed with each key whose record or count is changed through the Keys service,
// until ctx ends. It leaves out the keys of large batches.
func (s *Server) WatchKeys(ctx context.Context, changed func(policy, key string)) {
	reader := s.node.Replica().KeyChanges().NewReader()
	for {
		changes, _, more := reader.Read()
		for _, c := range changes {
			if !c.AllKeys {
				changed(c.Policy, c.Key)
			}
		}
		select {
		case <-more:
		case <-ctx.Done():
			return
		}
	}
}

// After a burst of keyNoticeBurst messages with notices of keys, a Watch stream gets one such message for
// each keyNoticeInterval. Otherwise each reset after a login would cost one message for each edge.
const (
	keyNoticeBurst    = 32
	keyNoticeInterval = 50 * time.Millisecond
)

// A keyNotifier produces the notices of changed keys for one Watch stream.
type keyNotifier struct {
	reader *transport.KeyChangeReader
	// mayUse reports whether the stream's caller may learn the keys of a policy.
	mayUse func(policy string) bool
	pace   *rate.Limiter
	// changed is closed when there may be new notices. It is nil while the notifier pauses, and then resume
	// receives a value at the end of the pause.
	changed  <-chan struct{}
	resume   <-chan time.Time
	resumeAt time.Time
}

func newKeyNotifier(log *transport.KeyChangeLog, mayUse func(policy string) bool) *keyNotifier {
	return &keyNotifier{reader: log.NewReader(), mayUse: mayUse, pace: rate.NewLimiter(rate.Every(keyNoticeInterval), keyNoticeBurst)}
}

// addNotices adds the new notices to m, unless the notifier pauses.
func (n *keyNotifier) addNotices(m *tkcoordv1.WatchResponse) {
	now := time.Now()
	if now.Before(n.resumeAt) {
		return
	}
	var changes []transport.KeyChange
	changes, m.KeyNoticesMissed, n.changed = n.reader.Read()
	for _, c := range changes {
		if n.mayUse(c.Policy) {
			m.KeyNotices = append(m.KeyNotices, &tkcoordv1.KeyNotice{Policy: c.Policy, Key: c.Key, AllKeys: c.AllKeys})
		}
	}
	if len(m.KeyNotices) == 0 {
		return
	}
	if pause := n.pace.ReserveN(now, 1).DelayFrom(now); pause > 0 {
		n.changed, n.resume, n.resumeAt = nil, time.After(pause), now.Add(pause)
	}
}
