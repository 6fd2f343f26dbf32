package federation

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/policy"
)

// A leaderLoop runs the Leader of one Raft term: it sends the Leader's requests over gRPC, and
// implements Log on the node.
type leaderLoop struct {
	*Agent
	ctx    context.Context // canceled when the term ends
	leader *Leader
	// inbox carries calls of the Leader's methods from other goroutines to the loop.
	inbox chan func()
	// exchanges holds the requests in flight, oldest first, and sending counts their goroutines.
	exchanges []*exchange
	sending   sync.WaitGroup
	// watch is the current stream of the parent's notifications, or nil.
	watch atomic.Pointer[parentWatch]
	// sentRequests is the latest value of Agent.recentRequests that an exchange has carried.
	sentRequests atomic.Pointer[tkcoordv1.RecentRequests]
	// warnedUnreachable is true if the loop has logged that the parent is unreachable, and has had
	// no reply since.
	warnedUnreachable bool
	// refusal is the parent's reason for refusing this region, as it was last logged. It is "" once
	// the parent accepts the region.
	refusal string

	// mirrorError says why the root's policies could not be copied. It is nil if the last attempt
	// succeeded.
	mirrorError *string
	// mirrorAt is the earliest instant for the next attempt to copy the policies, on the region's
	// clock. mirrorPause is the backoff after the next failure, in ms.
	mirrorAt, mirrorPause clock.Millis
}

// An exchange is one request to the parent while it is in flight.
type exchange struct {
	q      *Request
	to     *peer
	cancel context.CancelFunc
	// done is closed when the fields below are set. They are the results of leaderLoop.send.
	done   chan struct{}
	holder escrow.Holder
	result *fsm.Result
	err    error
}

// A parentWatch is a stream of notifications from one node of the parent.
type parentWatch struct {
	from   *peer
	cancel context.CancelFunc
}

// inboxSize is the capacity of leaderLoop.inbox. It is meant to hold the demand of all log entries
// that are applied during one slow commit. If the inbox is full, demand is dropped, which makes the
// region request fewer credits.
const inboxSize = 1 << 13

// Lead implements transport.Agent. It runs a Leader until ctx ends.
func (a *Agent) Lead(ctx context.Context, term uint64) {
	l := &leaderLoop{Agent: a, ctx: ctx, inbox: make(chan func(), inboxSize)}
	l.leader = NewLeader(a.node.Cluster(), term, l, func() uint64 { return rand.Uint64() | 1 })
	a.loop.Store(l)
	var helpers sync.WaitGroup
	helpers.Go(l.watchParent)
	helpers.Go(l.adoptEscrows)
	for ctx.Err() == nil {
		if err := l.step(); err != nil && sleep(ctx, 10*retryPause) {
			l.lastError.Store(new(err.Error()))
			l.cfg.Log.Debug("the exchange with the parent failed and will be retried", "err", err)
		}
	}
	a.loop.Store(nil)
	helpers.Wait()
	l.sending.Wait()
}

// post has the loop call f, unless the inbox is full.
func (l *leaderLoop) post(f func()) {
	select {
	case l.inbox <- f:
	default:
	}
}

// postOrWait has the loop call f, and waits for room in the inbox.
func (l *leaderLoop) postOrWait(f func()) {
	select {
	case l.inbox <- f:
	case <-l.ctx.Done():
	}
}

// step handles the outcome of the oldest request, sends one request to the parent, or waits until
// there may be a reason to do either.
func (l *leaderLoop) step() error {
	for range len(l.inbox) {
		(<-l.inbox)()
	}
	var oldestDone chan struct{}
	if len(l.exchanges) > 0 {
		oldestDone = l.exchanges[0].done
	}
	select {
	case <-oldestDone:
		return l.finishExchange()
	default:
	}
	// NB: the channel is taken before Next, so that no change of the local policies is missed.
	changed := l.node.Replica().Changed()
	q, due, err := l.leader.Next()
	if err != nil {
		return err
	}
	if q != nil {
		l.startExchange(q)
		return nil
	}
	select {
	case <-l.ctx.Done():
	case <-time.After(time.Duration(due-l.Now()) * time.Millisecond):
	case <-changed:
	case <-oldestDone:
	case f := <-l.inbox:
		f()
	}
	return nil
}

// startExchange sends q without waiting for the reply.
func (l *leaderLoop) startExchange(q *Request) {
	x := &exchange{q: q, done: make(chan struct{})}
	x.to, _ = l.peers.pick()
	ctx, cancel := context.WithTimeout(l.ctx, l.timeoutOf(q))
	x.cancel, l.exchanges = cancel, append(l.exchanges, x)
	l.sending.Go(func() {
		defer cancel()
		x.holder, x.result, x.err = l.send(ctx, x.to, q)
		close(x.done)
	})
}

// finishExchange passes the outcome of the oldest request to the Leader, and copies the parent's
// policies if they have changed.
func (l *leaderLoop) finishExchange() error {
	x := l.exchanges[0]
	l.exchanges = slices.Delete(l.exchanges, 0, 1)
	to, err := x.to, x.err
	if err == nil {
		err = l.leader.HandleReply(x.q, x.holder, x.result)
	}
	if err != nil {
		for _, abandoned := range l.exchanges {
			abandoned.cancel()
		}
		l.exchanges = nil
		return l.handleFailure(to, x.q, err)
	}
	l.succeeded.Add(1)
	if l.refusal != "" {
		l.refusal = ""
		l.cfg.Log.Info("the parent has accepted this cluster as a region")
	}
	l.lastError.Store(l.mirrorError)
	if l.warnedUnreachable {
		l.warnedUnreachable = false
		l.cfg.Log.Info("the parent is reachable again")
	}
	if l.Now() >= l.mirrorAt && l.leader.HasStalePolicies() {
		l.recordMirrorResult(l.mirrorPolicies(to))
	}
	return nil
}

// recordMirrorResult records the outcome of an attempt to copy the policies, and forces a heartbeat.
// The first failed attempt is retried at once, and later ones with a growing pause.
func (l *leaderLoop) recordMirrorResult(err error) {
	l.leader.ForceHeartbeat()
	if err == nil {
		l.mirrorError, l.mirrorPause = nil, 0
		return
	}
	if l.mirrorPause == minHeartbeat {
		// Only the second failure in a row is logged. The first may just mean that the parent's
		// node is behind its leader.
		l.cfg.Log.Warn("this region does not have the newest policies of the root", "err", err)
	}
	l.mirrorError, l.mirrorAt, l.mirrorPause = new(err.Error()), l.Now()+l.mirrorPause, min(2*l.mirrorPause+minHeartbeat, 10*maxHeartbeat)
}

// timeoutOf returns how long the parent may take to reply to q.
func (l *leaderLoop) timeoutOf(q *Request) time.Duration {
	timeout := 500*time.Millisecond + 3*cmp.Or(l.leader.RoundTrip(), 300*time.Millisecond) + time.Duration(len(q.Leases))*time.Millisecond
	if l.warnedUnreachable { // The round trip may have become longer.
		timeout = max(timeout, time.Duration(unreachableAfter)*time.Millisecond)
	}
	return timeout
}

// send sends q to one node of the parent. It returns the reply and the holder that the reply is
// addressed to. It is safe for concurrent use.
func (l *leaderLoop) send(ctx context.Context, to *peer, q *Request) (escrow.Holder, *fsm.Result, error) {
	var header metadata.MD
	req := wire.RegionExchangeRequest(&q.RegionExchange, q.Parent)
	recent := l.recentRequests.Load()
	isNew := l.sentRequests.Swap(recent) != recent
	if isNew { // If the counts are lost, newer ones soon follow.
		req.RecentRequests = recent
	}
	res, err := to.Exchange(ctx, req, grpc.Header(&header))
	if err != nil {
		return escrow.Holder{}, nil, wire.RegionExchangeError(err)
	}
	holder, result := wire.RegionExchangeResult(res)
	if at := header.Get(reason.LeaderHeader); len(at) > 0 && holder.Owner == q.Parent {
		l.peers.addLearned(at[0])
	}
	return holder, result, nil
}

// handleFailure logs why q has failed, makes the next request prefer another node, and passes the
// failure to the Leader. It does nothing if the term has ended.
func (l *leaderLoop) handleFailure(to *peer, q *Request, err error) error {
	if l.ctx.Err() != nil {
		return nil
	}
	problem := fmt.Sprintf("%s: %s", to.address, status.Convert(err).Message())
	if reason.Of(err) == reason.OtherCluster {
		problem += "; correct --parent or, to move this region to that cluster, run here: tkcoord region leave"
	}
	l.failed.Add(1)
	l.lastError.Store(&problem)
	l.peers.markFailed(to)
	if w := l.watch.Load(); w != nil && w.from == to {
		w.cancel() // A node that is silent would hold back the parent's recalls.
	}
	if g, ok := errors.AsType[*fsm.GenerationError](err); ok && g.Current > q.Generation {
		l.cfg.Log.Warn("the parent was recovered: starting a new session", "generation", g.Current)
	} else if errors.Is(err, fsm.ErrSession) || errors.Is(err, ErrTotalsMismatch) {
		l.cfg.Log.Warn("starting a new session at the parent", "err", err)
	}
	if errors.Is(err, fsm.ErrRegion) {
		if l.refusal != err.Error() {
			l.refusal = err.Error()
			// This is only a warning, because a new region is refused until an operator adds it.
			level := slog.LevelWarn
			if errors.Is(err, fsm.ErrDestroyed) {
				level = slog.LevelError
			}
			l.cfg.Log.Log(l.ctx, level, "the parent refuses this cluster as a region", "err", problem)
		}
	} else if since := l.leader.failingSince; since != 0 && l.Now()-since >= unreachableAfter && !l.warnedUnreachable {
		l.warnedUnreachable = true
		l.cfg.Log.Warn("the parent is unreachable: this region serves only from its half of the keys that are at home here, "+
			"from the credits that it holds, and from the fallbacks of policies", "err", problem)
	}
	return l.leader.HandleFailure(q, err)
}

// forEachEscrow calls f for each escrow of the region. It reads a frozen view, so it does not block
// the log.
func (l *leaderLoop) forEachEscrow(f func(*fsm.EscrowState)) {
	view := l.node.Replica().Freeze()
	defer l.node.Replica().Release(view)
	view.Escrows(func(e fsm.EscrowState) bool {
		f(&e)
		return l.ctx.Err() == nil
	})
}

// adoptEscrows makes the Leader report the escrows that earlier leaders have left, and return the
// credits for which there is no demand.
func (l *leaderLoop) adoptEscrows() {
	var held []limitID
	maxBudgets := l.leader.maxBudgets()
	l.forEachEscrow(func(e *fsm.EscrowState) {
		if e.Granted > 0 && len(held) < maxBudgets {
			held = append(held, limitID{e.Policy, e.Key})
		}
	})
	for some := range slices.Chunk(held, fsm.MaxLeaseRequests) {
		if sleep(l.ctx, retryPause) {
			l.postOrWait(func() {
				for _, x := range some {
					l.leader.Adopt(x.policy, x.key)
				}
			})
		}
	}
}

// mirrorPolicies fetches the root's policies from the parent and commits them. A policy that this
// version cannot read is treated as absent, so the region deletes its earlier copy of that policy.
func (l *leaderLoop) mirrorPolicies(to *peer) error {
	ctx, cancel := context.WithTimeout(l.ctx, 10*time.Second)
	defer cancel()
	who := l.identity()
	res, err := to.Policies(ctx, &tkcoordv1.RegionPoliciesRequest{Identity: who})
	if err == nil && res.ClusterId != who.ParentId {
		err = escrow.ErrOtherOwner
	}
	var all []policy.Policy
	for _, w := range res.GetPolicies() {
		p, invalid := wire.PolicyFromProto(w)
		invalid = cmp.Or(invalid, p.Validate())
		if invalid != nil {
			l.cfg.Log.Error("this version cannot read a policy of the root, so it is unknown here: upgrade this region",
				"policy", w.GetName(), "err", invalid)
			continue
		}
		all = append(all, p)
	}
	if err == nil {
		err = l.leader.Mirror(res.Version, all, wire.HoldsFromProto(res.Holds)...)
	}
	if err != nil {
		return fmt.Errorf("policies of %s: %w", to.address, err)
	}
	return nil
}

// watchParent follows the parent's stream of notifications, and makes the Leader send a request as
// soon as policies or shares have changed or credits are recalled. Without the stream, the Leader
// learns the same from its heartbeats and reports, but too late for a request that waits for a recall.
func (l *leaderLoop) watchParent() {
	for again := true; again; again = sleep(l.ctx, 5*retryPause) {
		who := l.identity()
		to, ready := l.peers.pick()
		if !ready || who.ParentId == "" {
			continue
		}
		ctx, cancel := context.WithCancel(l.ctx)
		l.watch.Store(&parentWatch{to, cancel})
		stream, err := to.Watch(ctx, &tkcoordv1.RegionWatchRequest{Identity: who})
		for err == nil {
			var res *tkcoordv1.RegionWatchResponse
			res, err = stream.Recv()
			l.postOrWait(func() { l.handleUpdate(res.GetUpdate()) })
		}
		cancel()
	}
}

// handleUpdate passes a notification of the parent to the Leader. update may be nil.
func (l *leaderLoop) handleUpdate(update *tkcoordv1.WatchResponse) {
	if update.GetPolicyVersion() > l.leader.parentVersion {
		l.leader.ForceHeartbeat()
	}
	for _, s := range update.GetShares() {
		l.leader.HandleSharePush(s.Policy, s.Key)
	}
	if update.GetRecallsMissed() {
		l.leader.HandleMissedRecalls()
	}
	for _, r := range update.GetRecalls() {
		if r.Delegation != 0 {
			id := fsm.DelegationID{Policy: r.Policy, Key: r.Key, Index: r.Delegation}
			l.leader.HandleKeyRecall(fsm.DelegationRecall{DelegationID: id, Renews: r.Renews})
		} else if a := (fsm.LeaseRequest{Policy: r.Policy, Key: r.Key}); a.Validate() == nil {
			l.recalled.Add(1)
			l.leader.HandleRecall(r.Policy, r.Key, r.ReturnCredits)
		}
	}
}

// Query implements Log. It calls f with this node's replica of the state machine.
func (l *leaderLoop) Query(f func(*fsm.Machine)) { l.node.Replica().Query(f) }

// Now implements Log. It reads the region's cluster clock on this node.
func (l *leaderLoop) Now() clock.Millis { return l.node.ClusterTime() }

// Commit implements Log. It proposes c through this node, and waits until c is applied, the
// proposal fails, or the term ends.
func (l *leaderLoop) Commit(c fsm.Command) error {
	applied, err := l.node.Propose(l.ctx, c)
	return cmp.Or(err, applied.Err)
}
