package transport

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/internal/loglimit"
	"github.com/tkcoord/tkcoord/transport/gossip"
	"github.com/tkcoord/tkcoord/transport/membership"
	"github.com/tkcoord/tkcoord/transport/stream"
)

// A directory holds the authenticated addresses and metadata of the other nodes. Everything that decides where a
// request, a token or a log entry goes, or which nodes become servers, reads the directory and not gossip.
//
// Anyone who reaches the gossip port can forge gossip, unless it has a key. So a node's NodeInfo is
// taken only from the hello (the handshake message) of a Raft connection, in which the node
// describes itself under its certificate or secret. Gossip says which nodes are alive, where to
// look for a new or moved node, and when its NodeInfo has changed. The directory then asks that
// node itself with a probe, see directoryprobe.go. A probe is a connection that ends after the
// handshake.
//
// Safe for concurrent use.
type directory struct {
	self       raft.ServerID
	initial    gossip.NodeInfo       // this node's NodeInfo, used until gossip is open
	gossip     func() *gossip.Gossip // returns nil until gossip is open
	stream     *stream.Layer         // set before the first connection is accepted
	limitedLog *loglimit.Logger

	mu                sync.Mutex // guards the rest; never held while calling gossip
	entries           map[raft.ServerID]*directoryEntry
	removalNotifiedAt time.Time     // when a leader last notified this node of its removal; zero if none did
	changed           chan struct{} // closed at the next change
}

// A directoryEntry is the authenticated information that one node has reported about itself.
type directoryEntry struct {
	info    gossip.NodeInfo
	updated time.Time
	// claimed is another raft address that a node with this id has announced. Either the node has moved, or a copy of
	// its data directory runs there. The next probe finds out which.
	claimed string
	// answered is when the node, a server of the cluster, last answered a probe. It is zero after a probe that failed.
	answered time.Time
}

const (
	// maxDirectoryEntries bounds the directory. Beyond it, the entry with the oldest update is dropped. If that node
	// still matters, a probe finds it again.
	maxDirectoryEntries = 256
	// answerLifetime is how long a successful probe overrides gossip that reports a server as
	// gossip.Dead or gossip.Left.
	answerLifetime = 2*maxProbeDelay + stream.ProbeDialTimeout
)

func newDirectory(self raft.ServerID, initial gossip.NodeInfo, getGossip func() *gossip.Gossip, log *slog.Logger) *directory {
	d := &directory{
		self: self, initial: initial, gossip: getGossip, limitedLog: loglimit.New(log),
		entries: map[raft.ServerID]*directoryEntry{}, changed: make(chan struct{}),
	}
	if initial.Removed {
		d.removalNotifiedAt = time.Now()
	}
	return d
}

// ownInfo returns the NodeInfo that this node publishes about itself.
func (d *directory) ownInfo() gossip.NodeInfo {
	if g := d.gossip(); g != nil {
		return g.OwnInfo()
	}
	return d.initial
}

// encodedOwnInfo returns this node's NodeInfo as it is sent in handshakes. It implements
// stream.Config.OwnInfo.
func (d *directory) encodedOwnInfo() []byte {
	info := d.ownInfo()
	return info.Encode()
}

// entry returns a copy of a node's entry, even if the node belongs to another cluster of the same name.
func (d *directory) entry(id raft.ServerID) (directoryEntry, bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if e, ok := d.entries[id]; ok {
		return *e, true
	}
	return directoryEntry{}, false
}

// lookup returns the authenticated NodeInfo of a node of this cluster, which may be this node.
func (d *directory) lookup(id raft.ServerID) (gossip.NodeInfo, bool) {
	own := d.ownInfo()
	if id == d.self {
		return own, true
	}
	e, ok := d.entry(id)
	if !ok || own.CheckPeer(e.info) != nil {
		return gossip.NodeInfo{}, false
	}
	return e.info, true
}

// ServerAddr implements raft.ServerAddressProvider. A server may have moved since it was added to the cluster. For a
// server without an entry ServerAddr returns an error, and raft uses the address in its configuration.
func (d *directory) ServerAddr(id raft.ServerID) (raft.ServerAddress, error) {
	info, ok := d.lookup(id)
	if !ok {
		return "", fmt.Errorf("server %s: %w", id, membership.ErrUnknownMember)
	}
	return raft.ServerAddress(info.RaftAddress), nil
}

// Peer returns an authenticated node with its state in gossip. A server that gossip reports as gone but that answers
// probes is gossip.Suspect, so forged gossip cannot keep it from being promoted or from taking over leadership.
func (d *directory) Peer(id string) (gossip.Peer, bool) {
	p, gossiped := d.gossip().Peer(id)
	if id == string(d.self) {
		return p, true
	}
	info, ok := d.lookup(raft.ServerID(id))
	if !ok {
		return gossip.Peer{}, false
	}
	if !gossiped {
		p = gossip.Peer{ID: id, State: gossip.Dead}
	}
	e, _ := d.entry(raft.ServerID(id))
	if !p.Present() && !info.Leaving && e.answered.After(p.Since) && time.Since(e.answered) < answerLifetime {
		p.State, p.Leaving = gossip.Suspect, false
	}
	info.Leaving = p.Leaving // a node that shuts down may be gone before it can be probed
	p.NodeInfo = info
	return p, true
}

// Members returns this node and all authenticated nodes of the cluster, as Peer does, sorted by id.
func (d *directory) Members() []gossip.Peer {
	d.mu.Lock()
	ids := append(slices.Collect(maps.Keys(d.entries)), d.self)
	d.mu.Unlock()
	var all []gossip.Peer
	for _, id := range ids {
		if p, ok := d.Peer(string(id)); ok {
			all = append(all, p)
		}
	}
	slices.SortFunc(all, func(a, b gossip.Peer) int { return cmp.Compare(a.ID, b.ID) })
	return all
}

// Changed returns a channel that is closed at the next change of the directory or, while Run runs, of gossip.
func (d *directory) Changed() <-chan struct{} {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.changed
}

// notify wakes the callers of Changed. d.mu must be held.
func (d *directory) notify() {
	close(d.changed)
	d.changed = make(chan struct{})
}

// SetRaftState publishes through gossip whether this node has Raft state, and whether it was
// notified of its removal.
func (d *directory) SetRaftState(hasState, removed bool) { d.gossip().SetRaftState(hasState, removed) }

// acceptHello processes the authenticated hello of a node that has dialled this one.
func (d *directory) acceptHello(h stream.Handshake) {
	info, err := gossip.DecodeNodeInfo(h.Info)
	if err != nil || h.From == d.self {
		return
	}
	var gossiped gossip.Peer
	if g := d.gossip(); g != nil {
		gossiped, _ = g.Peer(string(h.From))
	}
	clusterID := d.ownInfo().ClusterID
	d.mu.Lock()
	defer d.mu.Unlock()
	if h.Removed && clusterID != "" && h.ClusterID == clusterID {
		d.removalNotifiedAt = time.Now()
		d.notify()
	}
	// NB: a second process with the id of a running node must not attract its traffic, since both would vote. Gossip
	// refuses such a process, so a new address is accepted only if gossip agrees, or if a probe fails at the old address.
	e := d.entries[h.From]
	if e != nil && info.RaftAddress != e.info.RaftAddress && info.RaftAddress != gossiped.RaftAddress {
		e.claimed = info.RaftAddress
		d.notify()
		return
	}
	d.record(h.From, info)
}

// record stores the authenticated NodeInfo of a node, and returns its entry. d.mu must be held.
func (d *directory) record(id raft.ServerID, info gossip.NodeInfo) *directoryEntry {
	e := d.entries[id]
	if e == nil {
		if len(d.entries) >= maxDirectoryEntries {
			byAge := func(a, b raft.ServerID) int { return d.entries[a].updated.Compare(d.entries[b].updated) }
			delete(d.entries, slices.MinFunc(slices.Collect(maps.Keys(d.entries)), byAge))
		}
		e = &directoryEntry{}
		d.entries[id] = e
	}
	if e.info != info {
		d.notify()
	}
	e.info, e.updated = info, time.Now()
	return e
}

// NotifyRemoved tells a node that it was removed from the cluster. Raft tries only once to send a server the entry that
// removes it, so the server may have missed that entry.
func (d *directory) NotifyRemoved(ctx context.Context, id string) error {
	info, ok := d.lookup(raft.ServerID(id))
	if !ok {
		return fmt.Errorf("tell %s that it was removed: %w", id, membership.ErrUnknownMember)
	}
	return d.stream.NotifyRemoved(ctx, raft.ServerID(id), info.RaftAddress)
}

// RemovalNotifiedAt returns when a leader last notified this node that it was removed from the cluster. That is the time of the
// node's start if it was notified before a restart, and zero if it never was. The node may have been added again since.
func (d *directory) RemovalNotifiedAt() time.Time {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.removalNotifiedAt
}
