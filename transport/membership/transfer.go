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

// This file transfers leadership by asking a voter to start an election immediately. Raft's
// built-in transfer does the same, but it rejects all commands while the target does not respond,
// and a second transfer may never finish (see TestRaftForgetsTransfer). An operator's mistake could
// therefore stop the cluster. Here, commands are paused only after the target has responded and has
// nearly caught up, and for at most transferTimeout after the entry in flight has completed.

const (
	// drainTimeout bounds the wait for the entry in flight. That wait delays no command, because each
	// command would wait for the entry anyway. The timeout exceeds the store's default deadline for a write.
	drainTimeout = 10 * time.Second
	// transferTimeout bounds how long commands stay paused after that. An election takes a
	// stored vote and a round trip. A target with a slow disk also gets its Config.VoteDelay, because
	// it would depose the leader and then lose the election if the leader appended an entry meanwhile.
	transferTimeout = time.Second
	// statsTimeout is how long the candidates for a transfer may take to report their last log index.
	statsTimeout = time.Second
)

// Transfer transfers leadership to the voter id or, if id is empty, to the first voter that
// responds and has nearly caught up. A voter with a slow disk is then the last choice. Transfer returns nil
// once this node is no longer the leader, or immediately if id is this node. It first waits for any other
// transfer. A leader keeps accepting commands after a failed transfer. The errors are:
//
//   - ErrNotLeader, also if id is not empty and another transfer has succeeded meanwhile;
//   - ErrUnknownMember if id is not a voter, and ErrQuorum if there is no other voter;
//   - ErrTransferFailed, with the reason. The target may still take over later.
func (m *Controller) Transfer(ctx context.Context, id raft.ServerID) error {
	if m.raft.State() != raft.Leader {
		return hraft.ErrNotLeader
	}
	if id == m.cfg.ID {
		return nil
	}
	if err := m.lockConfig(ctx); err != nil { // NB: a configuration change would put the target behind
		return fmt.Errorf("%w: %w", ErrTransferFailed, err)
	}
	defer m.unlockConfig()
	switch {
	case m.raft.State() == raft.Leader:
		return m.transferLocked(ctx, id)
	case id == "":
		return nil
	}
	return hraft.ErrNotLeader
}

// transferLocked implements Transfer. The caller must hold the configuration lock.
func (m *Controller) transferLocked(ctx context.Context, id raft.ServerID) error {
	candidates, err := m.successors(id)
	if err != nil {
		return err
	}
	to, err := m.firstReady(ctx, candidates)
	if err != nil {
		return err
	}
	drain, cancel := context.WithTimeout(ctx, drainTimeout)
	defer cancel()
	resume, err := m.cfg.Pause(drain)
	defer resume()
	if err != nil && m.raft.State() == raft.Leader {
		return fmt.Errorf("%w: %w", ErrTransferFailed, err)
	}
	ctx, cancel = context.WithTimeout(ctx, transferTimeout+to.voteDelay)
	defer cancel()
	err = hraft.Poll(ctx, func() bool {
		index, _, err := m.cfg.Stats(ctx, to.peer)
		return err == nil && index >= m.raft.LastIndex()
	})
	if m.raft.State() != raft.Leader { // An election has overtaken the transfer, and must not be disturbed.
		return nil
	}
	if err == nil {
		err = hraft.AwaitCall(ctx, func() error { return m.elect(to.server) })
	}
	if err == nil {
		err = hraft.Poll(ctx, func() bool { return m.raft.State() != raft.Leader })
	}
	if err != nil && m.raft.State() == raft.Leader {
		return fmt.Errorf("%w: %s answered and did not take over: %w", ErrTransferFailed, to.server.ID, err)
	}
	return nil
}

// elect asks a server to start an election. The server may have closed idle pooled connections, for
// example when its certificate changed, and that is noticed only when a connection is used. So
// elect retries once for each connection that the pool can hold.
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

// A successor is a voter to which leadership may be transferred.
type successor struct {
	server raft.Server
	peer   gossip.Peer
	// voteDelay and isTooLate are the results of Config.VoteDelay.
	voteDelay time.Duration
	isTooLate bool
}

// successors returns the voter id, or all voters other than this node if id is empty.
func (m *Controller) successors(id raft.ServerID) (all []successor, err error) {
	conf := m.Configuration()
	if s, ok := hraft.FindServer(conf, id); id != "" && (!ok || s.Suffrage != raft.Voter) {
		return nil, fmt.Errorf("hand over to %s, which is not a voter: %w", id, ErrUnknownMember)
	}
	for _, s := range hraft.Voters(conf) {
		if s.ID != m.cfg.ID && (id == "" || s.ID == id) {
			p, _ := m.directory.Peer(string(s.ID))
			delay, isTooLate := m.cfg.VoteDelay(s.ID)
			all = append(all, successor{s, p, delay, isTooLate})
		}
	}
	if len(all) == 0 {
		return nil, fmt.Errorf("hand over: there is no other voter: %w", ErrQuorum)
	}
	return all, nil
}

// firstReady checks all candidates concurrently, and returns the first one that responds and lags
// by at most Config.MaxLag entries. It returns a candidate with a slow disk only if no other is ready.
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
	var slow []successor
	for range candidates {
		switch a := <-answers; {
		case a.err != nil:
			errs = append(errs, a.err)
		case a.voteDelay > 0:
			slow = append(slow, a.successor)
		default:
			return a.successor, nil
		}
	}
	if len(slow) > 0 {
		return slow[0], nil
	}
	return successor{}, fmt.Errorf("%w, no command had to wait: %w", ErrTransferFailed, errors.Join(errs...))
}

// checkCaughtUp returns nil if c can take over leadership now, and otherwise the reason why not.
func (m *Controller) checkCaughtUp(ctx context.Context, c successor) error {
	if !c.peer.Present() || c.peer.RaftAddress == "" {
		return fmt.Errorf("%s is down", c.server.ID)
	}
	if c.isTooLate {
		return fmt.Errorf("the disk of %s is too slow for it to win an election", c.server.ID)
	}
	index, _, err := m.cfg.Stats(ctx, c.peer)
	if err != nil {
		// NB: %v, so that callers do not see the peer's status code.
		return fmt.Errorf("%s does not answer: %v", c.server.ID, err)
	}
	if last := m.raft.LastIndex(); index+m.cfg.MaxLag < last {
		return fmt.Errorf("%s is %d entries behind", c.server.ID, last-index)
	}
	return nil
}
