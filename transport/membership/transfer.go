package membership

import (
	"context"
	"errors"
	"fmt"
	"io"
	"syscall"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/transport/gossip"
	"github.com/tkcoord/tkcoord/transport/internal/hraft"
	"github.com/tkcoord/tkcoord/transport/stream"
)

// To hand leadership over, a voter is asked to call an election at once. Raft
// has a transfer of its own that does so, but while the target does not answer
// it refuses all commands, and a second transfer may never end (see
// TestRaftForgetsTransfer). So an operator's mistake could stop the cluster.
// Here commands wait only once the target has answered and is close behind, and
// for at most handOverTimeout.

const (
	// handOverTimeout bounds how long commands may wait for a new leader. An election
	// takes two writes to a disk and a round trip.
	handOverTimeout = time.Second
	// statsTimeout is how long the candidates for a transfer may take to report their last log index.
	statsTimeout = time.Second
)

// Transfer hands leadership to a voter, or if id is empty to the first one that
// answers and is close behind. It returns nil once this node no longer leads. After
// an error it still leads and accepts commands:
//
//   - ErrNotLeader, ErrUnknownMember for a server that does not vote, ErrQuorum if no
//     other does;
//   - ErrTransferring while another transfer runs;
//   - ErrNotHandedOver, with the reason. The target may still take over later.
func (m *Controller) Transfer(ctx context.Context, id raft.ServerID) error {
	if m.raft.State() != raft.Leader {
		return hraft.ErrNotLeader
	}
	if id == m.cfg.ID {
		return nil
	}
	if !m.transferring.CompareAndSwap(false, true) {
		return ErrTransferring
	}
	defer m.transferring.Store(false)
	if err := m.lockConfig(ctx); err != nil { // NB: a change of servers would put the target behind
		return fmt.Errorf("%w: %w", ErrNotHandedOver, err)
	}
	defer m.unlockConfig()
	return m.handOver(ctx, id)
}

// handOver is Transfer for who has the turn.
func (m *Controller) handOver(ctx context.Context, id raft.ServerID) error {
	candidates, err := m.successors(id)
	if err != nil {
		return err
	}
	to, err := m.firstReady(ctx, candidates)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, handOverTimeout)
	defer cancel()
	resume, err := m.cfg.Pause(ctx)
	defer resume()
	if err == nil {
		err = hraft.Poll(ctx, func() bool {
			index, _, err := m.cfg.Stats(ctx, to.peer)
			return err == nil && index >= m.raft.LastIndex()
		})
	}
	if err == nil {
		err = hraft.AwaitCall(ctx, func() error { return m.elect(to.server) })
	}
	if err == nil {
		err = hraft.Poll(ctx, func() bool { return m.raft.State() != raft.Leader })
	}
	if err != nil && m.raft.State() == raft.Leader {
		return fmt.Errorf("%w: %s answered and did not take over: %w", ErrNotHandedOver, to.server.ID, err)
	}
	return nil
}

// elect asks a server to call an election. Idle connections that the server has closed, as it does when its
// certificate changes, are only noticed when they are used. So each of them may fail once.
func (m *Controller) elect(s raft.Server) (err error) {
	for range stream.MaxIdleConns + 1 {
		err = m.cfg.Elect(s)
		closed := errors.Is(err, io.EOF) || errors.Is(err, syscall.EPIPE) || errors.Is(err, syscall.ECONNRESET)
		if !closed || m.raft.State() != raft.Leader {
			break
		}
	}
	return err
}

// A successor is a voter that may be asked to lead.
type successor struct {
	server raft.Server
	peer   gossip.Peer
}

// successors returns the named voter, or all others.
func (m *Controller) successors(id raft.ServerID) (all []successor, err error) {
	conf := m.Configuration()
	if s, ok := hraft.FindServer(conf, id); id != "" && (!ok || s.Suffrage != raft.Voter) {
		return nil, fmt.Errorf("hand over to %s, which is not a voter: %w", id, ErrUnknownMember)
	}
	for _, s := range hraft.Voters(conf) {
		if s.ID != m.cfg.ID && (id == "" || s.ID == id) {
			p, _ := m.gossip.Peer(string(s.ID))
			all = append(all, successor{s, p})
		}
	}
	if len(all) == 0 {
		return nil, fmt.Errorf("hand over: there is no other voter: %w", ErrQuorum)
	}
	return all, nil
}

// firstReady asks all candidates at once and returns the first that answers and is
// close behind.
func (m *Controller) firstReady(ctx context.Context, candidates []successor) (successor, error) {
	ctx, cancel := context.WithTimeout(ctx, statsTimeout)
	defer cancel()
	type answer struct {
		successor
		err error
	}
	answers := make(chan answer, len(candidates))
	for _, c := range candidates {
		go func() { answers <- answer{c, m.checkCaughtUp(ctx, c)} }() // ends with ctx
	}
	var errs []error
	for range candidates {
		a := <-answers
		if a.err == nil {
			return a.successor, nil
		}
		errs = append(errs, a.err)
	}
	return successor{}, fmt.Errorf("%w, no command had to wait: %w", ErrNotHandedOver, errors.Join(errs...))
}

// checkCaughtUp reports why a server cannot take over now, or nil.
func (m *Controller) checkCaughtUp(ctx context.Context, c successor) error {
	if !c.peer.Present() || c.peer.RaftAddress == "" {
		return fmt.Errorf("%s is down", c.server.ID)
	}
	index, _, err := m.cfg.Stats(ctx, c.peer)
	if err != nil {
		return fmt.Errorf("%s does not answer: %v", c.server.ID, err) // NB: its code is not ours
	}
	if last := m.raft.LastIndex(); index+m.cfg.MaxLag < last {
		return fmt.Errorf("%s is %d entries behind", c.server.ID, last-index)
	}
	return nil
}
