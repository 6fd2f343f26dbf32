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

// raftServer is the part of *raft.Raft that a Controller uses.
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
	// Members returns this node and all other nodes, including those that have died or shut down.
	Members() []gossip.Peer
	Peer(id string) (gossip.Peer, bool)
	// Changed returns a channel that is closed at the next change.
	Changed() <-chan struct{}
	// SetRaftState publishes whether this node has Raft state, and whether it was notified of its
	// removal.
	SetRaftState(hasState, removed bool)
	// NotifyRemoved tells the node with the given server id that an operator has removed it.
	NotifyRemoved(ctx context.Context, id string) error
	// RemovalNotifiedAt returns when a leader last notified this node of its removal, or the zero time if
	// none did.
	RemovalNotifiedAt() time.Time
}

// A Controller adds the nodes that gossip discovers to the Raft configuration, and removes dead
// servers. Only the leader changes the configuration.
//
// Every node calls Run, and the leader also calls Lead. The other methods are safe for concurrent
// use. The methods that change the configuration fail with ErrNotLeader unless Lead is running.
type Controller struct {
	cfg       Config
	raft      raftServer
	directory Directory
	log       *slog.Logger
	started   time.Time

	// Only Run's goroutine uses wasMember and status.
	wasMember bool // this node has been in the configuration at some time
	status    removalStatus

	removed    atomic.Bool
	lead       atomic.Pointer[leadership] // nil unless Lead is running
	configLock chan struct{}              // holds a token during a configuration change; see lockConfig
}

// New returns the Controller of a node. It fails if cfg is invalid.
func New(cfg Config, r *raft.Raft, g Directory, log *slog.Logger) (*Controller, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	return newController(cfg, r, g, log), nil
}

func newController(cfg Config, r raftServer, g Directory, log *slog.Logger) *Controller {
	m := &Controller{cfg: cfg, raft: r, directory: g, log: log, started: time.Now(), configLock: make(chan struct{}, 1)}
	m.wasMember = m.HasState()
	return m
}

// Run tracks whether this node has been removed from the cluster, and publishes the node's state
// through gossip. It returns nil when ctx ends.
func (m *Controller) Run(ctx context.Context) error {
	t := time.NewTicker(m.cfg.Interval)
	defer t.Stop()
	for {
		changed := m.directory.Changed()
		m.updateRemovalStatus()
		select {
		case <-ctx.Done():
			return nil
		case <-changed:
		case <-t.C:
		}
	}
}

// HasState reports whether Raft has a log entry, a snapshot or a term on this node.
func (m *Controller) HasState() bool { return m.raft.LastIndex() > 0 || m.raft.CurrentTerm() > 0 }

// Configuration returns the newest Raft configuration of this node, which may not be committed yet.
func (m *Controller) Configuration() raft.Configuration {
	return m.raft.GetConfiguration().Configuration()
}

// updateRemovalStatus determines whether this node has been removed from the cluster, and publishes
// the node's state through gossip.
//
// The node counts as removed if it has had no contact with a leader for Config.RemovedAfter, and
// either its configuration no longer contains it or a leader has notified it of its removal. The
// configuration alone is no proof, because a new server passes through old configurations while it
// catches up, and the latest configuration may never be committed. A notification alone is no proof
// either, because the server may have been added again since.
//
// Only a server that was notified was removed by an operator. Any other server may have been
// removed because it was down, and the leader will add it again.
func (m *Controller) updateRemovalStatus() {
	conf := m.Configuration()
	_, member := hraft.FindServer(conf, m.cfg.ID)
	m.wasMember = m.wasMember || member
	lastContact := m.raft.LastContact()
	notified := m.directory.RemovalNotifiedAt().After(lastContact)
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
	m.directory.SetRaftState(m.HasState(), notified)
}

// A removalStatus records whether this node considers itself removed from the cluster, and whether
// a leader has notified it of its removal.
type removalStatus struct{ removed, notified bool }

func (s removalStatus) log(log *slog.Logger) {
	switch {
	case s.removed && s.notified:
		log.Error("this node was removed from the cluster: stop it, or clear its data directory to have it join as a new server")
	case s.removed:
		log.Warn("this node is no longer in the cluster, perhaps because it was unreachable: waiting to be added again")
	case !s.notified:
		log.Info("this node is in the cluster again")
	}
}

// Removed reports whether this node was removed from the cluster, for any reason. A removed node
// neither votes nor receives entries, and must not serve.
func (m *Controller) Removed() bool { return m.removed.Load() }

// AwaitsVote reports whether a server is due to become a voter. It also returns true for a server
// that is not in the configuration yet, and for a replacement that votes while its old server is
// still in the configuration. It returns false for a non-voter unless the number of voters is about
// to grow.
func (m *Controller) AwaitsVote(id raft.ServerID) bool {
	return m.voteView(func(s raft.Server) bool { return s.ID == id || m.Present(s.ID) }).awaitsVote(id)
}

// Present reports whether a server is alive or suspect in gossip.
func (m *Controller) Present(id raft.ServerID) bool {
	p, ok := m.directory.Peer(string(id))
	return ok && p.Present()
}

// IsUnreachable reports whether Lead is running, and a server does not respond to Raft's heartbeats.
func (m *Controller) IsUnreachable(id raft.ServerID) bool {
	l := m.lead.Load()
	return l != nil && l.contact.unreachableFor(id) > 0
}

// MaxLag returns how many log entries a server may lack and still count as caught up.
func (m *Controller) MaxLag() uint64 { return m.cfg.MaxLag }
