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

	"github.com/tkcoord/tkcoord/transport/internal/ident"
	"github.com/tkcoord/tkcoord/transport/internal/loglimit"
)

// State says whether a node takes part in gossip.
type State int

const (
	Alive   State = iota
	Suspect       // others hear it, but it has not answered two probes of this node
	Dead          // it answers nobody
	Left          // it told the others that it shuts down
)

func (s State) String() string {
	return [...]string{"alive", "suspect", "dead", "left"}[s]
}

// A Peer is a node of the cluster as gossip knows it.
type Peer struct {
	ID      string
	State   State
	Since   time.Time // when it came or went, by this node's clock
	Address string    // of its gossip
	NodeInfo
}

// Present reports whether the node takes part in gossip.
func (p Peer) Present() bool { return p.State == Alive || p.State == Suspect }

// DuplicatesNameOf reports whether p is running under the same node name as o, at another
// Raft address.
func (p Peer) DuplicatesNameOf(o Peer) bool {
	return p.ID != o.ID && ident.NodeName(raft.ServerID(p.ID)) == ident.NodeName(raft.ServerID(o.ID)) &&
		p.Present() && !p.Leaving && p.RaftAddress != o.RaftAddress
}

// A Gossip finds the other nodes of the cluster and passes on what they tell
// about themselves. All of that is only a hint: it may be late, wrong or
// forged. Package transport authenticates the addresses before it uses them.
//
// Safe for concurrent use. Only while Run runs does the node join others and
// publish changes.
type Gossip struct {
	cfg        Config
	log        *slog.Logger
	limitedLog *loglimit.Logger
	list       *memberlist.Memberlist
	ring       *memberlist.Keyring // nil if gossip is not encrypted
	probe      time.Duration       // how often memberlist probes one node
	dirty      chan struct{}       // holds a token while info is to be published

	address string // of our gossip
	opened  time.Time

	joinRequests chan []string // addresses given to Meet

	// listLock holds a token while the list is told something, which takes its time;
	// it guards left and closed.
	listLock chan struct{}
	left     bool
	closed   bool

	mu           sync.Mutex             // guards the rest; never held while calling into list
	info         NodeInfo               // our own
	peers        map[string]*peerRecord // others only
	changed      chan struct{}          // closed at the next change
	nameConflict nameConflict           // met last
}

// A peerRecord is what is remembered of another node.
type peerRecord struct {
	Peer
	lastContact time.Time // last direct sign of life
	refused     bool      // its newest metadata was refused; the rest is what it said before
}

// maxGone bounds the dead and left nodes that are remembered; beyond it the one
// that is gone longest is forgotten.
const maxGone = 64

// Open starts to listen. It contacts nobody before Run. Close undoes it.
func Open(cfg Config, log *slog.Logger) (*Gossip, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	g := &Gossip{
		cfg: cfg, log: log, limitedLog: loglimit.New(log), info: cfg.NodeInfo(), opened: time.Now(),
		dirty:        make(chan struct{}, 1),
		listLock:     make(chan struct{}, 1),
		joinRequests: make(chan []string, 1),
		peers:        map[string]*peerRecord{},
		changed:      make(chan struct{}),
	}
	mc, err := g.listConfig()
	if err != nil {
		return nil, err
	}
	g.probe = mc.ProbeInterval
	g.list, err = memberlist.Create(mc)
	if err != nil {
		return nil, fmt.Errorf("listen for gossip on %s: %w", cfg.Bind, err)
	}
	g.address = g.list.LocalNode().Address()
	return g, nil
}

// Address returns the host:port that other nodes gossip with this one at.
func (g *Gossip) Address() string { return g.address }

// Members returns this node and all others of the cluster that are known, in
// the order of their ids. Nodes that left or died are among them.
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

// OwnInfo returns what this node tells the others about itself.
func (g *Gossip) OwnInfo() NodeInfo {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.info
}

// self is this node as Members shows it. mu is held.
func (g *Gossip) self() Peer {
	p := Peer{ID: g.cfg.NodeID, Since: g.opened, Address: g.address, NodeInfo: g.info}
	if p.Leaving {
		p.State = Left
	}
	return p
}

// slowness is how much memberlist stretches its intervals because this node is
// slow itself. NB: mu must not be held, since memberlist calls us with its locks.
func (g *Gossip) slowness() int { return 1 + g.list.GetHealthScore() }

// maxSilence is how long a node that is well may go without answering a probe. In
// two rounds each is probed twice, one per interval, in a random order. mu is
// held.
func (g *Gossip) maxSilence(slowness int) time.Duration {
	present := 1
	for _, r := range g.peers {
		if r.Present() {
			present++
		}
	}
	return g.probe * time.Duration(slowness*(2*present+1))
}

func (r *peerRecord) toPeer(silence time.Duration) Peer {
	p := r.Peer
	if p.Present() && time.Since(r.lastContact) > silence {
		p.State = Suspect
	}
	return p
}

// Changed returns a channel that is closed at the next change after this call:
// a node came or went, or what it tells about itself changed. To miss nothing,
// call Changed before Members.
func (g *Gossip) Changed() <-chan struct{} {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.changed
}

// JoinSoon makes the node look for others at these gossip addresses soon. It does
// not wait for them. A call is ignored while the node still looks for the
// addresses of an earlier one.
func (g *Gossip) JoinSoon(addresses []string) {
	select {
	case g.joinRequests <- addresses:
	default:
	}
}

// notify wakes those who wait for Changed. mu is held.
func (g *Gossip) notify() {
	close(g.changed)
	g.changed = make(chan struct{})
}

// Leave tells the others that the node shuts down. It takes at most timeout.
// The node can be reached until Close. It stays a member of the cluster, so
// call Leave before a restart, too.
func (g *Gossip) Leave(timeout time.Duration) error {
	g.updateInfo(func(n *NodeInfo) { n.Leaving = true })
	g.listLock <- struct{}{}
	defer func() { <-g.listLock }()
	if g.left || g.closed {
		return nil
	}
	g.left = true
	// NB: memberlist tells its event delegate the same of a node that left and of
	// one that died; the metadata tells them apart, if it arrives first. So each
	// node is told on a connection of its own.
	err := g.list.UpdateNode(timeout / 3)
	g.pushStateToAll(timeout / 3)
	return errors.Join(err, g.list.Leave(timeout/3))
}

// pushStateToAll exchanges state with all that are present.
func (g *Gossip) pushStateToAll(timeout time.Duration) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		var all sync.WaitGroup
		for _, p := range g.Members() {
			if p.Present() {
				all.Go(func() { _, _ = g.list.Join([]string{p.Address}) }) // who does not answer is told by gossip
			}
		}
		all.Wait()
	}()
	select {
	case <-done:
	case <-time.After(timeout): // the attempts end by themselves
	}
}

// Close stops gossip. Without Leave the others take the node for dead. It may
// be called twice. Run must have returned.
func (g *Gossip) Close() error {
	g.listLock <- struct{}{}
	defer func() { <-g.listLock }()
	if g.closed {
		return nil
	}
	g.closed = true
	return g.list.Shutdown()
}

// Run joins other nodes, looks for those that were lost, and publishes changes
// until ctx ends. Then it returns nil.
func (g *Gossip) Run(ctx context.Context) error {
	var all sync.WaitGroup
	all.Go(func() { g.keepJoined(ctx) })
	all.Go(func() { g.keepPublished(ctx) })
	all.Go(func() { g.watchKeys(ctx) })
	all.Wait()
	return nil
}
