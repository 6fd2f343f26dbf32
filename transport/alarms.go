package transport

import (
	"context"
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
)

// Kinds of alarms.
const (
	AlarmDigest = "digest" // a replica's state differs
	AlarmClock  = "clock"  // the cluster clock is ahead of the voters' median
	// AlarmNameConflict: there is another cluster with the name of this one.
	AlarmNameConflict = "name-conflict"
	// AlarmSnapshot: the leader's newest snapshot could not be restored.
	AlarmSnapshot = "snapshot"
)

// hasAlarm reports whether an alarm is in force.
func (n *Node) hasAlarm(kind, node string) bool {
	return slices.ContainsFunc(n.replica.Notice().Alarms, func(a fsm.RaisedAlarm) bool { return a.Kind == kind && a.Node == node })
}

// updateClockAlarm raises an alarm while the cluster clock is far ahead, and clears it
// when it no longer is.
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

// updateNameConflictAlarm raises an alarm while this node or another voter meets a namesake, and
// clears it when none does any more.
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

// updateSnapshotAlarm raises an alarm while the leader's newest snapshot cannot be restored, and clears
// it after one that can. All replicas have the same state, so the leader speaks for all of them.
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
