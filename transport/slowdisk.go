package transport

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/transport/internal/hraft"
	"github.com/tkcoord/tkcoord/transport/internal/ident"
	"github.com/tkcoord/tkcoord/transport/membership"
	"github.com/tkcoord/tkcoord/transport/store"
)

// This file keeps leadership away from slow disks. Raft stores an entry on the leader before it replicates
// the entry, so the leader's disk delays every command, whereas a minority of slow followers delays none.
// Each node judges its own disk, in every role; see store.Speed.

const (
	// fasterFactor is how many times faster than the leader's disk a voter's disk must be to justify a transfer.
	fasterFactor = 4
	// syncsPerVote is what a vote costs: Raft stores three values, each with two syncs.
	syncsPerVote = 6
)

// publishDiskSpeed tells the log and the other nodes when this node's disk becomes slow and when it recovers, until ctx ends.
func (n *Node) publishDiskSpeed(ctx context.Context) error {
	for wasSlow := false; sleep(ctx, n.cfg.steerEvery); {
		speed := n.stores.Speed()
		isSlow := speed.Level == store.Slow
		switch {
		case isSlow == wasSlow:
			continue
		case isSlow:
			n.log.Warn("the disk is slow", "latency", speed.Latency)
		default:
			n.log.Info("the disk is no longer slow", "latency", speed.Latency)
		}
		n.gossip.Load().SetSlowDisk(isSlow)
		wasSlow = isSlow
	}
	return nil
}

// watchDiskSpeed does the leader's work about slow disks until ctx ends. It transfers leadership if this
// node's disk is slow and a majority of the voters has much faster disks.
func (n *Node) watchDiskSpeed(ctx context.Context) error {
	ticker := time.NewTicker(n.cfg.steerEvery)
	defer ticker.Stop()
	for {
		committed := n.raft.CommitIndex()
		select {
		case <-ctx.Done():
			return nil
		case <-ticker.C:
		}
		own := n.stores.Speed()
		if own.Level == store.Slow && n.slowTransfers.isDue(own.Recoveries, time.Now()) {
			n.transferToFasterDisk(ctx, own, committed)
		}
		n.probeDisk(own)
	}
}

// probeDisk proposes a tick if the leader is idle and a member's disk is suspect or slow. Only appends can
// confirm the suspicion or show the recovery.
func (n *Node) probeDisk(s store.Speed) {
	needsProbe := s.Level == store.Suspect || s.Level == store.Slow
	if needsProbe && n.proposer.isIdleFor(n.cfg.steerEvery/2) {
		n.proposer.tick()
	}
}

// transferToFasterDisk transfers leadership to the fastest voter that would keep it, provided that a majority of
// the voters is fast. Otherwise commands would still wait for a slow disk, and so would the election.
//
// A voter counts only if it has the entry with the index committed, which the caller has read a round ago.
// A voter that receives no entries would otherwise be judged by its earlier appends.
func (n *Node) transferToFasterDisk(ctx context.Context, own store.Speed, committed uint64) {
	type voter struct {
		serverID string
		PeerStats
	}
	count, others := n.voters()
	fast := queryVoters(ctx, others, func(ctx context.Context, m MemberStatus) (voter, error) {
		s, err := n.peers.Stats(ctx, m.GRPCAddress)
		return voter{m.ServerID, s}, err
	})
	fast = slices.DeleteFunc(fast, func(v voter) bool { return !v.isMuchFasterThan(own) || v.LastIndex < committed })
	if len(fast) < hraft.Majority(count) {
		return
	}
	slices.SortFunc(fast, func(a, b voter) int { return cmp.Compare(a.Speed.Latency, b.Speed.Latency) })
	for _, v := range fast {
		// NB: Every other reason for a transfer takes precedence, so that no rule undoes another; see transferToRoom.
		wouldTransferBack := v.Disk.Level > n.disk.status().Level || n.hasBetterParentLink(v.serverID) ||
			n.hasAlarm(AlarmDigest, v.serverID)
		if wouldTransferBack {
			continue
		}
		err := n.members.Transfer(ctx, raft.ServerID(v.serverID))
		if err != nil && n.raft.State() != raft.Leader { // Another transfer or an election was quicker.
			return
		}
		if err != nil {
			n.log.Warn("the disk is slow, but leadership was not transferred", "to", v.serverID, "err", err)
			continue
		}
		n.slowTransfers.recordTransfer(own.Recoveries, time.Now())
		n.log.Warn("transferred leadership, because the disk is slow", "to", v.serverID, "latency", own.Latency)
		return
	}
}

// isMuchFasterThan reports whether the node has a disk that is fast, and much faster than one of the given speed, and is
// not about to stop.
func (s *PeerStats) isMuchFasterThan(other store.Speed) bool {
	return s.Speed.Level == store.Fast && fasterFactor*s.Speed.Latency <= other.Latency && !s.IsStopping
}

// These constants bound the delay of a transferBackoff. It is forgotten after backoffMemory without a transfer.
const (
	minTransferDelay    = 4 * time.Second
	maxTransferDelay    = 10 * time.Minute
	transferDelayFactor = 4
	backoffMemory       = time.Hour
)

// A transferBackoff keeps leadership from going round if it is the leader's work that makes a node's appends slow,
// as on machines that are short of processor time. Such a node recovers after each transfer, and is slow again when
// it next leads. So each relapse delays the node's next transfer for longer. A node that has not recovered since its
// last transfer, and has won an election, does not wait.
//
// Only the leader's work uses a transferBackoff. The methods take the disk's store.Speed.Recoveries.
type transferBackoff struct {
	delay time.Duration
	// transferredAt is the time of the last transfer, and recoveries is the disk's count at that time.
	transferredAt time.Time
	recoveries    uint64
	// latestRecoveries is the latest count that isDue has seen, and relapsedAt is when isDue first saw that count.
	latestRecoveries uint64
	relapsedAt       time.Time
}

// isDue reports whether a leader whose disk is slow may transfer leadership now.
func (b *transferBackoff) isDue(recoveries uint64, now time.Time) bool {
	if now.Sub(b.transferredAt) > backoffMemory {
		b.delay = 0
	}
	if recoveries != b.latestRecoveries {
		b.latestRecoveries, b.relapsedAt = recoveries, now
	}
	return recoveries == b.recoveries || now.Sub(b.relapsedAt) >= b.delay
}

func (b *transferBackoff) recordTransfer(recoveries uint64, now time.Time) {
	if recoveries != b.recoveries || b.delay == 0 {
		b.delay = min(max(transferDelayFactor*b.delay, minTransferDelay), maxTransferDelay)
	}
	b.transferredAt, b.recoveries = now, recoveries
}

// voteDelay returns how long a disk of the given speed takes to store a vote, or 0 if the disk is not slow. isTooLate is
// true if that exceeds Raft's longest election timeout.
func (n *Node) voteDelay(s store.Speed) (d time.Duration, isTooLate bool) {
	if s.Level == store.Slow {
		d = syncsPerVote * s.Latency
	}
	return d, d > 2*silenceTimeout(n.cfg.Heartbeat)
}

// voteDelayOf is like voteDelay for the last report of another voter. It implements membership.Config.VoteDelay.
func (n *Node) voteDelayOf(id raft.ServerID) (d time.Duration, isTooLate bool) {
	return n.voteDelay(n.lastVoterStats()[string(id)].Speed)
}

// checkDisksForTransfer returns an error that wraps membership.ErrTransferFailed if slow disks would defeat a transfer to
// the voter id, or to any voter if id is empty. That is the case if the target would transfer leadership again, or if the
// election would wait for a vote for longer than any candidate does. The cluster would then have no leader at all.
func (n *Node) checkDisksForTransfer(id raft.ServerID) error {
	speeds := map[raft.ServerID]store.Speed{n.id: n.stores.Speed()}
	for voter, s := range n.lastVoterStats() {
		speeds[raft.ServerID(voter)] = s.Speed
	}
	var late []string // the names of the voters that cannot vote in time
	notSlow := 0
	for voter, s := range speeds {
		if s.Level != store.Slow {
			notSlow++
		} else if _, isTooLate := n.voteDelay(s); isTooLate {
			late = append(late, ident.NodeName(voter))
		}
	}
	slices.Sort(late)
	count, _ := n.voters()
	switch majority := hraft.Majority(count); {
	case id == n.id || count < 2:
	case speeds[id].Level == store.Slow && notSlow >= majority:
		return fmt.Errorf("%w: the disk of %s is slow: a write to its log takes about %v",
			membership.ErrTransferFailed, ident.NodeName(id), speeds[id].Latency.Round(time.Millisecond))
	case len(late) > 0 && len(speeds)-len(late) < majority:
		return fmt.Errorf("%w: no new leader could be elected, because a majority needs a voter whose disk is too slow to store a vote "+
			"in time (%s); repair a disk, start the voters that are down, or raise --heartbeat",
			membership.ErrTransferFailed, strings.Join(late, ", "))
	}
	return nil
}

// SpeedProto returns s as a message.
func SpeedProto(s store.Speed) *tkcoordv1.DiskSpeed {
	return &tkcoordv1.DiskSpeed{Level: tkcoordv1.DiskSpeedLevel(s.Level), LatencyUs: s.Latency.Microseconds()}
}

// SpeedFromProto is the inverse of SpeedProto. A nil message describes a disk that is unmeasured.
func SpeedFromProto(s *tkcoordv1.DiskSpeed) store.Speed {
	return store.Speed{Level: store.SpeedLevel(s.GetLevel()), Latency: time.Duration(s.GetLatencyUs()) * time.Microsecond}
}
