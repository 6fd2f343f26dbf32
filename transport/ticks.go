package transport

import (
	"context"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
)

// Only log entries advance the state machine's clock, and each entry costs every node a write to its
// disk. A leader without commands therefore proposes an entry only when one is needed:
//
//   - a tick, which is an empty entry, when a slot, a ticket or a share expires (Node.tickWhenDue);
//   - one tick after another while the state machine has a backlog (Node.workOffBacklog);
//   - a tick when a follower needs a new sample of the cluster clock (Node.Tick, Node.medianLag);
//   - a tick about once a second while a member's disk is suspect or slow (Node.probeDisk);
//   - an fsm.Sweep when other records have expired;
//   - an fsm.Sweep once per NodeConfig.Tick. This periodic entry bounds the time that the cluster
//     clock loses if all nodes restart, and removes the records whose expiry is not scheduled.
//
// No guarantee depends on these entries, because no command renews a record that has expired.

const (
	// minTickInterval is the minimum time between two entries of tickWhenDue. It bounds how late a
	// waiter gets the capacity of an expired holder.
	minTickInterval = 250 * time.Millisecond
	// minSweepInterval is the minimum time between two sweeps for expired records, so that keys that
	// expire one by one share an entry.
	minSweepInterval = 5 * time.Second
)

// Tick makes this node propose a log entry, as soon as it is the leader. It returns the index of an
// earlier entry: a replica that has applied any entry after that index has every command that this
// node acknowledged before the call.
func (n *Node) Tick() (lastIndex uint64) {
	lastIndex = n.raft.LastIndex()
	n.proposer.tick()
	return lastIndex
}

// tickWhenDue proposes the ticks and sweeps that the state machine needs, until ctx ends.
func (n *Node) tickWhenDue(ctx context.Context) error {
	// sweptAt and sweptIndex are the time and the log index at which an fsm.Sweep, or the
	// fsm.EntriesPerSweep ordinary entries that do the same work, last completed.
	sweptAt, sweptIndex := time.Now(), n.replica.applied.Load()
	for sleep(ctx, min(minTickInterval, n.cfg.Tick)) {
		n.workOffBacklog(ctx)
		index := n.replica.applied.Load()
		if index-sweptIndex >= fsm.EntriesPerSweep {
			sweptAt, sweptIndex = time.Now(), index
			continue
		}
		var expiry, sweep clock.Millis
		n.replica.Query(func(m *fsm.Machine) { expiry, sweep = m.NextExpiry(), m.NextSweep() })
		untilExpiry := n.untilClock(expiry)
		untilSweep := min(max(n.untilClock(sweep), minSweepInterval-time.Since(sweptAt)), n.cfg.Tick-time.Since(sweptAt))
		if !n.staysIdle(ctx, index, min(untilExpiry, untilSweep)) {
			continue
		}
		if untilExpiry < untilSweep {
			n.proposer.tick()
			continue
		}
		_, _ = n.Propose(ctx, fsm.Sweep{}) // A sweep that fails is repeated after the next interval.
		sweptAt, sweptIndex = time.Now(), n.replica.applied.Load()
	}
	return nil
}

// workOffBacklog proposes ticks until the state machine has finished the work that did not fit into earlier
// entries, or ctx ends. It waits for each tick, so a command is delayed by at most one of them.
func (n *Node) workOffBacklog(ctx context.Context) {
	for ctx.Err() == nil {
		index, hasBacklog := n.replica.applied.Load(), false
		n.replica.Query(func(m *fsm.Machine) { hasBacklog = m.HasBacklog() })
		if !hasBacklog {
			return
		}
		n.proposer.tick()
		n.staysIdle(ctx, index, minTickInterval)
	}
}

// untilClock returns the time until the cluster clock has passed at, or 0 if it has. The result is
// at most an hour.
func (n *Node) untilClock(at clock.Millis) time.Duration {
	const hour = clock.Millis(time.Hour / time.Millisecond)
	return time.Duration(max(0, min(at-n.clock.Now()+1, hour))) * time.Millisecond
}

// staysIdle waits for d, and reports whether no entry after index was applied meanwhile. It returns
// false as soon as one is applied, or ctx ends.
func (n *Node) staysIdle(ctx context.Context, index uint64, d time.Duration) bool {
	wait, cancel := context.WithTimeout(ctx, d)
	defer cancel()
	return n.replica.applied.Wait(wait, index+1) != nil && ctx.Err() == nil
}
