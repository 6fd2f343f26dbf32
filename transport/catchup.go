package transport

import (
	"context"
	"time"
)

// trackCatchUp maintains n.caughtUp until ctx ends. After each change of leader, it clears the
// flag, and sets it again once the replica has caught up with the new leader. Raft's commit index
// cannot show that, because a follower that has just started or was partitioned does not know the
// latest commit index.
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

// awaitCatchUp waits until the replica has applied every entry that the leader has applied now. It
// returns false if there is no leader, if the leader does not respond, or if changed is closed
// first.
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
	// NB: the leader's last entry may be one of Raft's internal entries, which the state machine
	// never sees. The wait then ends with the next entry, which the leader writes within
	// NodeConfig.Tick.
	return n.replica.applied.Wait(ctx, s.AppliedIndex) == nil
}
