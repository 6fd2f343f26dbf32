package transport

import (
	"context"
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
)

// These are the kinds of alarms that the leader raises.
const (
	// AlarmDigest means that the state of one replica differs from that of the majority.
	AlarmDigest = "digest"
	// AlarmClock means that the cluster clock is more than 5 s ahead of the voters' median wall
	// clock.
	AlarmClock = fsm.AlarmClock
	// AlarmClockJump means that the voters' wall clocks are further ahead than MaxClockJump or MaxDowntime allows,
	// and that the cluster clock does not follow them until Node.AcceptClock is called.
	AlarmClockJump = fsm.AlarmClockJump
	// AlarmNameConflict means that another cluster has the same name as this one.
	AlarmNameConflict = "name-conflict"
	// AlarmSnapshot means that the leader's newest snapshot could not be restored.
	AlarmSnapshot = "snapshot"
	// AlarmDiskSpace means that a voter has less free disk space than it needs.
	AlarmDiskSpace = "disk-space"
)

// hasAlarm reports whether the alarm of the given kind is raised. node is the server id that the
// alarm is about, or "" for an alarm about the whole cluster.
func (n *Node) hasAlarm(kind, node string) bool {
	return slices.ContainsFunc(n.replica.Notice().Alarms, func(a fsm.RaisedAlarm) bool { return a.Kind == kind && a.Node == node })
}

// updateClockAlarm raises AlarmClock if the cluster clock is more than 5 s ahead of the voters'
// median wall clock, and clears the alarm otherwise.
func (n *Node) updateClockAlarm(ctx context.Context, ahead clock.Millis) {
	raise := ahead > 5*stepThreshold
	if raise == n.hasAlarm(AlarmClock, "") {
		return
	}
	a := fsm.Alarm{Kind: AlarmClock, Clear: !raise}
	if raise {
		a.Detail = fmt.Sprintf("the cluster clock is %d ms ahead of the voters' median wall clock and is slowed down until they meet",
			ahead)
		n.log.Error("cluster clock is ahead", "ahead_ms", int64(ahead))
	}
	if _, err := n.Propose(ctx, a); err != nil && ctx.Err() == nil {
		n.log.Warn("alarm not recorded", "err", err)
	}
}

// updateNameConflictAlarm raises AlarmNameConflict if this node or another voter has recently seen
// another cluster with the same name, and clears the alarm otherwise.
func (n *Node) updateNameConflictAlarm(ctx context.Context) {
	other := n.gossip.Load().NameConflict()
	for _, h := range n.lastVoterStats() {
		if other == "" {
			other = h.NameConflict
		}
	}
	if (other != "") == n.hasAlarm(AlarmNameConflict, "") {
		return
	}
	a := fsm.Alarm{Kind: AlarmNameConflict, Clear: other == ""}
	if other != "" {
		a.Detail = fmt.Sprintf("there is another cluster named %s: %s. Both grant the same budgets: stop one of them, "+
			"or give it another --cluster", n.cfg.Cluster, other)
		n.log.Error("another cluster has the name of this one", "other", other)
	}
	if _, err := n.Propose(ctx, a); err != nil && ctx.Err() == nil {
		n.log.Warn("alarm not recorded", "err", err)
	}
}

// maxAlarmCause bounds the error text in an alarm, in characters.
const maxAlarmCause = 500

// updateSnapshotAlarm raises AlarmSnapshot if the leader's newest snapshot could not be restored,
// and clears the alarm after a snapshot that could. All replicas have the same state, so it is
// enough to check the leader's snapshots.
func (n *Node) updateSnapshotAlarm(ctx context.Context) {
	result := n.snapshots.newest.Load()
	if result == nil || (*result != nil) == n.hasAlarm(AlarmSnapshot, "") {
		return
	}
	a := fsm.Alarm{Kind: AlarmSnapshot, Clear: *result == nil}
	if *result != nil {
		a.Detail = fmt.Sprintf("new snapshots cannot be restored, so the log grows and backups fail: %.*s", maxAlarmCause, *result)
	}
	if _, err := n.Propose(ctx, a); err != nil && ctx.Err() == nil {
		n.log.Warn("alarm not recorded", "err", err)
	}
}
