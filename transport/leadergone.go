package transport

import (
	"cmp"
	"context"
	"errors"
	"net"
	"os"
	"slices"
	"syscall"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/transport/internal/hraft"
)

// This file implements fast failover: replacing a leader that is gone without waiting for Raft's
// timeouts. A leader is gone if its process has exited, or if it is silent; see silence.go.
//
// Followers normally start an election after NodeConfig.Heartbeat without contact with the leader.
// That timeout is long, because a healthy leader on a busy machine may be silent for hundreds of
// milliseconds. But when a process exits, the kernel immediately closes its connections and refuses
// new ones. A voter that observes an exit or a silence asks the other voters. If the leader is
// gone for a majority of all voters, the voter with the newest log starts an election.
//
// A false detection costs only an election, which is always safe. It is also unlikely, because a
// majority would have to be wrong:
//
//   - a broken link, even one that refuses connections, affects only one voter;
//   - a leader that hangs or is unreachable does not refuse connections, so the voters wait until
//     it has been silent for the whole timeout;
//   - a leader that has closed only its listener still has its established connections.
//
// The election skips Raft's pre-vote, which peers would reject until their own heartbeat timeouts
// expire. A leadership transfer does the same; see membership.Controller.Transfer.

const (
	// An exiting process does not close all its sockets at the same instant, so leaderExited checks
	// up to exitCheckAttempts times, exitCheckInterval apart.
	exitCheckAttempts = 5
	exitCheckInterval = 5 * time.Millisecond
	// exitDialTimeout bounds one attempt to connect to the leader.
	exitDialTimeout = 100 * time.Millisecond
	// proxyCloseTimeout is how long a proxy in front of the leader may take to notice that the
	// leader has exited and to close a new connection.
	proxyCloseTimeout = 50 * time.Millisecond
	// gonePollTimeout bounds one round of LeaderGone requests to the other voters.
	gonePollTimeout = 200 * time.Millisecond
	// gonePollInterval is the delay before the next round of LeaderGone requests, if too few voters
	// have noticed that the leader is gone.
	gonePollInterval = 10 * time.Millisecond
)

// A Candidate is a voter that wants to start an election because the leader is gone.
type Candidate struct {
	ID                  string
	LastTerm, LastIndex uint64 // of the last entry in the candidate's log
}

// A LeaderGoneReply is the result of Node.LeaderGone.
type LeaderGoneReply struct {
	// Gone is true if the leader's process has exited, or the leader is silent.
	Gone bool
	// Yielded is true if the candidate takes precedence over the responding node, which then starts
	// no election for NodeConfig.yieldTime.
	Yielded bool
}

// LeaderGone reports whether server id, the leader of term, has exited or is silent, as far as
// this node can tell. If id is this node, which may have been restarted, LeaderGone reports whether
// it is no longer the leader of that term.
//
// Two voters that start elections at the same time may both lose. So the reply also says whether
// this node yields to candidate c, which it does if c precedes this node (see Candidate.precedes)
// and this node has not itself claimed the candidacy within the last yieldTime. If the leader has
// exited and this node does not yield, this node tries to replace the leader.
func (n *Node) LeaderGone(ctx context.Context, id string, term uint64, c Candidate) LeaderGoneReply {
	if id == string(n.id) {
		return LeaderGoneReply{Gone: n.raft.State() != raft.Leader || n.raft.CurrentTerm() != term}
	}
	_, leader := n.raft.LeaderWithID()
	if !n.running.Load() || n.raft.CurrentTerm() != term || leader != "" && leader != raft.ServerID(id) ||
		!n.leaderSilent() && !n.leaderExited(ctx, raft.ServerID(id), term) {
		return LeaderGoneReply{}
	}
	self := n.candidate()
	precedes := c.precedes(self)
	if n.raft.State() == raft.Candidate {
		// Raft's own timeout has fired, and triggerElection has no effect during a pre-vote. So this
		// node yields to any candidate for which it could vote.
		precedes = precedes || c.LastTerm == self.LastTerm && c.LastIndex == self.LastIndex
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	first := precedes && time.Since(n.candidateAt) > n.cfg.yieldTime
	if first {
		n.yieldedAt = time.Now()
	} else if !n.leaderSilent() {
		// The candidate now waits for this node, whose own check may have ended before the exit was complete.
		n.suspectLeaderExit()
	}
	return LeaderGoneReply{Gone: true, Yielded: first}
}

func (n *Node) candidate() Candidate {
	s := n.Status()
	return Candidate{string(n.id), s.LastTerm, s.LastIndex}
}

// precedes reports whether c should start an election rather than o. The candidate with the newer
// log precedes, because Raft's voters reject a candidate whose log is older than their own. The
// smaller id breaks a tie.
func (c Candidate) precedes(o Candidate) bool {
	return cmp.Or(cmp.Compare(o.LastTerm, c.LastTerm), cmp.Compare(o.LastIndex, c.LastIndex), cmp.Compare(c.ID, o.ID)) < 0
}

// claimCandidacy records that this node is about to start an election. It returns false if the node
// has yielded to another candidate, or has claimed the candidacy already, within the last yieldTime.
func (n *Node) claimCandidacy() bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	if time.Since(n.yieldedAt) <= n.cfg.yieldTime || time.Since(n.candidateAt) <= n.cfg.yieldTime {
		return false
	}
	n.candidateAt = time.Now()
	return true
}

// leaderExited reports whether the process of server id, the leader of term, has exited. That is
// the case if the server has no connection to this node, and its port either refuses or resets
// new connections, or belongs to a process that is not the leader of term.
func (n *Node) leaderExited(ctx context.Context, id raft.ServerID, term uint64) bool {
	p, ok := n.directory.lookup(id)
	for range exitCheckAttempts {
		if !ok || ctx.Err() != nil {
			return false
		}
		if !n.stream.HasInbound(id) {
			c, err := n.cfg.RaftDial(p.RaftAddress, exitDialTimeout)
			// The kernel resets a connection that arrived just before the exiting process closed its listener.
			if errors.Is(err, syscall.ECONNREFUSED) || errors.Is(err, syscall.ECONNRESET) {
				return true
			}
			if err != nil {
				return false // the leader is unreachable, but it may be healthy
			}
			if closedByPeer(c) {
				return true
			}
			if b, err := n.peers.LeaderGone(ctx, p.GRPCAddress, string(id), term, Candidate{}); err == nil {
				return b.Gone
			}
		}
		select {
		case <-ctx.Done():
		case <-time.After(exitCheckInterval):
		}
	}
	return false
}

// closedByPeer reports whether the other end closed the new connection c without sending anything,
// as a proxy does when its backend is down. A running node would send its hello or wait for the TLS
// handshake. closedByPeer closes c.
func closedByPeer(c net.Conn) bool {
	defer c.Close()
	if c.SetReadDeadline(time.Now().Add(proxyCloseTimeout)) != nil {
		return false
	}
	n, err := c.Read(make([]byte, 1))
	return n == 0 && !errors.Is(err, os.ErrDeadlineExceeded)
}

// suspectLeaderExit wakes watchLeaderProcess, for example because an inbound Raft connection has closed. It does not block.
func (n *Node) suspectLeaderExit() {
	select {
	case n.exitSuspected <- struct{}{}:
	default:
	}
}

// watchLeaderProcess checks whether the leader's process has exited after each call of suspectLeaderExit, until ctx ends.
func (n *Node) watchLeaderProcess(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-n.exitSuspected:
		}
		if n.replaceLeader(ctx) {
			n.log.Info("the leader's process is gone: calling an election", "term", n.raft.CurrentTerm())
		}
	}
}

// replaceLeader starts an election if a majority agrees that the leader is gone and
// this node takes precedence among the candidates. It reports whether it started one.
func (n *Node) replaceLeader(ctx context.Context) bool {
	_, leader := n.raft.LeaderWithID()
	term := n.raft.CurrentTerm()
	ctx, cancel := context.WithTimeout(ctx, n.cfg.Heartbeat) // after that, Raft's own timeout fires
	defer cancel()
	self, ok := mayReplaceLeader(n.members.Configuration(), leader, n.id)
	silent := n.leaderSilent()
	if !ok || !silent && !n.leaderExited(ctx, leader, term) {
		return false
	}
	for {
		agreed := n.quorumConfirmsGone(ctx, leader, term) && n.claimCandidacy()
		// NB: start an election only if this node still follows the same leader. If this node has
		// become the leader, the request would make it step down.
		if _, now := n.raft.LeaderWithID(); now != leader || n.raft.CurrentTerm() != term || n.raft.State() != raft.Follower {
			return false
		}
		if silent && !n.leaderSilent() {
			return false
		}
		if agreed {
			return hraft.AwaitCall(ctx, func() error { return n.triggerElection(self) }) == nil
		}
		select {
		case <-ctx.Done():
			return false
		case <-time.After(gonePollInterval):
		}
	}
}

// mayReplaceLeader returns the configuration entry of server id, and reports whether that server
// may start an election to replace leader. It must be a voter, and not the leader itself.
func mayReplaceLeader(conf raft.Configuration, leader, id raft.ServerID) (self raft.Server, ok bool) {
	self, ok = hraft.FindServer(conf, id)
	return self, ok && self.Suffrage == raft.Voter && leader != "" && leader != id
}

// quorumConfirmsGone asks the other voters whether the leader is gone. It reports
// whether the voters that confirm it form a majority together with this node, and all of them
// yield to this node.
func (n *Node) quorumConfirmsGone(ctx context.Context, leader raft.ServerID, term uint64) bool {
	ctx, cancel := context.WithTimeout(ctx, gonePollTimeout)
	defer cancel()
	count, others := n.voters()
	others = slices.DeleteFunc(others, func(m MemberStatus) bool { return m.ServerID == string(leader) })
	self := n.candidate()
	gone := 1
	for _, b := range queryVoters(ctx, others, func(ctx context.Context, m MemberStatus) (LeaderGoneReply, error) {
		return n.peers.LeaderGone(ctx, m.GRPCAddress, string(leader), term, self)
	}) {
		switch {
		case b.Gone && !b.Yielded:
			return false
		case b.Gone:
			gone++
		}
	}
	return gone >= hraft.Majority(count)
}
