package transport

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/transport/gossip"
	"github.com/tkcoord/tkcoord/transport/internal/ident"
	"github.com/tkcoord/tkcoord/transport/membership"
)

// A MemberStatus is one server of the cluster as this node sees it.
type MemberStatus struct {
	ID       string // name of the node
	ServerID string // name/incarnation, its raft id
	Site     string
	Version  string

	RaftAddress, GRPCAddress, HTTPAddress string

	Voter, Leader bool
	// NeverVotes is true if the server's node is known to have NodeConfig.NeverVotes.
	NeverVotes bool
	// Replaced is true if the server's node lost its disk and rejoined as a new server. This server
	// is removed once its replacement votes.
	Replaced bool
	Gossip   string // alive, suspect, dead, left or unknown
	// Lag is the number of entries that the server has not applied yet. It is -1 if unknown, which
	// it always is when this node is not the leader.
	Lag int64
	// WallOffset is the server's wall clock minus the cluster clock, in ms, at its last report.
	WallOffset int64
	// Healthy is true if the server is alive in gossip, has authenticated its addresses, has not
	// been replaced and, as far as this node knows, lags by at most readyLag entries.
	Healthy bool
	// SlowDisk is true if the server says in gossip that its disk is slow.
	SlowDisk bool
	// LogVersion is the newest log format that the server can read, or 0 if it is unknown.
	LogVersion uint32
}

// isHealthy computes Healthy from the other fields. A node that has just responded to the leader counts as alive even if
// gossip suspects it, which any stranger can bring about with a flood of packets.
func (m *MemberStatus) isHealthy() bool {
	hasResponded := m.Lag >= 0
	isAlive := m.Gossip == gossip.Alive.String() || m.Gossip == gossip.Suspect.String() && hasResponded
	return isAlive && m.GRPCAddress != "" && m.Lag <= readyLag
}

// Members returns the servers in this node's latest Raft configuration.
func (n *Node) Members() []MemberStatus {
	_, leader := n.raft.LeaderWithID()
	stats := n.lastVoterStats()
	var all []MemberStatus
	for _, s := range n.raft.GetConfiguration().Configuration().Servers {
		m := MemberStatus{
			ID: ident.NodeName(s.ID), ServerID: string(s.ID), RaftAddress: string(s.Address),
			Voter: s.Suffrage == raft.Voter, Leader: s.ID == leader, Gossip: "unknown", Lag: -1,
		}
		if info, ok := n.directory.lookup(s.ID); ok {
			m.Site, m.Version, m.LogVersion, m.NeverVotes = info.Site, info.Version, info.LogVersion, info.NeverVotes
			m.RaftAddress, m.GRPCAddress, m.HTTPAddress = info.RaftAddress, info.GRPCAddress, info.HTTPAddress
		}
		if p, ok := n.gossip.Load().Peer(string(s.ID)); ok {
			m.Gossip, m.SlowDisk = p.State.String(), p.SlowDisk && p.Present()
		}
		_, m.Replaced = ident.Replacement(s)
		if m.Replaced { // NB: the addresses now belong to the server's replacement
			m.RaftAddress, m.GRPCAddress, m.HTTPAddress = "", "", ""
		}
		if n.cfg.IsStandalone {
			m.RaftAddress = ""
		}
		if st, ok := stats[string(s.ID)]; ok {
			m.Lag, m.WallOffset = max(0, int64(n.raft.AppliedIndex())-int64(st.AppliedIndex)), int64(st.offset)
		}
		m.Healthy = m.isHealthy()
		if s.ID == n.id {
			m.WallOffset = int64(n.clock.WallOffset())
			if n.leading.Load() {
				m.Lag = 0
			}
		}
		all = append(all, m)
	}
	return all
}

// voters returns the number of voters, and the voters other than this node to which requests can be
// sent. A replaced server is included in count but not in others.
func (n *Node) voters() (count int, others []MemberStatus) {
	for _, m := range n.Members() {
		if !m.Voter {
			continue
		}
		count++
		if m.ServerID != string(n.id) && !m.Replaced {
			others = append(others, m)
		}
	}
	return count, others
}

// Addresses are where a node can be reached.
type Addresses struct{ GRPC, Raft, Gossip, HTTP string }

// Addresses returns the addresses at which other nodes and clients reach this node.
func (n *Node) Addresses() Addresses {
	return Addresses{GRPC: n.cfg.GRPCAddress, Raft: n.cfg.RaftAddress, Gossip: n.gossip.Load().Address(), HTTP: n.cfg.HTTPAddress}
}

// resolveServer returns the Raft server id of the member with the given node name or server id. If
// replaced is true, a node name also matches servers that have been replaced.
func (n *Node) resolveServer(name string, replaced bool) (raft.ServerID, error) {
	var found []MemberStatus
	for _, m := range n.Members() {
		if m.ServerID == name {
			return raft.ServerID(name), nil
		}
		if m.ID == name && (replaced || !m.Replaced) {
			found = append(found, m)
		}
	}
	switch len(found) {
	case 0:
		return "", fmt.Errorf("node_id: %q: %w: the cluster has %s",
			name, membership.ErrUnknownMember, strings.Join(n.namesOf(n.members.Configuration()), ", "))
	case 1:
		return raft.ServerID(found[0].ServerID), nil
	}
	var which []string
	for _, m := range found {
		which = append(which, fmt.Sprintf("%s (%s)", m.ServerID, m.state()))
	}
	return "", fmt.Errorf("node_id: %q: %w: %s: name one of them", name, ErrAmbiguous, strings.Join(which, ", "))
}

// state describes m for an operator who has to choose between servers with the same node name.
func (m *MemberStatus) state() string {
	switch {
	case m.Replaced:
		return "replaced"
	case m.Voter:
		return m.Gossip + ", votes"
	}
	return m.Gossip + ", does not vote"
}

// ServerID resolves a node name or server id to a server id. It returns "" if no server or more
// than one server matches.
func (n *Node) ServerID(name string) string {
	id, _ := n.resolveServer(name, true)
	return string(id)
}

// Remove permanently removes the server with the given node name or server id from the cluster. It
// fails with ErrAmbiguous if several servers have that name; see membership.Controller.Remove for
// the other errors. It returns nil if the server was already removed, so it is safe to retry.
func (n *Node) Remove(ctx context.Context, name string) error {
	if !n.leading.Load() {
		return ErrNotLeader
	}
	id, err := n.resolveServer(name, true)
	if errors.Is(err, membership.ErrUnknownMember) && slices.ContainsFunc(n.removedServers(), func(id raft.ServerID) bool {
		return string(id) == name || ident.NodeName(id) == name
	}) {
		return nil
	}
	if err != nil {
		return err
	}
	return n.members.Remove(ctx, id)
}

// Transfer transfers leadership to the named voter, or to the first voter that is ready if name is
// empty. See membership.Controller.Transfer for the errors. It also fails with membership.ErrTransferFailed
// if the named voter has a slow disk, or if slow disks would prevent the election.
func (n *Node) Transfer(ctx context.Context, name string) error {
	if !n.leading.Load() {
		return ErrNotLeader
	}
	var id raft.ServerID
	if name != "" {
		var err error
		id, err = n.resolveServer(name, false)
		if err != nil {
			return err
		}
	}
	if err := n.checkDisksForTransfer(id); err != nil {
		return err
	}
	return n.members.Transfer(ctx, id)
}

// pauseProposals implements membership.Config.Pause.
func (n *Node) pauseProposals(ctx context.Context) (resume func(), err error) {
	return n.proposer.resume, n.proposer.pause(ctx)
}

// triggerElection makes server s start an election immediately. It implements
// membership.Config.Elect.
func (n *Node) triggerElection(s raft.Server) error {
	req := &raft.TimeoutNowRequest{
		RPCHeader: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax, ID: []byte(n.id), Addr: []byte(n.cfg.RaftAddress)},
	}
	return n.trans.TimeoutNow(s.ID, s.Address, req, &raft.TimeoutNowResponse{})
}

// StepDown prepares the node for a planned shutdown. If this node is the leader and there is
// another voter, StepDown transfers leadership and waits until there is a new leader. Then it
// announces through gossip that this node is leaving.
func (n *Node) StepDown(ctx context.Context) error {
	err := n.transferWithRetry(ctx)
	if leaveErr := n.gossip.Load().Leave(leaveTimeout); leaveErr != nil {
		// Each node was also notified directly. A node that missed both messages soon detects the
		// shutdown by itself.
		n.log.Debug("gossip: not all nodes acknowledged that this node is leaving", "err", leaveErr)
	}
	return err
}

const (
	leaveTimeout          = time.Second
	transferRetryInterval = 50 * time.Millisecond
)

// transferWithRetry repeats the leadership transfer until another node is the leader or ctx ends.
// The first target may be too busy to win an election in time.
func (n *Node) transferWithRetry(ctx context.Context) error {
	if count, _ := n.voters(); count < 2 || !n.leading.Load() {
		return nil
	}
	var last error
	for {
		changed := n.LeaderChanged()
		if l, ok := n.Leader(); ok && l.ID != n.cfg.ID {
			return nil
		}
		if n.leading.Load() {
			last = n.members.Transfer(ctx, "") // The election is inevitable, however slow the disks are.
		}
		select {
		case <-ctx.Done():
			return errors.Join(context.Cause(ctx), last)
		case <-changed:
		case <-time.After(transferRetryInterval):
		}
	}
}
