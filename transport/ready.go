package transport

import (
	"errors"
	"fmt"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport/internal/ident"
)

// Reasons for not serving.
var (
	errDiverged        = errors.New("its state differs from the other replicas': replace its disk")
	errRemoved         = errors.New("it was removed from the cluster")
	errNotInitialized  = errors.New("it is in no cluster yet")
	errNoLeader        = errors.New("no leader is known")
	errNoLeaderAddress = errors.New("the leader's address is not known")
	errBehind          = errors.New("it is behind the leader")
	errNotVoter        = errors.New("it does not vote yet")
)

// Serving returns nil if this node may answer requests, and otherwise why not.
func (n *Node) Serving() error {
	if err := n.replica.Halted(); err != nil {
		return err
	}
	if version := n.unsupportedVersion.Load(); version > 0 {
		return fmt.Errorf("the cluster has level %d, this node reads log formats up to %d: upgrade it", version, fsm.NewestFormat)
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

// readyLag is how many committed entries a ready node may have to apply.
const readyLag = 5000

// CheckAvailable returns nil if this node can have requests decided now: it serves,
// it knows a leader, and its replica has caught up with that leader. Otherwise
// it returns why not. It changes with each election.
func (n *Node) CheckAvailable() error {
	if err := n.Serving(); err != nil {
		return err
	}
	if err := n.CheckInitialized(); err != nil {
		return err
	}
	if l, ok := n.Leader(); !ok {
		return errNoLeader
	} else if l.Address == "" { // nothing could be forwarded to it
		return errNoLeaderAddress
	}
	if !n.caughtUp.Load() {
		return errBehind
	}
	if commit, applied := n.raft.CommitIndex(), n.raft.AppliedIndex(); commit > applied+readyLag {
		return fmt.Errorf("%w: %d entries to apply", errBehind, commit-applied)
	}
	return nil
}

// Ready returns nil if this node should be sent traffic, and otherwise why not.
// It is for load balancers, and for those who replace nodes one by one:
//
//   - a new process is ready once it can have requests decided and, if it is to
//     vote, votes. Until then the next node must not be taken down;
//   - from then on it stays ready while it serves, also without a leader. In an
//     election no node has a leader, and a load balancer must not remove them all.
//     Requests are then answered from credits that the node holds, or wait for the
//     next leader.
//
// After a node was removed from the cluster, the first rule applies again.
func (n *Node) Ready() error {
	if err := n.Serving(); err != nil {
		if errors.Is(err, errRemoved) {
			n.wasReady.Store(false)
		}
		return err
	}
	if n.wasReady.Load() {
		return nil
	}
	if err := n.CheckAvailable(); err != nil {
		return err
	}
	if n.members.AwaitsVote(n.id) {
		n.configIndex.Store(0)
		return errNotVoter
	}
	if !n.isConfigCommitted() {
		return errNotVoter
	}
	n.wasReady.Store(true)
	return nil
}

// isConfigCommitted reports whether the configuration that this node has is committed;
// otherwise it may still be undone. Raft does not say in which entry it stands. So
// everything has to be committed that was in the log when the node first saw itself
// in the configuration.
func (n *Node) isConfigCommitted() bool {
	n.configIndex.CompareAndSwap(0, n.raft.LastIndex())
	return n.raft.CommitIndex() >= n.configIndex.Load()
}
