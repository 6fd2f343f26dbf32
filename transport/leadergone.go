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

// How a leader whose process has ended is replaced without waiting.
//
// Followers call an election when they have heard nothing for NodeConfig.Heartbeat.
// That is long, because on a busy machine a healthy leader may be silent for hundreds
// of milliseconds. But when a process ends, the kernel closes its connections at once
// and refuses new ones. A voter that sees this asks the others. If a majority of all
// voters sees it too, the one with the newest log calls an election.
//
// A mistake here only costs an election, which is always safe. And a majority would
// have to make it:
//
//   - a broken link, also one that refuses connections, is seen by one voter
//     only;
//   - a leader that hangs or cannot be reached does not refuse connections, so voters
//     wait as usual;
//   - a leader that closed only its listener still has its connections.
//
// Before an election raft asks its peers whether they have lost the leader, too, and
// they say no until they have waited themselves. That question is left out here, as in
// a transfer of leadership, see membership.Controller.Transfer.

const (
	// A process that ends does not close everything at the same instant. So the
	// leader is looked at up to exitCheckAttempts times, with exitCheckInterval between them.
	exitCheckAttempts = 5
	exitCheckInterval = 5 * time.Millisecond
	// exitDialTimeout bounds one attempt to connect.
	exitDialTimeout = 100 * time.Millisecond
	// proxyCloseTimeout is how long a proxy in front of the leader may take to notice that
	// it is gone and close the connection.
	proxyCloseTimeout = 50 * time.Millisecond
	// yieldTime is for how long a voter leaves the election to another one.
	yieldTime = 300 * time.Millisecond
	// exitPollTimeout bounds one round of questions to the other voters.
	exitPollTimeout = 200 * time.Millisecond
	// exitPollInterval is the pause before the others are asked again, if too few had
	// noticed.
	exitPollInterval = 10 * time.Millisecond
)

// A Candidate is a voter that wants to call an election because the leader is
// gone.
type Candidate struct {
	ID                  string
	LastTerm, LastIndex uint64 // of its log
}

// A LeaderGoneReply is the answer of Node.LeaderGone.
type LeaderGoneReply struct {
	Gone    bool // the leader's process has ended
	Yielded bool // the candidate has the newer log; this node calls no election for yieldTime
}

// LeaderGone reports whether the process of the leader of a term has ended, as far
// as this node can tell. If id is this node, it reports whether it no longer leads
// in that term: it may have been started again.
//
// Two voters that call an election at once may both lose it. So the one with the newer
// log goes first.
func (n *Node) LeaderGone(ctx context.Context, id string, term uint64, c Candidate) LeaderGoneReply {
	if id == string(n.id) {
		return LeaderGoneReply{Gone: n.raft.State() != raft.Leader || n.raft.CurrentTerm() != term}
	}
	_, leader := n.raft.LeaderWithID()
	if !n.running.Load() || n.raft.CurrentTerm() != term || leader != "" && leader != raft.ServerID(id) ||
		!n.leaderExited(ctx, raft.ServerID(id), term) {
		return LeaderGoneReply{}
	}
	self := n.candidate()
	n.mu.Lock()
	defer n.mu.Unlock()
	first := c.precedes(self) && time.Since(n.candidateAt) > yieldTime
	if first {
		n.yieldedAt = time.Now()
	}
	return LeaderGoneReply{Gone: true, Yielded: first}
}

func (n *Node) candidate() Candidate {
	s := n.Status()
	return Candidate{string(n.id), s.LastTerm, s.LastIndex}
}

// precedes orders candidates. The newest log comes first: no other could win.
func (c Candidate) precedes(o Candidate) bool {
	return cmp.Or(cmp.Compare(o.LastTerm, c.LastTerm), cmp.Compare(o.LastIndex, c.LastIndex), cmp.Compare(c.ID, o.ID)) < 0
}

// claimCandidacy makes this node a candidate, unless it lets another one go first.
func (n *Node) claimCandidacy() bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	if time.Since(n.yieldedAt) <= yieldTime {
		return false
	}
	n.candidateAt = time.Now()
	return true
}

// leaderExited reports whether the process of a leader has ended: it has no connection
// to this node, and its port refuses new ones or belongs to a process that does
// not lead.
func (n *Node) leaderExited(ctx context.Context, id raft.ServerID, term uint64) bool {
	p, ok := n.directory.lookup(id)
	for range exitCheckAttempts {
		if !ok || ctx.Err() != nil {
			return false
		}
		if !n.stream.HasInbound(id) {
			c, err := n.cfg.RaftDial(p.RaftAddress, exitDialTimeout)
			if errors.Is(err, syscall.ECONNREFUSED) {
				return true
			}
			if err != nil {
				return false // not reached: it may be well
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

// closedByPeer reports whether the other end of a new connection closed it without a word, as
// a proxy does whose backend is gone. It closes the connection. A node would speak
// first, or wait for TLS.
func closedByPeer(c net.Conn) bool {
	defer c.Close()
	if c.SetReadDeadline(time.Now().Add(proxyCloseTimeout)) != nil {
		return false
	}
	n, err := c.Read(make([]byte, 1))
	return n == 0 && !errors.Is(err, os.ErrDeadlineExceeded)
}

// watchLeaderProcess checks whether the leader's process has ended whenever a
// connection from a peer ends.
func (n *Node) watchLeaderProcess(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-n.inboundClosed:
		}
		if n.replaceLeader(ctx) {
			n.log.Info("the leader's process is gone: calling an election", "term", n.raft.CurrentTerm())
		}
	}
}

// replaceLeader calls an election if the leader's process is gone and this node is the one
// to do so. It reports whether it did.
func (n *Node) replaceLeader(ctx context.Context) bool {
	_, leader := n.raft.LeaderWithID()
	term := n.raft.CurrentTerm()
	ctx, cancel := context.WithTimeout(ctx, n.cfg.Heartbeat) // from then on raft does it
	defer cancel()
	self, ok := mayReplaceLeader(n.members.Configuration(), leader, n.id)
	if !ok || !n.leaderExited(ctx, leader, term) {
		return false
	}
	for {
		agreed := n.quorumConfirmsExit(ctx, leader, term) && n.claimCandidacy()
		// NB: only if it is still a follower of that leader. A leader would step
		// down.
		if _, now := n.raft.LeaderWithID(); now != leader || n.raft.CurrentTerm() != term || n.raft.State() != raft.Follower {
			return false
		}
		if agreed {
			return hraft.AwaitCall(ctx, func() error { return n.triggerElection(self) }) == nil
		}
		select {
		case <-ctx.Done():
			return false
		case <-time.After(exitPollInterval):
		}
	}
}

// mayReplaceLeader returns the server id, if it votes and so may call an election
// when the leader is gone.
func mayReplaceLeader(conf raft.Configuration, leader, id raft.ServerID) (self raft.Server, ok bool) {
	self, ok = hraft.FindServer(conf, id)
	return self, ok && self.Suffrage == raft.Voter && leader != "" && leader != id
}

// quorumConfirmsExit asks the other voters whether the leader is gone. It reports whether this node
// and those that say so are a majority, and all of them let it go first.
func (n *Node) quorumConfirmsExit(ctx context.Context, leader raft.ServerID, term uint64) bool {
	ctx, cancel := context.WithTimeout(ctx, exitPollTimeout)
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
