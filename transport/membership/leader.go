package membership

import (
	"context"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"github.com/hashicorp/raft"
	autopilot "github.com/hashicorp/raft-autopilot"

	"github.com/tkcoord/tkcoord/internal/loglimit"
	"github.com/tkcoord/tkcoord/transport/internal/hraft"
)

// A leadership is the state of one call of Lead. Each term starts with an empty one.
type leadership struct {
	contact    *contactTracker
	pilot      *autopilot.Autopilot
	limitedLog *loglimit.Logger
	dead       chan raft.ServerID // a dead server that autopilot wants removed
	wakeup     chan struct{}      // signaled when a change may have become possible

	// index is the log index of the latest configuration, or 0 if unknown. Controller.configLock guards it.
	index uint64

	mu sync.Mutex // guards the fields below
	// absent records since when each server has been absent from gossip.
	absent map[raft.ServerID]time.Time
	// returned records since when gossip has shown each node that has Raft state but is not in the
	// configuration.
	returned map[raft.ServerID]time.Time
	expelled map[raft.ServerID]bool // servers that an operator has removed
}

func newLeadership(log *slog.Logger) *leadership {
	return &leadership{
		contact: newContactTracker(log), limitedLog: loglimit.New(log), dead: make(chan raft.ServerID, 1), wakeup: make(chan struct{}, 1),
		absent: map[raft.ServerID]time.Time{}, returned: map[raft.ServerID]time.Time{}, expelled: map[raft.ServerID]bool{},
	}
}

// wake makes Lead look for changes immediately.
func (l *leadership) wake() {
	select {
	case l.wakeup <- struct{}{}:
	default:
	}
}

// maxExpelled bounds leadership.expelled. When it is reached, the set is cleared. A server that was
// notified of its removal reports that in gossip, and so is still not added again.
const maxExpelled = 64

// Lead adds, moves, promotes and removes servers until ctx ends, and then returns nil. ctx must end
// when this node loses leadership. Call Lead after the barrier of the term has been applied.
func (m *Controller) Lead(ctx context.Context) error {
	l := newLeadership(m.log)
	if m.cfg.Removed != nil {
		for _, id := range m.cfg.Removed() {
			l.setExpelled(id, true)
		}
	}
	observer := raft.NewObserver(nil, false, l.contact.observe)
	m.raft.RegisterObserver(observer)
	defer m.raft.DeregisterObserver(observer)

	l.pilot = m.newAutopilot(ctx, l)
	l.pilot.Start(ctx)
	defer func() { <-l.pilot.Stop() }()

	m.lead.Store(l)
	defer m.lead.Store(nil)
	t := time.NewTicker(m.cfg.Interval)
	defer t.Stop()
	for {
		changed := m.directory.Changed()
		m.reconcile(ctx, l)
		m.adjustVotes(ctx, l)
		m.notifyRemoved(ctx, l)
		select {
		case <-ctx.Done():
			return nil
		case id := <-l.dead:
			m.removeDead(ctx, l, id)
		case <-changed:
		case <-l.wakeup:
		case <-t.C:
		}
	}
}

// reconcile applies changes to the configuration until none is needed, one fails, or it has made
// maxServers of them. Lead calls it again in its next iteration.
func (m *Controller) reconcile(ctx context.Context, l *leadership) {
	if m.lockConfig(ctx) != nil {
		return
	}
	defer m.unlockConfig()
	for range maxServers {
		v := m.view(l)
		l.trackPresence(v)
		c, obstacles := v.nextChange()
		for _, o := range obstacles {
			l.limitedLog.Log(slog.LevelWarn, o, "membership: "+o)
		}
		if c.kind == noChange {
			return
		}
		if err := m.applyChange(ctx, l, v, c); err != nil {
			if ctx.Err() == nil {
				l.limitedLog.Log(slog.LevelWarn, string(c.server.ID)+err.Error(), "membership: change failed", "step",
					c.kind.String(), "server", c.server.ID, "err", err)
			}
			return
		}
	}
}

func (m *Controller) view(l *leadership) clusterView {
	self, _ := m.directory.Peer(string(m.cfg.ID))
	return clusterView{
		conf: m.Configuration(), peers: m.directory.Members(), clusterID: self.ClusterID,
		unreachable: func(id raft.ServerID) bool { return l.contact.unreachableFor(id) > 0 },
		expelled:    l.isExpelled, checkGrowth: m.cfg.CheckGrowth,
		returned: func(id raft.ServerID) bool { return l.returnedFor(id) > readdDelayFactor*m.cfg.RemovedAfter },
	}
}

// GrowthRefusals says, for each node that waits to be added and that Config.CheckGrowth refuses, why it does so. It returns nil
// unless this node is the leader.
func (m *Controller) GrowthRefusals() (refusals []string) {
	l := m.lead.Load()
	if l == nil {
		return nil
	}
	v := m.view(l)
	for _, p := range v.peers {
		if _, isServer := hraft.FindServer(v.conf, raft.ServerID(p.ID)); isServer || !p.Present() || !v.mayJoin(p) {
			continue
		}
		if obstacle := v.growthObstacle(p); obstacle != "" {
			refusals = append(refusals, obstacle)
		}
	}
	return refusals
}

// readdDelayFactor times Config.RemovedAfter is how long the leader waits before it adds a former
// server again. A new leader may not know of every server that an operator has removed. Such a
// server knows of its own removal, and the delay gives it time to report that in gossip.
const readdDelayFactor = 2

// applyChange carries out one change. The caller must hold the configuration lock.
func (m *Controller) applyChange(ctx context.Context, l *leadership, v clusterView, c serverChange) error {
	s := c.server
	if c.kind == addServer && v.hasOneVoter() {
		p, _ := m.directory.Peer(string(s.ID)) // A node that has just left is prepared for like one that reports nothing.
		if err := m.cfg.PrepareGrowth(ctx, p); err != nil {
			return err
		}
	}
	switch {
	case c.kind == dropServer:
		if err := m.checkRemovable(v.conf, s.ID, l); err != nil {
			return err
		}
		return m.removeServer(ctx, l, s.ID, c.why)
	case s.Suffrage == raft.Voter:
		return m.submitChange(ctx, l, "voter moved", s, c.why, func(prev uint64) raft.IndexFuture {
			return m.raft.AddVoter(s.ID, s.Address, prev, enqueueTimeout)
		})
	default:
		return m.submitChange(ctx, l, "non-voter set", s, c.why, func(prev uint64) raft.IndexFuture {
			return m.raft.AddNonvoter(s.ID, s.Address, prev, enqueueTimeout)
		})
	}
}

// removeDead removes a server that autopilot reported as dead, if it is still dead and its removal
// does not endanger the quorum.
func (m *Controller) removeDead(ctx context.Context, l *leadership, id raft.ServerID) {
	if m.lockConfig(ctx) != nil {
		return
	}
	defer m.unlockConfig()
	conf := m.Configuration()
	if s, ok := hraft.FindServer(conf, id); !ok || awaitsReplacement(conf, s) || !l.isGoneFor(id, m.cfg.DeadAfter) {
		return
	}
	err := m.checkRemovable(conf, id, l)
	if err == nil {
		err = m.removeServer(ctx, l, id, fmt.Sprintf("dead for %v", m.cfg.DeadAfter))
	}
	if err != nil && ctx.Err() == nil {
		l.limitedLog.Log(slog.LevelWarn, "retire "+string(id), "membership: dead server not removed", "server", id, "err", err)
	}
}

// notifyRemoved notifies each server that an operator has removed, unless the server already
// reports its removal in gossip.
func (m *Controller) notifyRemoved(ctx context.Context, l *leadership) {
	conf := m.Configuration()
	for _, p := range m.directory.Members() {
		id := raft.ServerID(p.ID)
		if _, server := hraft.FindServer(conf, id); server || !p.Present() || p.Removed || !l.isExpelled(id) {
			continue
		}
		if err := m.directory.NotifyRemoved(ctx, p.ID); err != nil && ctx.Err() == nil {
			l.limitedLog.Log(slog.LevelWarn, "tell "+p.ID, "membership: server does not know yet that it was removed",
				"server", id, "err", err)
		}
	}
}

// trackPresence updates l.absent and l.returned from v.
func (l *leadership) trackPresence(v clusterView) {
	l.mu.Lock()
	defer l.mu.Unlock()
	absent, back := map[raft.ServerID]time.Time{}, map[raft.ServerID]time.Time{}
	keep := func(to, from map[raft.ServerID]time.Time, id raft.ServerID) {
		to[id] = time.Now()
		if since, ok := from[id]; ok {
			to[id] = since
		}
	}
	for _, s := range v.conf.Servers {
		if !v.present(s.ID) {
			keep(absent, l.absent, s.ID)
		}
	}
	for _, p := range v.peers {
		if _, ok := hraft.FindServer(v.conf, raft.ServerID(p.ID)); !ok && p.Present() && p.HasState {
			keep(back, l.returned, raft.ServerID(p.ID))
		}
	}
	l.absent, l.returned = absent, back
}

// returnedFor returns how long gossip has shown a node that has Raft state but is not in the
// configuration. It returns 0 for any other node.
func (l *leadership) returnedFor(id raft.ServerID) time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	if since, ok := l.returned[id]; ok {
		return max(time.Since(since), 1)
	}
	return 0
}

// isGoneFor reports whether a server has been both absent from gossip and unresponsive to Raft for
// at least d. Gossip alone would be wrong in a network that drops UDP, and Raft alone would be
// wrong in a one-way partition.
func (l *leadership) isGoneFor(id raft.ServerID, d time.Duration) bool {
	l.mu.Lock()
	since, absent := l.absent[id]
	l.mu.Unlock()
	return absent && time.Since(since) >= d && l.contact.unreachableFor(id) >= d
}

func (l *leadership) isExpelled(id raft.ServerID) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.expelled[id]
}

func (l *leadership) setExpelled(id raft.ServerID, on bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !on {
		delete(l.expelled, id)
		return
	}
	if len(l.expelled) >= maxExpelled {
		clear(l.expelled)
	}
	l.expelled[id] = true
}
