package transport

import (
	"cmp"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport/internal/ident"
	"github.com/tkcoord/tkcoord/transport/store"
)

// A bootstrapState is a node's state as a participant in a bootstrap: the request that it has
// promised, and the command that the initiator has staged on it.
type bootstrapState struct {
	mu sync.Mutex // guards the fields below
	// promisedTo is the request to which this node has given its promise. Its ClusterID is "" if
	// there is no promise.
	promisedTo PrepareRequest
	// until is when the promise expires, at which time the timer expiry releases it.
	until    time.Time
	expiry   *time.Timer
	staged   fsm.Bootstrap // its ClusterID is "" if no command is staged
	format   fsm.Format    // log format of the staged entry
	stagedAt clock.Nanos   // monotonic time of the staging; 0 if it was before a restart
}

// stagedBootstrapKey is the key in the stable store for the staged fsm.Bootstrap entry, which must
// survive a restart during the bootstrap.
var stagedBootstrapKey = []byte("tkcoord/bootstrap")

// PrepareBootstrap handles an initiator's request for a promise (step B2 in bootstrap.go). If
// req.Release is set, it releases the promise instead.
func (n *Node) PrepareBootstrap(req PrepareRequest) Promise {
	p := &n.bootstrap
	p.mu.Lock()
	defer p.mu.Unlock()
	if req.Release {
		if p.promisedTo.ClusterID == req.ClusterID {
			n.releasePromise()
		}
		return Promise{}
	}
	a := n.describeSelf()
	a.Refusal = n.bootstrapRefusal(req)
	if a.Refusal != "" {
		return a
	}
	n.gossip.Load().JoinSoon(req.GossipAddresses)
	if p.expiry != nil {
		p.expiry.Stop()
	}
	p.promisedTo, p.until = req, time.Now().Add(promiseTTL)
	p.expiry = time.AfterFunc(promiseTTL, func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		if !time.Now().Before(p.until) {
			n.releasePromise()
		}
	})
	n.stream.SetClusterID(req.ClusterID)
	return a
}

// describeSelf returns a Promise that describes this node and the nodes that it sees in gossip.
func (n *Node) describeSelf() Promise {
	g := n.gossip.Load()
	a := Promise{
		ServerID: string(n.id), Cluster: n.cfg.Cluster, Wall: n.cfg.Clocks.Wall(),
		LogVersion:  uint32(fsm.NewestFormat),
		GRPCAddress: n.cfg.GRPCAddress, RaftAddress: n.cfg.RaftAddress, GossipAddress: g.Address(), ClusterID: n.clusterID(),
		HasParent: n.replica.agent.Load() != nil, MemoryBytes: n.cfg.MemoryBytes, NeverVotes: n.cfg.NeverVotes,
	}
	for _, s := range n.raft.GetConfiguration().Configuration().Servers {
		a.Members = append(a.Members, string(s.ID))
	}
	for _, o := range g.Members() {
		if o.Present() && o.ID != string(n.id) {
			info, _ := n.directory.lookup(raft.ServerID(o.ID))
			a.Visible = append(a.Visible, VisibleNode{o.ID, info.GRPCAddress})
		}
	}
	return a
}

// bootstrapRefusal returns the reason why this node cannot take part in the requested bootstrap, or
// "" if it can. The caller must hold n.bootstrap.mu.
func (n *Node) bootstrapRefusal(req PrepareRequest) string {
	if id := n.clusterID(); id != "" {
		return fmt.Sprintf("it belongs to cluster %s, which adds new nodes by itself", id)
	}
	if n.members.HasState() {
		return "its log is not empty: " + store.ResetAdvice
	}
	// NB: unauthenticated gossip is enough to refuse. A second cluster would grant the same budgets again.
	for _, o := range n.gossip.Load().Members() {
		if o.ID != string(n.id) && (o.HasState || o.ClusterID != "") {
			return fmt.Sprintf("it sees node %s (%s, %s), which has a cluster already. That cluster adds new nodes by itself; "+
				"if that cluster is permanently gone, restart this node so that it forgets the cluster",
				ident.NodeName(raft.ServerID(o.ID)), o.Address, o.State)
		}
	}
	// NB: a new request from the same initiator is accepted, because that initiator has abandoned
	// its previous bootstrap.
	if p := &n.bootstrap; p.promisedTo.ClusterID != "" && p.promisedTo.Initiator != req.Initiator {
		return fmt.Sprintf("it takes part in another bootstrap, which node %s initiated; its promise expires within %v",
			ident.NodeName(raft.ServerID(p.promisedTo.Initiator)), time.Until(p.until).Round(time.Second))
	}
	return ""
}

// StageBootstrap durably stores entry, the first log entry of the cluster that this node has
// promised to join (step B3 in bootstrap.go). It fails if the promise has expired or was released.
func (n *Node) StageBootstrap(entry []byte) error {
	g, format, err := decodeBootstrap(entry)
	if err != nil {
		return err
	}
	p := &n.bootstrap
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.promisedTo.ClusterID != g.ClusterID {
		return fmt.Errorf("node %s has no promise for this bootstrap any more", n.cfg.ID)
	}
	if err := n.stores.Stable.Set(stagedBootstrapKey, entry); err != nil {
		return err
	}
	p.staged, p.format, p.stagedAt = g, format, n.cfg.Clocks.Monotonic()
	return nil
}

// decodeBootstrap decodes an entry that consists of a single fsm.Bootstrap command, and returns the
// command and the entry's format.
func decodeBootstrap(entry []byte) (fsm.Bootstrap, fsm.Format, error) {
	e, err := fsm.Decode(entry)
	if err != nil {
		return fsm.Bootstrap{}, 0, fmt.Errorf("first entry of a cluster: %w", err)
	}
	if len(e.Commands) == 1 {
		if g, ok := e.Commands[0].(fsm.Bootstrap); ok {
			return g, e.Format, nil
		}
	}
	return fsm.Bootstrap{}, 0, errors.New("first entry of a cluster: it is not a Bootstrap command")
}

func (p *bootstrapState) close() {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.expiry != nil {
		p.expiry.Stop()
	}
}

// releasePromise drops this node's promise and its staged command, unless Raft already has state,
// which means that the bootstrap succeeded. The caller must hold n.bootstrap.mu.
func (n *Node) releasePromise() {
	p := &n.bootstrap
	if p.promisedTo.ClusterID == "" || n.closed.Load() || n.members.HasState() {
		return
	}
	if p.staged.ClusterID != "" {
		if err := n.stores.Stable.Set(stagedBootstrapKey, nil); err != nil {
			return // a failed write stops the node
		}
	}
	p.promisedTo, p.staged, p.stagedAt = PrepareRequest{}, fsm.Bootstrap{}, 0
	n.stream.SetClusterID("")
}

// loadStagedBootstrap loads the command that was staged before a restart. If Raft has no state, the
// bootstrap did not reach this node, and the command is deleted.
func (n *Node) loadStagedBootstrap() error {
	entry, err := store.ReadValue(n.stores.Stable, stagedBootstrapKey)
	if err != nil || entry == "" {
		return err
	}
	if !n.hadState {
		return n.stores.Stable.Set(stagedBootstrapKey, nil)
	}
	n.bootstrap.staged, n.bootstrap.format, err = decodeBootstrap([]byte(entry))
	return err
}

// clusterID returns the id of the cluster to which this node belongs, or "" if there is none. It
// takes the id from the state machine, from the data directory, or during a bootstrap from the
// staged command. The caller must hold n.bootstrap.mu.
func (n *Node) clusterID() string {
	id := n.storedCluster
	n.replica.Query(func(m *fsm.Machine) { id = cmp.Or(m.ClusterID(), id) })
	if id == "" && n.members.HasState() {
		id = n.bootstrap.staged.ClusterID
	}
	return id
}
