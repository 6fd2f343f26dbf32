package transport

import (
	"context"
	"errors"
	"time"
)

// catchUpRetryInterval is the delay before a follower asks an unresponsive leader again.
const catchUpRetryInterval = 500 * time.Millisecond

// trackCatchUp maintains n.caughtUp and n.leaderlessSince until ctx ends. After each change of
// leader, it clears the flag, and sets it again once the replica has caught up with the new leader.
// Raft's commit index cannot show that, because a follower that has just started or was partitioned
// does not know the latest commit index.
func (n *Node) trackCatchUp(ctx context.Context) error {
	for ctx.Err() == nil {
		changed := n.LeaderChanged()
		n.leaderlessSince.CompareAndSwap(nil, new(time.Now()))
		n.caughtUp.Store(false)
		pause := catchUpRetryInterval
		if n.awaitCatchUp(ctx, changed) {
			n.caughtUp.Store(true)
			n.leaderlessSince.Store(nil)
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

// awaitCatchUp waits until the replica has applied an entry that the leader proposes after the
// call. That entry also gives this node a current sample of the cluster clock. awaitCatchUp returns
// false if there is no leader, if the leader does not respond, or if changed is closed
// first.
func (n *Node) awaitCatchUp(ctx context.Context, changed <-chan struct{}) bool {
	var dialErr *error
	defer func() { n.leaderDialErr.Store(dialErr) }()
	if n.leading.Load() {
		return n.AwaitClock(ctx) == nil && n.leading.Load()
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
	last, err := n.peers.Tick(actx, l.Address)
	if errors.Is(err, ErrPeerUnreachable) {
		dialErr = &err
	}
	if err != nil {
		return false
	}
	n.leaderDialErr.Store(nil)
	return n.replica.applied.Wait(ctx, last+1) == nil
}
