package transport

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"github.com/hashicorp/raft"
	"golang.org/x/sync/errgroup"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport/internal/hraft"
)

// barrierTimeout bounds the wait for Raft to accept the barrier, not the wait for the commit.
const barrierTimeout = 10 * time.Second

// lead does the leader's work for one term, until ctx is cancelled by the loss of leadership. If
// lead returns an error, the node gives up leadership.
func (n *Node) lead(ctx context.Context, term uint64) error {
	// NB: only after the barrier has this node applied every stamp that earlier leaders committed.
	// Lemma 1 in docs/proofs/leases.md requires that the clock continues from the newest of them.
	if err := hraft.Await(ctx, n.raft.Barrier(barrierTimeout)); err != nil {
		return fmt.Errorf("barrier of term %d: %w", term, err)
	}
	if err := n.dropOwnClockSample(ctx, term); err != nil {
		return err
	}
	n.clock.BecomeLeader()
	n.beginClockCatchUp()
	n.reads.Established(term)
	n.cfg.consensusLog().Info("leading", "term", term, "clock", int64(n.clock.Now()))
	ctx, cancel := context.WithCancel(ctx)
	var work sync.WaitGroup
	n.proposer.term = term
	n.proposer.setAccepting(true)
	work.Go(func() { n.proposer.lead(ctx) })
	defer func() {
		n.leading.Store(false)
		n.notifyLeaderChanged()
		n.finishClockCatchUp()
		cancel()
		work.Wait()
		n.mu.Lock()
		n.voterStats, n.silentServers = nil, nil
		n.mu.Unlock()
		n.clock.BecomeFollower()
		n.cfg.consensusLog().Info("no longer leading", "term", term)
	}()
	if err := n.proposeBootstrap(ctx); err != nil {
		return fmt.Errorf("initialize the cluster: %w", err)
	}
	n.leading.Store(true)
	n.notifyLeaderChanged()
	g, gctx := errgroup.WithContext(ctx)
	g.Go(func() error { return n.members.Lead(gctx) })
	g.Go(func() error { return n.steerClock(gctx) })
	g.Go(func() error { return n.tickWhenDue(gctx) })
	g.Go(func() error { return n.runAgent(gctx, term) })
	g.Go(func() error { return n.compareDigestsPeriodically(gctx) })
	g.Go(func() error { return n.autoRaiseVersion(gctx) })
	g.Go(func() error { return n.finishOpenAudits(gctx) })
	g.Go(func() error { return n.watchServing(gctx) })
	g.Go(func() error { return n.watchVoterDisks(gctx) })
	g.Go(func() error { return n.watchDiskSpeed(gctx) })
	g.Go(func() error { return n.cancelWhenDeposed(gctx, cancel) })
	if err := g.Wait(); err != nil && ctx.Err() == nil {
		return err
	}
	return nil
}

// cancelWhenDeposed calls cancel as soon as Raft has given up leadership, unless ctx ends first. Raft notifies the LeadershipLoop
// only after it has stored the new term and its vote, which takes seconds on a slow disk. Until then, this node would accept
// commands that it can neither commit nor forward.
func (n *Node) cancelWhenDeposed(ctx context.Context, cancel func()) error {
	for {
		changed := n.LeaderChanged()
		if _, leader := n.raft.LeaderWithID(); leader != n.id {
			cancel()
		}
		select {
		case <-ctx.Done():
			return nil
		case <-changed:
		}
	}
}

// applyAsLeader is like raft.Raft.Apply, but fails immediately if this node is not the leader. Raft itself refuses the entry only
// when its main loop is free; see cancelWhenDeposed.
func (n *Node) applyAsLeader(entry []byte, timeout time.Duration) raft.ApplyFuture {
	if n.raft.State() != raft.Leader {
		return notLeaderFuture{}
	}
	return n.raft.Apply(entry, timeout)
}

// A notLeaderFuture is the raft.ApplyFuture of an entry that was refused with raft.ErrNotLeader.
type notLeaderFuture struct{}

func (notLeaderFuture) Error() error  { return raft.ErrNotLeader }
func (notLeaderFuture) Index() uint64 { return 0 }
func (notLeaderFuture) Response() any { return nil }

// watchServing returns the error of Serving as soon as there is one, which makes this node give up
// leadership. A leader that does not serve would also keep the other nodes from serving, because
// they forward requests to it.
func (n *Node) watchServing(ctx context.Context) error {
	for {
		changed := n.replica.Changed()
		if err := n.Serving(); err != nil {
			return err
		}
		select {
		case <-ctx.Done():
			return nil
		case <-changed:
		}
	}
}

// steerClock makes the cluster clock follow the voters' median wall clock until ctx ends. After
// each successful measurement it also updates the alarms about the clock, name conflicts and
// snapshots, and looks for a later generation of the cluster.
func (n *Node) steerClock(ctx context.Context) error {
	return n.clock.steer(ctx, n.cfg.steerEvery,
		func() (clock.Millis, bool) {
			lag, ok := n.measureLag(ctx)
			if ok && lag <= stepThreshold {
				n.finishClockCatchUp()
			}
			return lag, ok
		},
		func() (idle bool) {
			n.replica.Query(func(m *fsm.Machine) { idle = m.Idle() })
			return idle
		},
		n.isAfterOwnDowntime,
		func(ctx context.Context, to clock.Millis) {
			level, now := slog.LevelWarn, n.clock.Now()
			if isRoutine := to-now <= stepThreshold || n.isAfterOwnDowntime(); isRoutine {
				level = slog.LevelInfo
			}
			n.cfg.consensusLog().Log(ctx, level, "cluster clock steps forward", "from", int64(now), "to", int64(to))
			applied, err := n.Propose(ctx, fsm.Step{To: to})
			if err := errors.Join(err, applied.Err); err == nil {
				n.lag.Add(int64(now - to))
				// The reference time limits how far other steps may go. It has not limited a step after a long outage or a step of a
				// lone voter, so it is raised to the new time, from which any further jump is then measured.
				if n.clock.reference() == 0 || n.IsLoneVoter() {
					n.clock.raiseReference(to)
				}
				n.finishClockCatchUp()
			} else if ctx.Err() == nil {
				n.log.Warn("clock not stepped, will try again", "err", err)
			}
		},
		func(ahead clock.Millis) {
			n.updateClockAlarm(ctx, ahead)
			n.updateNameConflictAlarm(ctx)
			n.updateSnapshotAlarm(ctx)
			n.probeSuccessor(ctx)
		})
}
