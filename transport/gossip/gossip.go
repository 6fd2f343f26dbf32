package gossip

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/memberlist"
	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/internal/loglimit"
	"github.com/tkcoord/tkcoord/transport/internal/ident"
)

// State is the liveness of a node according to gossip.
type State int

const (
	Alive   State = iota
	Suspect       // not declared dead, but it has missed about two probes from this node
	Dead          // memberlist has declared the node dead
	Left          // the node announced its shutdown
)

func (s State) String() string {
	return [...]string{"alive", "suspect", "dead", "left"}[s]
}

// A Peer is a node of the cluster as gossip knows it.
type Peer struct {
	ID      string
	State   State
	Since   time.Time // when the node joined, died or left, on this node's clock
	Address string    // the node's gossip address
	NodeInfo
}

// Present reports whether the node is Alive or Suspect.
func (p Peer) Present() bool { return p.State == Alive || p.State == Suspect }

// DuplicatesNameOf reports whether p is running under the same node name as o, at another
// Raft address.
func (p Peer) DuplicatesNameOf(o Peer) bool {
	return p.ID != o.ID && ident.NodeName(raft.ServerID(p.ID)) == ident.NodeName(raft.ServerID(o.ID)) &&
		p.Present() && !p.Leaving && p.RaftAddress != o.RaftAddress
}

// A Gossip discovers the other nodes of the cluster and distributes their NodeInfo. That
// information is only a hint: it may be late, wrong or forged. Package transport authenticates the
// addresses before it uses them.
//
// A Gossip is safe for concurrent use. The node contacts seeds and publishes changes only while Run
// is running.
type Gossip struct {
	cfg           Config
	log           *slog.Logger
	limitedLog    *loglimit.Logger
	list          *memberlist.Memberlist
	ring          *memberlist.Keyring // nil if gossip is not encrypted
	probeInterval time.Duration       // how often memberlist probes one node
	dirty         chan struct{}       // signaled when info has changed and must be published

	address string // this node's gossip address
	opened  time.Time

	joinRequests chan []string    // addresses passed to JoinSoon
	duplicates   chan duplicate   // conflicts that reportDuplicates has yet to examine
	foreignNodes chan foreignNode // nodes that confirmNameConflicts has yet to probe

	// listLock is a lock that serializes the slow calls that update, leave or shut down list. It
	// also guards left and closed.
	listLock chan struct{}
	left     bool
	closed   bool

	mu           sync.Mutex             // guards the fields below; never held while calling into list
	info         NodeInfo               // this node's metadata
	peers        map[string]*peerRecord // by id; excludes this node
	changed      chan struct{}          // closed at the next change
	nameConflict nameConflict           // the most recently seen conflict

	// foreignAddress is the address of the latest foreignNode, whether or not it has responded.
	foreignAddress string
	// successor is the latest node that has claimed a later generation of this cluster, until TakeSuccessor returns it.
	successor *Peer
}

// A peerRecord is what this node knows about another node.
type peerRecord struct {
	Peer
	lastContact time.Time // last successful probe or accepted alive message
	refused     bool      // the node's latest metadata was refused; Peer holds its earlier metadata
}

// maxGone bounds the number of dead and left nodes that are remembered. Beyond it, the node that
// has been gone the longest is forgotten.
const maxGone = 64

// Open starts listening for gossip. The node contacts no other node until Run is called. The caller
// must call Close.
func Open(cfg Config, log *slog.Logger) (*Gossip, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	g := &Gossip{
		cfg: cfg, log: log, limitedLog: loglimit.New(log), info: cfg.NodeInfo(), opened: time.Now(),
		dirty:        make(chan struct{}, 1),
		listLock:     make(chan struct{}, 1),
		joinRequests: make(chan []string, 1),
		duplicates:   make(chan duplicate, 4),
		foreignNodes: make(chan foreignNode, 8),
		peers:        map[string]*peerRecord{},
		changed:      make(chan struct{}),
	}
	mc, err := g.listConfig()
	if err != nil {
		return nil, err
	}
	g.probeInterval = mc.ProbeInterval
	g.list, err = memberlist.Create(mc)
	if err != nil {
		return nil, fmt.Errorf("listen for gossip on %s: %w", cfg.Bind, errors.Join(err, mc.Transport.Shutdown()))
	}
	g.address = g.list.LocalNode().Address()
	return g, nil
}

// Address returns the host:port at which other nodes reach this node's gossip.
func (g *Gossip) Address() string { return g.address }

// Members returns this node and all other known nodes of the cluster, sorted by id. It includes
// nodes that have died or left.
func (g *Gossip) Members() []Peer {
	slowness := g.slowness()
	g.mu.Lock()
	defer g.mu.Unlock()
	all := []Peer{g.self()}
	silence := g.maxSilence(slowness)
	for _, r := range g.peers {
		if !r.refused {
			all = append(all, r.toPeer(silence))
		}
	}
	slices.SortFunc(all, func(a, b Peer) int { return cmp.Compare(a.ID, b.ID) })
	return all
}

// Peer returns the node with an id, if it is known.
func (g *Gossip) Peer(id string) (Peer, bool) {
	slowness := g.slowness()
	g.mu.Lock()
	defer g.mu.Unlock()
	if id == g.cfg.NodeID {
		return g.self(), true
	}
	r, ok := g.peers[id]
	if !ok || r.refused {
		return Peer{}, false
	}
	return r.toPeer(g.maxSilence(slowness)), true
}

// OwnInfo returns the NodeInfo that this node publishes about itself.
func (g *Gossip) OwnInfo() NodeInfo {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.info
}

// self returns this node as a Peer. g.mu must be held.
func (g *Gossip) self() Peer {
	p := Peer{ID: g.cfg.NodeID, Since: g.opened, Address: g.address, NodeInfo: g.info}
	if p.Leaving {
		p.State = Left
	}
	return p
}

// slowness returns the factor by which memberlist stretches its intervals because this node itself
// is slow. NB: g.mu must not be held, because memberlist holds its own locks when it calls the
// delegate, which takes g.mu.
func (g *Gossip) slowness() int { return 1 + g.list.GetHealthScore() }

// maxSilence returns how long a healthy node can go without a successful probe from this node.
// memberlist probes one node per interval, in random order, so two full rounds include two probes
// of each node. g.mu must be held.
func (g *Gossip) maxSilence(slowness int) time.Duration {
	present := 1
	for _, r := range g.peers {
		if r.Present() {
			present++
		}
	}
	return g.probeInterval * time.Duration(slowness*(2*present+1))
}

func (r *peerRecord) toPeer(silence time.Duration) Peer {
	p := r.Peer
	if p.Present() && time.Since(r.lastContact) > silence {
		p.State = Suspect
	}
	return p
}

// Changed returns a channel that is closed at the next change after this call, which is when a node
// joins, dies or leaves, or its NodeInfo changes. A change between Alive and Suspect is not
// signaled. To miss no change, call Changed before Members.
func (g *Gossip) Changed() <-chan struct{} {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.changed
}

// JoinSoon asks Run to contact the nodes at these gossip addresses, and returns immediately. The
// call is ignored if the addresses of an earlier call are still queued.
func (g *Gossip) JoinSoon(addresses []string) {
	select {
	case g.joinRequests <- addresses:
	default:
	}
}

// notify wakes the callers of Changed. g.mu must be held.
func (g *Gossip) notify() {
	close(g.changed)
	g.changed = make(chan struct{})
}

// Leave announces to the other nodes that this node is shutting down, and takes at most timeout.
// The node stays reachable until Close. Leave does not remove the node from the Raft cluster, so
// call it before a restart too.
func (g *Gossip) Leave(timeout time.Duration) error {
	g.updateInfo(func(n *NodeInfo) { n.Leaving = true })
	g.listLock <- struct{}{}
	defer func() { <-g.listLock }()
	if g.left || g.closed {
		return nil
	}
	g.left = true
	// NB: memberlist's event delegate cannot distinguish a node that left from one that died.
	// NodeInfo.Leaving distinguishes them, but only if it arrives first. So it is also pushed to
	// each node over TCP.
	err := g.list.UpdateNode(timeout / 3)
	g.pushStateToAll(timeout / 3)
	return errors.Join(err, g.list.Leave(timeout/3))
}

// pushStateToAll exchanges state directly with every present node, and waits for at most timeout.
func (g *Gossip) pushStateToAll(timeout time.Duration) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		var all sync.WaitGroup
		for _, p := range g.Members() {
			if p.Present() {
				// If the exchange fails, the node still receives the state through gossip.
				all.Go(func() { _, _ = g.list.Join([]string{p.Address}) })
			}
		}
		all.Wait()
	}()
	select {
	case <-done:
	case <-time.After(timeout): // the remaining attempts time out by themselves
	}
}

// Close stops gossip. Unless Leave was called, the other nodes will declare this node dead. Run
// must have returned. Further calls do nothing.
func (g *Gossip) Close() error {
	g.listLock <- struct{}{}
	defer func() { <-g.listLock }()
	if g.closed {
		return nil
	}
	g.closed = true
	return g.list.Shutdown()
}

// Run contacts seeds and lost nodes, publishes changes to this node's NodeInfo, and rotates keys.
// It returns nil when ctx ends.
func (g *Gossip) Run(ctx context.Context) error {
	var all sync.WaitGroup
	all.Go(func() { g.keepJoined(ctx) })
	all.Go(func() { g.keepPublished(ctx) })
	all.Go(func() { g.watchKeys(ctx) })
	all.Go(func() { g.reportDuplicates(ctx) })
	all.Go(func() { g.confirmNameConflicts(ctx) })
	all.Wait()
	return nil
}
