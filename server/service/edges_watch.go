package service

import (
	"context"
	"fmt"
	"time"

	"golang.org/x/time/rate"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
	"github.com/tkcoord/tkcoord/server/route"
	"github.com/tkcoord/tkcoord/transport"
)

// WatchNotices calls deliver with the updates of Watch for a holder inside this node, until ctx
// ends or the node shuts down. id is the edge ID with which the holder calls Exchange.
func (e *Edges) WatchNotices(ctx context.Context, id string, deliver func(*tkcoordv1.WatchResponse)) {
	caller := incoming.CallerOf(ctx)
	// The only error says that the node is shutting down.
	_ = e.Watch(ctx, incoming.EdgeID(&caller, id), caller.MayUse, func(m *tkcoordv1.WatchResponse) error {
		deliver(m)
		return nil
	})
}

// Watch sends updates for a holder until ctx ends or the node shuts down. mayUse reports whether the
// holder may learn the keys of a policy.
func (e *Edges) Watch(
	ctx context.Context, holder string, mayUse func(policy string) bool, send func(*tkcoordv1.WatchResponse) error,
) error {
	mailbox := e.node.Replica().OpenMailbox(holder)
	defer mailbox.Close()
	keys := newKeyNotifier(e.node.Replica().KeyChanges(), mayUse)
	var last *tkcoordv1.WatchResponse
	for {
		// NB: Take the channels before reading the state, so that no change is missed.
		policies, leader := e.node.Replica().Changed(), e.node.LeaderChanged()
		if next := e.nextUpdate(last, mailbox.Take(), keys); next != nil {
			if last == nil || next.PolicyVersion != last.PolicyVersion {
				next.ShadowPolicies = e.catalog.ShadowPolicies(next.PolicyVersion, mayUse)
			}
			if err := send(next); err != nil {
				return err
			}
			last = next
		}
		select {
		case <-policies:
		case <-leader:
		case <-mailbox.Filled():
		case <-keys.changed:
		case <-keys.resume:
		case <-ctx.Done():
			return nil
		case <-e.drain:
			return e.router.Status(fmt.Errorf("%w: it is shutting down", rpcerr.ErrNotServing))
		}
	}
}

// maxChangedPolicies bounds the policy names in one update. If more policies have changed, the
// update lists none, which means that any policy may have changed.
const maxChangedPolicies = 1000

// nextUpdate returns the update that follows last, the previous update of the stream, or nil if
// nothing has changed. last is nil for the first update of a stream.
func (e *Edges) nextUpdate(last *tkcoordv1.WatchResponse, mail transport.Mail, keys *keyNotifier) *tkcoordv1.WatchResponse {
	next := &tkcoordv1.WatchResponse{
		Leader:    route.LeaderOf(e.node),
		ClusterId: e.node.Replica().Notice().ClusterID,
		Shares:    wire.PushesToProto(mail.Shares),
		Recalls:   wire.RecallsToProto(mail.Recalls), RecallsMissed: mail.RecallsMissed,
	}
	if next.Leader != nil {
		next.Leader.Address = route.LeaderAddress(e.node)
	}
	keys.addNotices(next)
	if last == nil {
		next.PolicyVersion = e.node.Replica().Notice().PolicyVersion
		return next
	}
	version, names, known := e.node.Replica().ChangedSince(last.PolicyVersion)
	next.PolicyVersion = version
	if known && len(names) <= maxChangedPolicies {
		next.ChangedPolicies = names
	}
	hasKeyNotices := len(next.KeyNotices) > 0 || next.KeyNoticesMissed
	hasNewLeader := next.Leader.GetAddress() != last.Leader.GetAddress() || next.Leader.GetTerm() != last.Leader.GetTerm()
	hasNotices := hasKeyNotices || !mail.IsEmpty()
	hasNewState := hasNewLeader || version != last.PolicyVersion
	if !hasNotices && !hasNewState {
		return nil
	}
	return next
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
