package transport

import (
	"errors"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/health"
	"github.com/tkcoord/tkcoord/transport/gossip"
	"github.com/tkcoord/tkcoord/transport/store"
)

// A node is not ready once it has been without a leader for patienceInHeartbeats times
// NodeConfig.Heartbeat, and at least for minPatience. That is enough for an election with a split vote.
const (
	patienceInHeartbeats = 5
	minPatience          = 5 * time.Second
)

func (n *Node) patience() time.Duration {
	return max(minPatience, patienceInHeartbeats*n.cfg.Heartbeat)
}

// AnnounceStop makes the node unready, so that load balancers and clients move to other nodes, and keeps
// CheckSafeToStop from counting on it. The node keeps serving all calls.
func (n *Node) AnnounceStop() { n.isStopping.Store(true) }

// IsStopping reports whether AnnounceStop has been called.
func (n *Node) IsStopping() bool { return n.isStopping.Load() }

// HealthFacts returns what the Raft node contributes to the node's health. It contacts no other
// node, and its cost does not depend on the size of the state.
func (n *Node) HealthFacts() health.Facts {
	f := health.Facts{
		Node: n.cfg.ID, NotServing: n.Serving(), Starting: n.CheckJoined(), Unavailable: n.CheckAvailable(),
		Patience: n.patience(), IsSuperseded: n.supersededBy.Load() != nil, IsStopping: n.IsStopping(),
	}
	f.IsBlank = errors.Is(f.Unavailable, errBlank)
	if since := n.leaderlessSince.Load(); since != nil {
		f.LeaderlessFor = max(time.Nanosecond, time.Since(*since))
	}
	if err := n.leaderDialErr.Load(); err != nil {
		f.LeaderDialError = *err
	}
	if n.leading.Load() {
		f.ClockIsBehind, f.ClockLag = n.IsClockBehind(), time.Duration(n.lag.Load())*time.Millisecond
	}
	if err := n.CheckTraffic(); errors.Is(err, errDraining) {
		f.IsDrained = true
	} else {
		f.RegionNotReady = err
	}
	disk := n.disk.status()
	if disk.Level != DiskOK {
		f.LowDisk = disk.Proto()
	}
	if speed := n.stores.Speed(); speed.Level == store.Slow {
		f.HasSlowDisk, f.DiskLatency = true, speed.Latency
	}
	f.FullVoters = n.findFullVoters(disk.Level)
	if t := n.cfg.TLS; t != nil {
		f.HasServerCertificate = t.IsServerOnly()
		for _, e := range t.Expiries() { // The authority comes last. If it has expired, a new certificate would not help.
			if time.Now().After(e.At) {
				f.ExpiredAt, f.AuthorityExpired = e.At, e.Certificate != "own"
			}
		}
	}
	return f
}

// findFullVoters returns the names of the voters that are short of disk space, if the leader refuses
// new work because of them; see Node.restrictProposals. own is the level of this node's disk, and the
// alarms give those of the other voters.
func (n *Node) findFullVoters(own DiskLevel) (names []string) {
	isDiskAlarm := func(a fsm.RaisedAlarm) bool { return a.Kind == AlarmDiskSpace }
	if own == DiskOK && !slices.ContainsFunc(n.replica.Notice().Alarms, isDiskAlarm) {
		return nil
	}
	count, others := n.voters()
	disks := voterDisks{voters: count}
	for _, m := range others {
		switch {
		case m.Gossip == gossip.Dead.String() || m.Gossip == gossip.Left.String():
		case n.hasAlarm(AlarmDiskSpace, m.ServerID):
			disks.others, names = append(disks.others, DiskLow), append(names, m.ID)
		default:
			disks.others = append(disks.others, DiskOK)
		}
	}
	if count == 0 || disks.quorumLevel(own) == DiskOK {
		return nil
	}
	if own != DiskOK {
		names = append(names, n.cfg.ID)
	}
	slices.Sort(names)
	return names
}

// Proto returns d as a message.
func (d DiskStatus) Proto() *tkcoordv1.DiskStatus {
	return &tkcoordv1.DiskStatus{Level: tkcoordv1.DiskLevel(d.Level), SizeBytes: d.Size, AvailableBytes: d.Available, NeededBytes: d.Needed}
}
