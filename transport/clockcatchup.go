package transport

import (
	"context"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/clock"
)

// A node that restarts continues the cluster clock from the stamp of its newest entry. If it becomes
// the leader before another leader has given it the time, the clock lacks the whole downtime until it
// is stepped. Windows that have ended meanwhile are still open on that clock, so a key would be denied
// for old usage, and a top-up would vanish with the step. Requests therefore wait for the step.

// MaxClockWait is for how long after an election decisions wait for the cluster clock to catch up. The
// step normally comes after four seconds, or at once for a lone voter, but needs the wall clocks of a majority.
const MaxClockWait = 10 * time.Second

// A clockCatchUp is the state of a leader whose cluster clock may lack the duration of an outage.
type clockCatchUp struct {
	// waitUntil is when decisions stop waiting.
	waitUntil time.Time
	// done is closed by finish, when the clock has caught up or the node has lost its leadership.
	done   chan struct{}
	finish func()
}

// beginClockCatchUp makes requests wait if the cluster clock of this new leader may lack an outage. That is
// so if the process has no reference time, or if the clock is far behind it.
//
// Requests must not wait after an ordinary election, although the clock then lacks the time since the last
// entry, which is up to NodeConfig.Tick on an idle log, and the duration of the election.
func (n *Node) beginClockCatchUp() {
	ordinaryLag := clock.Millis((n.cfg.Tick + MaxClockWait).Milliseconds())
	if reference := n.clock.reference(); reference != 0 && reference-n.clock.Now() <= ordinaryLag {
		return
	}
	done := make(chan struct{})
	n.clockCatchUp.Store(&clockCatchUp{waitUntil: time.Now().Add(MaxClockWait), done: done, finish: sync.OnceFunc(func() { close(done) })})
}

// finishClockCatchUp lets the waiting requests proceed.
func (n *Node) finishClockCatchUp() {
	if c := n.clockCatchUp.Swap(nil); c != nil {
		c.finish()
	}
}

// IsLeading reports whether this node is the leader and accepts proposals. A node that has just been elected does
// not know yet whether its clock is behind, so call IsClockBehind and AwaitClock only after IsLeading has returned true.
func (n *Node) IsLeading() bool { return n.leading.Load() }

// AwaitLeading returns when IsLeading is true, when Raft does not make this node the leader, or when ctx ends.
func (n *Node) AwaitLeading(ctx context.Context) {
	for changed := n.LeaderChanged(); !n.IsLeading() && n.raft.State() == raft.Leader; changed = n.LeaderChanged() {
		select {
		case <-changed:
		case <-ctx.Done():
			return
		}
	}
}

// IsClockBehind reports whether this node is the leader, and its cluster clock may not have made up for
// an outage yet. Adjustments of keys must not be proposed then.
func (n *Node) IsClockBehind() bool { return n.clockCatchUp.Load() != nil }

// AwaitClock returns nil as soon as IsClockBehind is false, and at the latest MaxClockWait after this node
// has become the leader. It returns the error of ctx if ctx ends first.
func (n *Node) AwaitClock(ctx context.Context) error {
	c := n.clockCatchUp.Load()
	if c == nil {
		return nil
	}
	select {
	case <-c.done:
	case <-time.After(time.Until(c.waitUntil)):
	case <-ctx.Done():
		return context.Cause(ctx)
	}
	return nil
}
