package transport

import (
	"context"
	"time"
)

// trackCatchUp finds out, after each change of leader, when the replica has
// caught up with the new leader. Raft's commit index does not tell that: a
// follower that has just started, or was cut off, has not heard of the newest
// one.
func (n *Node) trackCatchUp(ctx context.Context) error {
	for ctx.Err() == nil {
		changed := n.LeaderChanged()
		n.caughtUp.Store(false)
		pause := n.cfg.Tick
		if n.awaitCatchUp(ctx, changed) {
			n.caughtUp.Store(true)
			pause = time.Hour
		}
		again := time.NewTimer(pause)
		select {
		case <-ctx.Done():
		case <-changed:
		case <-again.C:
		}
		again.Stop()
	}
	return nil
}

// awaitCatchUp waits until the replica holds what the leader holds now. It reports
// false if there is no leader, if the leader does not answer, or if it changes.
func (n *Node) awaitCatchUp(ctx context.Context, changed <-chan struct{}) bool {
	if n.leading.Load() {
		return true
	}
	l, ok := n.Leader()
	if !ok || l.Address == "" || l.ID == n.cfg.ID {
		return false
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	go func() {
		defer cancel()
		select {
		case <-changed:
		case <-ctx.Done():
		}
	}()
	actx, done := context.WithTimeout(ctx, peerTimeout)
	defer done()
	s, err := n.peers.Stats(actx, l.Address)
	if err != nil {
		return false
	}
	// NB: the newest entry may be one that the state machine never sees. It sees
	// the next one, which the leader writes within a tick.
	return n.replica.applied.Wait(ctx, s.AppliedIndex) == nil
}
