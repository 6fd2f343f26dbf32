package membership

import (
	"context"
	"log/slog"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
	autopilot "github.com/hashicorp/raft-autopilot"

	"github.com/tkcoord/tkcoord/transport/gossip"
	"github.com/tkcoord/tkcoord/transport/internal/hraft"
)

// raftServer is what membership asks of *raft.Raft.
type raftServer interface {
	autopilot.Raft
	CurrentTerm() uint64
	LastContact() time.Time
	RegisterObserver(*raft.Observer)
	DeregisterObserver(*raft.Observer)
}

// A Directory tells a Controller which nodes exist. It is the view of gossip, restricted to nodes
// that have authenticated themselves.
type Directory interface {
	Members() []gossip.Peer
	Peer(id string) (gossip.Peer, bool)
	Changed() <-chan struct{}
	SetRaftState(hasState, removed bool)
	Expel(ctx context.Context, id string) error
	Expelled() time.Time
}

// A Controller adds the nodes that gossip finds to the raft cluster, and
// removes those that are gone. Only the leader changes the cluster, through
// raft.
//
// Every node calls Run, and a leader Lead. The other methods are safe for
// concurrent use. Those that change the cluster fail with ErrNotLeader unless
// Lead runs.
type Controller struct {
	cfg     Config
	raft    raftServer
	gossip  Directory
	log     *slog.Logger
	started time.Time

	// For Run's goroutine only.
	wasMember bool // the configuration contained this node once
	status    removalStatus

	removed    atomic.Bool
	lead       atomic.Pointer[leadership] // nil unless Lead runs
	configLock chan struct{}              // holds a token while somebody changes the configuration

	transferring atomic.Bool
}

// New returns the membership of a node.
func New(cfg Config, r *raft.Raft, g Directory, log *slog.Logger) (*Controller, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	return newController(cfg, r, g, log), nil
}

func newController(cfg Config, r raftServer, g Directory, log *slog.Logger) *Controller {
	m := &Controller{cfg: cfg, raft: r, gossip: g, log: log, started: time.Now(), configLock: make(chan struct{}, 1)}
	m.wasMember = m.HasState()
	return m
}

// Run tells the others whether this node belongs to the cluster, until ctx ends.
// Then it returns nil.
func (m *Controller) Run(ctx context.Context) error {
	t := time.NewTicker(m.cfg.Interval)
	defer t.Stop()
	for {
		changed := m.gossip.Changed()
		m.updateRemovalStatus()
		select {
		case <-ctx.Done():
			return nil
		case <-changed:
		case <-t.C:
		}
	}
}

// HasState reports whether raft holds anything on this node.
func (m *Controller) HasState() bool { return m.raft.LastIndex() > 0 || m.raft.CurrentTerm() > 0 }

// Configuration returns the newest Raft configuration of this node, which may not be committed yet.
func (m *Controller) Configuration() raft.Configuration {
	return m.raft.GetConfiguration().Configuration()
}

// updateRemovalStatus finds out whether this node is still a server of the cluster, and
// tells the others.
//
// It is not if it hears from no leader, and either its configuration no longer
// contains it or a leader told it that it was removed. The configuration alone
// is no proof: a new server reads old configurations while it catches up, and
// the newest may never be committed. Nor is what a leader told: the server may
// have been added again since.
//
// Only a server that was told was removed on purpose. Any other may have been
// removed because it was down, and is added again.
func (m *Controller) updateRemovalStatus() {
	conf := m.Configuration()
	_, member := hraft.FindServer(conf, m.cfg.ID)
	m.wasMember = m.wasMember || member
	lastContact := m.raft.LastContact()
	notified := m.gossip.Expelled().After(lastContact)
	out := notified || len(conf.Servers) > 0 && !member && m.wasMember
	if lastContact.Before(m.started) {
		lastContact = m.started
	}
	removed := out && time.Since(lastContact) > m.cfg.RemovedAfter && m.raft.State() != raft.Leader
	if now := (removalStatus{removed, notified}); now != m.status {
		if m.cfg.SaveRemoved != nil && notified != m.status.notified {
			m.cfg.SaveRemoved(notified)
		}
		m.status = now
		now.log(m.log)
	}
	m.removed.Store(removed)
	m.gossip.SetRaftState(m.HasState(), notified)
}

// A removalStatus says whether a node was removed from its cluster, and whether a
// leader told it so.
type removalStatus struct{ removed, notified bool }

func (s removalStatus) log(log *slog.Logger) {
	switch {
	case s.removed && s.notified:
		log.Error("this node was removed from the cluster: stop it, or clear its data directory to have it join anew")
	case s.removed:
		log.Warn("this node is no longer in the cluster, perhaps because it was away: waiting to be added again")
	case !s.notified:
		log.Info("this node is in the cluster again")
	}
}

// Removed reports whether this node was removed from the cluster, for whatever
// reason. Then it neither votes nor receives entries, and must not serve.
func (m *Controller) Removed() bool { return m.removed.Load() }

// AwaitsVote reports whether a server will get a vote and has none yet. Servers
// beyond MaxVoters, and one that would make the number of voters even, will get
// none.
func (m *Controller) AwaitsVote(id raft.ServerID) bool {
	return awaitsVote(m.Configuration(), id, m.cfg.MaxVoters, m.Present)
}

// Present reports whether a server takes part in gossip.
func (m *Controller) Present(id raft.ServerID) bool {
	p, ok := m.gossip.Peer(string(id))
	return ok && p.Present()
}

// MaxLag returns how many log entries a server may lack and still count as caught up.
func (m *Controller) MaxLag() uint64 { return m.cfg.MaxLag }
