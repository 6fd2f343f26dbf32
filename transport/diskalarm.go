package transport

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport/gossip"
	"github.com/tkcoord/tkcoord/transport/internal/hraft"
)

// voterDisks is what the leader knows about the disks of the other voters.
type voterDisks struct {
	voters int         // number of voters, including the leader and those that are down
	others []DiskLevel // levels of the other voters that are up
}

// quorumLevel returns the level that limits the cluster, given the leader's own. That is the worst
// level of a voter without which no entry can be committed.
func (v *voterDisks) quorumLevel(own DiskLevel) DiskLevel {
	var count [DiskFull + 1]int
	count[own]++
	for _, l := range v.others {
		count[l]++
	}
	worst, voters := DiskOK, 0
	for l := DiskOK; l <= DiskFull && voters < hraft.Majority(v.voters); l++ {
		if count[l] > 0 {
			worst, voters = l, voters+count[l]
		}
	}
	return worst
}

// watchVoterDisks does the leader's work about disk space until ctx ends. It keeps n.voterDisks and
// the alarms up to date, and transfers leadership if another voter has more room.
func (n *Node) watchVoterDisks(ctx context.Context) error {
	ticker := time.NewTicker(n.cfg.steerEvery)
	defer ticker.Stop()
	for {
		own, stats := n.disk.status(), n.lastVoterStats()
		count, others := n.voters()
		disks := &voterDisks{voters: count}
		reported := map[string]DiskStatus{string(n.id): own}
		for _, m := range others {
			s, responded := stats[m.ServerID]
			switch {
			case responded:
				reported[m.ServerID] = s.Disk
				disks.others = append(disks.others, s.Disk.Level)
			case m.Gossip == gossip.Dead.String() || m.Gossip == gossip.Left.String():
			case n.hasAlarm(AlarmDiskSpace, m.ServerID):
				disks.others = append(disks.others, DiskLow)
			default: // A voter that is merely slow to respond must not stop the cluster.
				disks.others = append(disks.others, DiskOK)
			}
		}
		n.voterDisks.Store(disks)
		n.transferToRoom(ctx, reported)
		n.updateDiskAlarms(ctx, reported)
		select {
		case <-ctx.Done():
			return nil
		case <-ticker.C:
		case <-n.disk.wakeLeader:
		}
	}
}

// transferToRoom transfers leadership to a voter whose DiskLevel is better than this node's, if
// there is one. reported has the disks by server id.
//
// This rule and those of transferToAny and transferToFasterDisk follow one order, so that none undoes
// another: a leader should have a disk that is not full, then a link to the parent, then a disk that is
// not low, and then a disk that is not slow.
func (n *Node) transferToRoom(ctx context.Context, reported map[string]DiskStatus) {
	own := reported[string(n.id)].Level
	for level := range own {
		for _, id := range slices.Sorted(maps.Keys(reported)) {
			if reported[id].Level != level || own != DiskFull && n.hasBetterParentLink(id) {
				continue
			}
			err := n.members.Transfer(ctx, raft.ServerID(id))
			if err == nil {
				n.log.Warn("leadership transferred for lack of disk space", "to", id)
				return
			}
			n.log.Debug("leadership not transferred", "to", id, "err", err)
		}
	}
}

// updateDiskAlarms raises or clears AlarmDiskSpace for each voter in reported, and clears it for
// servers that are no longer voters.
func (n *Node) updateDiskAlarms(ctx context.Context, reported map[string]DiskStatus) {
	var changes []fsm.Command
	for id, d := range reported {
		low := d.Level != DiskOK
		if low == n.hasAlarm(AlarmDiskSpace, id) {
			continue
		}
		a := fsm.Alarm{Kind: AlarmDiskSpace, Node: id, Clear: !low}
		if low {
			a.Detail = fmt.Sprintf("its data directory needs %d MiB of free space; "+
				"the cluster refuses new work unless a majority of the voters have room", (d.Needed+diskHysteresis)>>20+1)
		}
		changes = append(changes, a)
	}
	for _, a := range n.replica.Notice().Alarms {
		if a.Kind != AlarmDiskSpace {
			continue
		}
		if s, ok := hraft.FindServer(n.members.Configuration(), raft.ServerID(a.Node)); !ok || s.Suffrage != raft.Voter {
			changes = append(changes, fsm.Alarm{Kind: AlarmDiskSpace, Node: a.Node, Clear: true})
		}
	}
	// Nothing commits while a majority has no room at all, and the caller must go on watching then.
	bounded, cancel := context.WithTimeout(ctx, peerTimeout)
	defer cancel()
	requests := make([]Request, len(changes))
	for i, cmd := range changes {
		requests[i] = Request{Command: cmd, HighPriority: true}
	}
	for _, r := range n.ProposeAll(bounded, requests, 0) {
		if r.Err != nil && ctx.Err() == nil {
			n.log.Debug("alarm not recorded, will try again", "err", r.Err)
		}
	}
}
