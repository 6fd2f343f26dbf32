package transport

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport/internal/ident"
)

// These errors are the reasons why a node does not serve or is not ready.
var (
	errDiverged        = errors.New("its state differs from the other replicas': replace its disk")
	errRemoved         = errors.New("it was removed from the cluster")
	errNotInitialized  = errors.New("it is in no cluster yet")
	errNoLeader        = errors.New("no leader is known")
	errNoLeaderAddress = errors.New("the leader's address is not known")
	errBehind          = errors.New("it is behind the leader")
	errClockBehind     = errors.New("the cluster clock has not caught up with the wall clocks yet")
	errNotVoter        = errors.New("it does not vote yet")
)

// Serving returns nil if this node may serve requests, and otherwise the reason why it must not.
func (n *Node) Serving() error {
	if err := n.replica.Halted(); err != nil {
		return err
	}
	if version := n.unsupportedVersion.Load(); version > 0 {
		return fmt.Errorf("the cluster version is %d, this node reads log formats up to %d: upgrade it", version, fsm.NewestFormat)
	}
	if identity := n.supersededBy.Load(); identity != nil {
		return errors.New(ident.SupersededMessage(n.id, *identity))
	}
	if n.members.Removed() {
		return errRemoved
	}
	if n.hasAlarm(AlarmDigest, string(n.id)) {
		return errDiverged
	}
	return nil
}

// readyLag is the maximum number of committed entries that a ready node may have left to apply.
const readyLag = 5000

// CheckAvailable returns nil if this node can currently handle requests that need the leader: it is
// serving, it knows the leader, and its replica has caught up with that leader. Otherwise it
// returns the reason. It fails temporarily during every election.
func (n *Node) CheckAvailable() error {
	if err := n.Serving(); err != nil {
		return err
	}
	if err := n.CheckInitialized(); err != nil {
		return err
	}
	if l, ok := n.Leader(); !ok {
		return errNoLeader
	} else if l.Address == "" { // requests could not be forwarded to the leader
		return errNoLeaderAddress
	}
	if !n.caughtUp.Load() && n.IsClockBehind() {
		return errClockBehind
	}
	if !n.caughtUp.Load() {
		return errBehind
	}
	if commit, applied := n.raft.CommitIndex(), n.raft.AppliedIndex(); commit > applied+readyLag {
		return fmt.Errorf("%w: %d entries to apply", errBehind, commit-applied)
	}
	return nil
}

// CheckJoined returns nil if this process has become a working member of its cluster, and otherwise
// the reason why not. A process has joined once CheckAvailable has succeeded and, if the node is due to
// become a voter, it is one. A rolling restart must not stop the next node before then.
//
// From then on, CheckJoined succeeds as long as the node is serving, even without a leader. A node that
// was removed from the cluster has to join again.
func (n *Node) CheckJoined() error {
	if err := n.Serving(); err != nil {
		if errors.Is(err, errRemoved) {
			n.hasJoined.Store(false)
		}
		return err
	}
	if n.hasJoined.Load() {
		return nil
	}
	if err := n.CheckAvailable(); err != nil {
		return err
	}
	if err := n.checkNeverVotes(); err != nil { // The leader may have promoted the node just as it stopped to get the flag.
		return err
	}
	if n.members.AwaitsVote(n.id) {
		n.configIndex.Store(0)
		return errNotVoter
	}
	if !n.isConfigCommitted() {
		return errNotVoter
	}
	n.hasJoined.Store(true)
	return nil
}

// startupPollInterval is how often AwaitStartup looks at the node.
const startupPollInterval = 20 * time.Millisecond

// AwaitStartup returns nil when the node has come as far as it can without the help of an operator,
// or ctx's error if ctx ends first. That is the case when
//
//   - the node has joined, see CheckJoined, so that a rolling restart may stop the next node, or
//   - the node does not serve, or
//   - the node has known no leader for longer than an election takes. Its cluster may not be bootstrapped
//     yet, or may lack a quorum until further nodes are started.
//
// As long as the node has a leader, AwaitStartup waits, however long the node takes to catch up.
func (n *Node) AwaitStartup(ctx context.Context) error {
	for leaderSeen := time.Now(); n.Serving() == nil && n.CheckJoined() != nil; {
		if _, leader := n.raft.LeaderWithID(); leader != "" {
			leaderSeen = time.Now()
		} else if time.Since(leaderSeen) > n.patience() {
			break
		}
		if !sleep(ctx, startupPollInterval) {
			return ctx.Err()
		}
	}
	return nil
}

// isConfigCommitted reports whether the Raft configuration that includes this node is committed,
// and so can no longer be rolled back. Raft does not expose the index of the configuration entry.
// So n.configIndex records the last log index at the time when the node first saw itself in the
// configuration, and that index must be committed.
func (n *Node) isConfigCommitted() bool {
	n.configIndex.CompareAndSwap(0, n.raft.LastIndex())
	return n.raft.CommitIndex() >= n.configIndex.Load()
}
