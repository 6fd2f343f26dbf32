package membership

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/transport/internal/hraft"
	"github.com/tkcoord/tkcoord/transport/internal/ident"
)

const (
	// enqueueTimeout bounds the wait for Raft to accept a change, which Raft does only after the
	// previous change is committed.
	enqueueTimeout = 5 * time.Second
	// changeTimeout bounds the wait for a change to be committed.
	changeTimeout = 10 * time.Second
)

// Remove permanently removes a server from the cluster. This leader does not add the server again,
// and notifies it. Later leaders learn of the removal from the server itself, and from the audit
// records as long as those are retained.
//
// If a spare non-voter can take the server's place, Remove promotes the spare first. The cluster's
// failure tolerance then never drops, even if this leader fails between the two changes.
//
// Remove fails with ErrUnknownMember, or with ErrQuorum if fewer than a majority of the remaining
// voters are reachable. If the server is the leader itself, Remove transfers leadership and returns
// ErrNotLeader, and the caller should retry on the new leader.
func (m *Controller) Remove(ctx context.Context, id raft.ServerID) error {
	l, err := m.lockAsLeader(ctx)
	if err != nil {
		return err
	}
	defer m.unlockConfig()
	conf := m.Configuration()
	if _, ok := hraft.FindServer(conf, id); !ok {
		return fmt.Errorf("remove %s: %w", id, ErrUnknownMember)
	}
	if err := m.checkRemovable(conf, id, l); err != nil {
		return fmt.Errorf("remove %s: %w", id, err)
	}
	if id == m.cfg.ID {
		if err := m.transferLocked(ctx, ""); err != nil {
			return fmt.Errorf("remove %s, which leads: %w", id, err)
		}
		return fmt.Errorf("remove %s, which led until now: %w", id, hraft.ErrNotLeader)
	}
	if err := m.promoteSpare(ctx, l, conf, id); err != nil {
		return fmt.Errorf("%w: nothing was removed: %w", hraft.ErrNotLeader, err)
	}
	l.setExpelled(id, true)
	err = m.removeServer(ctx, l, id, "asked for")
	switch {
	case err == nil:
		m.notifyRemoved(ctx, l)
	case !errors.Is(err, hraft.ErrOutcomeUnknown):
		l.setExpelled(id, false)
	}
	return err
}

// promoteSpare promotes a healthy non-voter before the voter leaving is removed, if such a
// non-voter would be promoted after the removal anyway.
func (m *Controller) promoteSpare(ctx context.Context, l *leadership, conf raft.Configuration, leaving raft.ServerID) error {
	old, _ := hraft.FindServer(conf, leaving)
	if _, replaced := ident.Replacement(old); replaced || old.Suffrage != raft.Voter {
		return nil
	}
	health := m.Health()
	after := m.voteView(func(s raft.Server) bool { return health[s.ID] })
	after.conf.Servers = slices.DeleteFunc(slices.Clone(conf.Servers), func(s raft.Server) bool { return s.ID == leaving })
	c := m.planConfirmed(ctx, after, voteView.planSeats)
	if len(c.Promote) == 0 {
		return nil
	}
	return m.promote(ctx, l, raft.ServerID(c.Promote[0]), "it votes in place of "+string(leaving))
}

// Add adds a node that is present in gossip as a non-voter. It is needed only for a node that was
// removed, because the leader adds new nodes automatically.
func (m *Controller) Add(ctx context.Context, id raft.ServerID) error {
	l, err := m.lockAsLeader(ctx)
	if err != nil {
		return err
	}
	defer m.unlockConfig()
	p, ok := m.directory.Peer(string(id))
	if !ok || !p.Present() {
		return fmt.Errorf("add %s: %w", id, ErrUnknownMember)
	}
	l.setExpelled(id, false)
	if _, ok := hraft.FindServer(m.Configuration(), id); ok {
		return nil
	}
	s := raft.Server{Suffrage: raft.Nonvoter, ID: id, Address: raft.ServerAddress(p.RaftAddress)}
	return m.submitChange(ctx, l, "non-voter set", s, "asked for", func(prev uint64) raft.IndexFuture {
		return m.raft.AddNonvoter(id, s.Address, prev, enqueueTimeout)
	})
}

// WithoutChanges calls f, and delays all changes to the configuration until f returns. It fails with
// ErrNotLeader unless Lead is running.
func (m *Controller) WithoutChanges(ctx context.Context, f func() error) error {
	if _, err := m.lockAsLeader(ctx); err != nil {
		return err
	}
	defer m.unlockConfig()
	return f()
}

// lockAsLeader acquires the configuration lock and returns the state of the current leadership. If
// this node is not the leader, it releases the lock and returns ErrNotLeader.
func (m *Controller) lockAsLeader(ctx context.Context) (*leadership, error) {
	if err := m.lockConfig(ctx); err != nil {
		return nil, err
	}
	l := m.lead.Load()
	if l == nil || m.raft.State() != raft.Leader {
		m.unlockConfig()
		return nil, hraft.ErrNotLeader
	}
	return l, nil
}

// lockConfig acquires the configuration lock, or returns ctx's error. The lock ensures that only
// one change to the Raft configuration is planned and submitted at a time.
func (m *Controller) lockConfig(ctx context.Context) error {
	select {
	case m.configLock <- struct{}{}:
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

func (m *Controller) unlockConfig() { <-m.configLock }

// checkRemovable returns ErrQuorum if, without server id, fewer than a majority of the voters would
// be reachable. A non-voter can always be removed.
func (m *Controller) checkRemovable(conf raft.Configuration, id raft.ServerID, l *leadership) error {
	v := hraft.Voters(conf)
	rest := slices.DeleteFunc(slices.Clone(v), func(s raft.Server) bool { return s.ID == id })
	if len(rest) == len(v) {
		return nil
	}
	if reachable := m.countReachable(rest, l); reachable < hraft.Majority(len(rest)) {
		return fmt.Errorf("%d of %d remaining voters answer: %w", reachable, len(rest), ErrQuorum)
	}
	return nil
}

// countReachable returns how many of the servers respond to Raft's heartbeats. This node counts as
// reachable.
func (m *Controller) countReachable(servers []raft.Server, l *leadership) (count int) {
	for _, s := range servers {
		if s.ID == m.cfg.ID || l.contact.unreachableFor(s.ID) == 0 {
			count++
		}
	}
	return count
}

func (m *Controller) removeServer(ctx context.Context, l *leadership, id raft.ServerID, why string) error {
	return m.submitChange(ctx, l, "server removed", raft.Server{ID: id}, why, func(prev uint64) raft.IndexFuture {
		return m.raft.RemoveServer(id, prev, enqueueTimeout)
	})
}

// submitChange submits one configuration change to Raft by calling request, and waits for the
// commit. It then logs what was done to server s, and why. request must pass prev to Raft. The
// caller must hold the configuration lock, and must have planned the change from the latest
// configuration.
//
// NB: Raft rejects a change unless prev is 0 or the index of the latest configuration. But a leader
// learns that index only from its own changes, because GetConfiguration always reports 0. The
// leader's first change is therefore made without that check.
func (m *Controller) submitChange(
	ctx context.Context, l *leadership, what string, s raft.Server, why string, request func(prev uint64) raft.IndexFuture,
) error {
	ctx, cancel := context.WithTimeout(ctx, changeTimeout)
	defer cancel()
	var future raft.IndexFuture
	prev := l.index
	l.index = 0
	err := hraft.AwaitCall(ctx, func() error {
		future = request(prev)
		return future.Error()
	})
	if err != nil {
		return fmt.Errorf("change server %s: %w", s.ID, classifyError(err))
	}
	l.index = future.Index()
	m.log.Info("membership: "+what, "server", s.ID, "address", s.Address, "why", why, "index", l.index)
	return nil
}

// classifyError wraps a Raft error with ErrNotLeader if nothing was changed, or with
// ErrOutcomeUnknown if the change may still take effect.
func classifyError(err error) error {
	for _, e := range []error{raft.ErrNotLeader, raft.ErrLeadershipTransferInProgress, raft.ErrEnqueueTimeout} {
		if errors.Is(err, e) {
			return fmt.Errorf("%w: %w", hraft.ErrNotLeader, err)
		}
	}
	for _, e := range []error{raft.ErrLeadershipLost, raft.ErrRaftShutdown, context.Canceled, context.DeadlineExceeded} {
		if errors.Is(err, e) {
			return fmt.Errorf("%w: %w", hraft.ErrOutcomeUnknown, err)
		}
	}
	return err // Raft rejected the new configuration before writing it
}
