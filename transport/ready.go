package transport

import (
	"errors"
	"fmt"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport/internal/ident"
)

// Reasons for not serving.
var (
	errOddReplica = errors.New("its state differs from the other replicas': replace its disk")
	errRemoved    = errors.New("it was removed from the cluster")
	errUnfounded  = errors.New("it is in no cluster yet")
	errNobody     = errors.New("no leader is known")
	errNowhere    = errors.New("the leader's address is not known")
	errBehind     = errors.New("it is behind the leader")
	errVoteless   = errors.New("it does not vote yet")
)

// Serving returns nil if this node may answer requests, and otherwise why not.
func (n *Node) Serving() error {
	if err := n.replica.Halted(); err != nil {
		return err
	}
	if level := n.beyond.Load(); level > 0 {
		return fmt.Errorf("the cluster has level %d, this node reads log formats up to %d: upgrade it", level, fsm.NewestFormat)
	}
	if now := n.outlived.Load(); now != nil {
		return errors.New(ident.SupersededMessage(n.id, *now))
	}
	if n.members.Removed() {
		return errRemoved
	}
	if n.alarmed(AlarmDigest, string(n.id)) {
		return errOddReplica
	}
	return nil
}

// readyLag is how many committed entries a ready node may have to apply.
const readyLag = 5000

// Deciding returns nil if this node can have requests decided now: it serves,
// it knows a leader, and its replica has caught up with that leader. Otherwise
// it returns why not. It changes with each election.
func (n *Node) Deciding() error {
	if err := n.Serving(); err != nil {
		return err
	}
	if err := n.Unfounded(); err != nil {
		return err
	}
	if l, ok := n.Leader(); !ok {
		return errNobody
	} else if l.Address == "" { // nothing could be forwarded to it
		return errNowhere
	}
	if !n.current.Load() {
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
			n.arrived.Store(false)
		}
		return err
	}
	if n.arrived.Load() {
		return nil
	}
	if err := n.Deciding(); err != nil {
		return err
	}
	if n.members.AwaitsVote(n.id) {
		n.placed.Store(0)
		return errVoteless
	}
	if !n.settled() {
		return errVoteless
	}
	n.arrived.Store(true)
	return nil
}

// settled reports whether the configuration that this node has is committed;
// otherwise it may still be undone. Raft does not say in which entry it stands. So
// everything has to be committed that was in the log when the node first saw itself
// in the configuration.
func (n *Node) settled() bool {
	n.placed.CompareAndSwap(0, n.raft.LastIndex())
	return n.raft.CommitIndex() >= n.placed.Load()
}
