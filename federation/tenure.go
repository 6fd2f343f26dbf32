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
	"time"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/api/wire"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

// A tenure runs the Leader of one Raft term: it sends the Leader's requests over gRPC, and
// implements Log on the node.
type tenure struct {
	*Agent
	ctx    context.Context // canceled when the term ends
	leader *Leader
	// inbox carries calls of the Leader's methods from other goroutines to the loop.
	inbox chan func()
	// warned is true if the loop has logged that the parent is unreachable, and has had no reply
	// since.
	warned bool
	// refusal is the parent's reason for refusing this region, as it was last logged. It is "" once
	// the parent accepts the region.
	refusal string

	// unmirrored says why the root's policies could not be copied. It is nil if the last attempt
	// succeeded.
	unmirrored *string
	// mirrorAt is the earliest instant for the next attempt, and mirrorPause is the backoff after
	// the next failure.
	mirrorAt, mirrorPause clock.Millis
}

// inboxSize leaves room for the log entries that are applied during one slow request. If the inbox
// is full, demand is dropped. Requests that wait are retried, and report their demand again.
const inboxSize = 1 << 13

// Lead implements transport.Agent. It runs a Leader until ctx ends.
func (a *Agent) Lead(ctx context.Context, term uint64) {
	t := &tenure{Agent: a, ctx: ctx, inbox: make(chan func(), inboxSize)}
	t.leader = NewLeader(a.node.Cluster(), term, t, func() uint64 { return rand.Uint64() | 1 })
	a.tenure.Store(t)
	var helpers sync.WaitGroup
	helpers.Go(t.watch)
	helpers.Go(t.adopt)
	for ctx.Err() == nil {
		if err := t.step(); err != nil && pause(ctx, 10*retryPause) {
			t.problem.Store(new(err.Error()))
			t.cfg.Log.Debug("the link to the parent is held up", "err", err)
		}
	}
	a.tenure.Store(nil)
	if helpers.Wait(); t.leader.heardAt == 0 {
		a.unanchored.Add(1)
	}
}

// post has the loop call f, unless the inbox is full.
func (t *tenure) post(f func()) {
	select {
	case t.inbox <- f:
	default:
	}
}

// step sends one request to the parent, or waits until there may be a reason to send one.
func (t *tenure) step() error {
	for range len(t.inbox) {
		(<-t.inbox)()
	}
	// NB: the channel is taken before Next, so that no change of the local policies is missed.
	changed := t.node.Replica().Changed()
	q, due, err := t.leader.Next()
	if err != nil {
		return err
	}
	if q != nil {
		return t.exchange(q)
	}
	select {
	case <-t.ctx.Done():
	case <-time.After(time.Duration(due-t.Now()) * time.Millisecond):
	case <-changed:
	case f := <-t.inbox:
		f()
	}
	return nil
}

// exchange sends q, passes the outcome to the Leader, and copies the parent's policies if they have
// changed.
func (t *tenure) exchange(q *Question) error {
	to, _ := t.peers.pick()
	holder, result, err := t.ask(to, q)
	if err == nil {
		err = t.leader.Heard(q, holder, result)
	}
	if err != nil {
		return t.unanswered(to, q, err)
	}
	t.answered.Add(1)
	if t.refusal != "" {
		t.refusal = ""
		t.cfg.Log.Info("the parent has accepted this cluster as a region")
	}
	if t.problem.Store(t.unmirrored); t.warned {
		t.warned = false
		t.cfg.Log.Info("the parent answers again")
	}
	if t.Now() >= t.mirrorAt && t.leader.Outdated() {
		t.mirrored(t.mirror(to))
	}
	return nil
}

// mirrored records the outcome of an attempt to copy the policies. After a failure it backs off,
// while other requests continue.
func (t *tenure) mirrored(err error) {
	if t.leader.Prompt(); err == nil {
		t.unmirrored, t.mirrorPause = nil, 0
		return
	}
	if t.mirrorPause == shortestBeat {
		// The first failure is not logged, because the parent's node may only be behind its leader.
		t.cfg.Log.Warn("this region does not have the newest policies of the root", "err", err)
	}
	t.unmirrored, t.mirrorAt, t.mirrorPause = new(err.Error()), t.Now()+t.mirrorPause, min(2*t.mirrorPause+shortestBeat, 10*longestBeat)
}

// ask sends q to one node of the parent. It returns the reply and the holder that the reply is
// addressed to.
func (t *tenure) ask(to *peer, q *Question) (escrow.Holder, *fsm.Result, error) {
	limit := 500*time.Millisecond + 3*cmp.Or(t.leader.RoundTrip(), 300*time.Millisecond) + time.Duration(len(q.Asks))*time.Millisecond
	if t.warned { // The round trip may have become longer.
		limit = max(limit, time.Duration(patience)*time.Millisecond)
	}
	ctx, cancel := context.WithTimeout(t.ctx, limit)
	defer cancel()
	var header metadata.MD
	res, err := to.Exchange(ctx, wire.RegionExchangeRequest(&q.RegionExchange, q.Parent), grpc.Header(&header))
	if err != nil {
		return escrow.Holder{}, nil, wire.RegionExchangeError(err)
	}
	holder, result := wire.RegionExchangeResult(res)
	if at := header.Get(reason.LeaderHeader); len(at) > 0 && holder.Owner == q.Parent {
		t.peers.learn(at[0])
	}
	return holder, result, nil
}

// unanswered logs why q has failed, and passes the failure to the Leader.
func (t *tenure) unanswered(to *peer, q *Question, err error) error {
	if t.ctx.Err() != nil {
		return nil
	}
	problem := fmt.Sprintf("%s: %s", to.address, status.Convert(err).Message())
	if reason.Of(err) == reason.OtherCluster {
		problem += "; correct --parent or, if the old parent is gone for good, run here: tkcoord region leave"
	}
	t.failed.Add(1)
	t.problem.Store(&problem)
	t.peers.failed(to)
	if g, ok := errors.AsType[*fsm.GenerationError](err); ok && g.Learns {
		t.cfg.Log.Warn("the parent was recovered: starting over as a new holder", "generation", g.Current)
		t.farewell(to, q)
	} else if errors.Is(err, fsm.ErrSession) || errors.Is(err, ErrDisagree) {
		t.cfg.Log.Warn("starting over as a new holder of the parent", "err", err)
	}
	if errors.Is(err, fsm.ErrRegion) {
		if t.refusal != err.Error() {
			t.refusal = err.Error()
			level := slog.LevelWarn // A new region is refused until an operator adds it.
			if errors.Is(err, fsm.ErrDestroyed) {
				level = slog.LevelError
			}
			t.cfg.Log.Log(t.ctx, level, "the parent refuses this cluster as a region", "err", problem)
		}
	} else if since := t.leader.failing; since != 0 && t.Now()-since >= patience && !t.warned {
		t.warned = true
		t.cfg.Log.Warn("the parent is away: this region lends what it holds, and then only reserves", "err", problem)
	}
	return t.leader.Failed(q, err)
}

// farewell reports to a recovered parent how many credits this region has spent or leased; see
// fsm.Recover. The parent refuses each of these requests, but counts its totals.
func (t *tenure) farewell(to *peer, last *Question) {
	if t.Commit(fsm.Unlink{Lost: fsm.LostAnchor}) != nil {
		return
	}
	var asks []fsm.Ask
	t.escrows(func(e *fsm.EscrowState) {
		if a := e.Report(); e.Out > 0 && e.Granted > 0 {
			// Edges may spend their leases before they learn of the recovery.
			a.Used = min(e.Out, e.Granted-e.Returned)
			asks = append(asks, a)
		}
	})
	for len(asks) > 0 {
		q, n := *last, 0
		for bytes := 0; n < min(len(asks), fsm.MaxAsks) && bytes < maxBytes; n++ {
			bytes += len(asks[n].Policy) + len(asks[n].Key) + askBytes
		}
		q.Asks, q.Uses, asks = asks[:n], nil, asks[n:]
		if _, _, err := t.ask(to, &q); !errors.Is(err, fsm.ErrGeneration) {
			t.cfg.Log.Warn("the parent was not told all that this region has used", "keys", n+len(asks), "err", err)
			return
		}
	}
}

// escrows calls f for each escrow of the region. It reads a frozen view, so it does not block the
// log.
func (t *tenure) escrows(f func(*fsm.EscrowState)) {
	view := t.node.Replica().Freeze()
	defer t.node.Replica().Release(view)
	view.Escrows(func(e fsm.EscrowState) bool {
		f(&e)
		return t.ctx.Err() == nil
	})
}

// adopt makes the Leader review the free credits that earlier leaders have left in escrow, so that
// it returns those for which there is no demand.
func (t *tenure) adopt() {
	var held []fsm.Draw
	t.escrows(func(e *fsm.EscrowState) {
		if e.Granted > e.Out && len(held) < maxBudgets {
			held = append(held, fsm.Draw{Policy: e.Policy, Key: e.Key})
		}
	})
	for some := range slices.Chunk(held, fsm.MaxAsks) {
		if pause(t.ctx, retryPause) {
			t.Drawn(t.Now(), some)
		}
	}
}

// mirror fetches the root's policies from the parent and commits them. It skips the policies that
// this version cannot read.
func (t *tenure) mirror(to *peer) error {
	ctx, cancel := context.WithTimeout(t.ctx, 10*time.Second)
	defer cancel()
	who, _ := t.who()
	res, err := to.Policies(ctx, &tkcoordv1.RegionPoliciesRequest{Who: who})
	if err == nil && res.ClusterId != who.ParentId {
		err = escrow.ErrOtherOwner
	}
	var all []policy.Policy
	for _, w := range res.GetPolicies() {
		p, bad := wire.PolicyFromProto(w)
		if bad = cmp.Or(bad, p.Validate()); bad != nil {
			t.cfg.Log.Error("this version cannot read a policy of the root, so it is unknown here: upgrade this region", "policy", w.GetName(), "err", bad)
			continue
		}
		all = append(all, p)
	}
	if err == nil {
		err = t.leader.Mirror(res.Version, all)
	}
	if err != nil {
		return fmt.Errorf("policies of %s: %w", to.address, err)
	}
	return nil
}

// watch follows the parent's stream of notifications, and makes the Leader send a request as soon
// as policies or shares have changed. It only reduces latency: heartbeats find the same changes.
func (t *tenure) watch() {
	for again := true; again; again = pause(t.ctx, 10*retryPause) {
		who, _ := t.who()
		to, ready := t.peers.pick()
		if !ready || who.ParentId == "" {
			continue
		}
		stream, err := to.Watch(t.ctx, &tkcoordv1.RegionWatchRequest{Who: who})
		for err == nil {
			var res *tkcoordv1.RegionWatchResponse
			res, err = stream.Recv()
			t.post(func() {
				if res.GetNews().GetPolicyVersion() > t.leader.offered {
					t.leader.Prompt()
				}
				for _, s := range res.GetNews().GetShares() {
					t.leader.Pushed(s.Policy, s.Key)
				}
			})
		}
	}
}

// Query implements Log.
func (t *tenure) Query(f func(*fsm.Machine)) { t.node.Replica().Query(f) }

// Now implements Log.
func (t *tenure) Now() clock.Millis { return t.node.ClusterTime() }

// Commit implements Log.
func (t *tenure) Commit(c fsm.Command) error {
	applied, err := t.node.Propose(t.ctx, c)
	if back, ok := c.(fsm.GiveBack); ok && err == nil {
		t.returned.Add(uint64(len(back.Keeps)))
	}
	return cmp.Or(err, applied.Err)
}
