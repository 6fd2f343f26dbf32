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

// A bootstrapState is a node's part in a founding: the one it has pledged to, and the
// Genesis that it was given.
type bootstrapState struct {
	mu         sync.Mutex // guards the rest
	promisedTo PrepareRequest
	until      time.Time
	expiry     *time.Timer
	staged     fsm.Bootstrap // ClusterID "" for none
	format     fsm.Format    // of the entry that it came in
	stagedAt   clock.Nanos   // when it was given; 0 if that was before a restart
}

// stagedBootstrapKey is what the store keeps the Genesis under until the cluster is born.
var stagedBootstrapKey = []byte("tkcoord/genesis")

// PrepareBootstrap answers the request of a founder, see F2 in founding.go.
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

// describeSelf says who this node is and whom it sees.
func (n *Node) describeSelf() Promise {
	g := n.gossip.Load()
	a := Promise{
		ServerID: string(n.id), Cluster: n.cfg.Cluster, Region: n.cfg.Region, Wall: n.cfg.Clocks.Wall(),
		LogVersion:  uint32(fsm.NewestFormat),
		GRPCAddress: n.cfg.GRPCAddress, RaftAddress: n.cfg.RaftAddress, GossipAddress: g.Address(), ClusterID: n.clusterID(),
		HasParent: n.replica.agent.Load() != nil,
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

// bootstrapRefusal returns why this node takes no part in a founding, or "". The caller holds
// the lock of the pledging.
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
				"if it is gone for good, restart this node so that it forgets it",
				ident.NodeName(raft.ServerID(o.ID)), o.Address, o.State)
		}
	}
	// NB: a founder that asks for another founding has given up the one before.
	if p := &n.bootstrap; p.promisedTo.ClusterID != "" && p.promisedTo.Initiator != req.Initiator {
		return fmt.Sprintf("it takes part in another founding, which node %s began; that ends within %v",
			ident.NodeName(raft.ServerID(p.promisedTo.Initiator)), time.Until(p.until).Round(time.Second))
	}
	return ""
}

// StageBootstrap gives this node the first entry of the cluster that it has pledged
// to, see F3 in founding.go. It fails if the pledge has ended.
func (n *Node) StageBootstrap(entry []byte) error {
	g, format, err := decodeBootstrap(entry)
	if err != nil {
		return err
	}
	p := &n.bootstrap
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.promisedTo.ClusterID != g.ClusterID {
		return fmt.Errorf("node %s is no longer pledged to this founding", n.cfg.ID)
	}
	if err := n.stores.Stable.Set(stagedBootstrapKey, entry); err != nil {
		return err
	}
	p.staged, p.format, p.stagedAt = g, format, n.cfg.Clocks.Monotonic()
	return nil
}

// decodeBootstrap returns the Genesis that an entry consists of, and its format.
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
	return fsm.Bootstrap{}, 0, errors.New("first entry of a cluster: it is no Genesis")
}

func (p *bootstrapState) close() {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.expiry != nil {
		p.expiry.Stop()
	}
}

// releasePromise ends this node's pledge, unless the cluster has come to be. The caller
// holds the lock of the pledging.
func (n *Node) releasePromise() {
	p := &n.bootstrap
	if p.promisedTo.ClusterID == "" || n.closed.Load() || n.members.HasState() {
		return
	}
	if p.staged.ClusterID != "" {
		if err := n.stores.Stable.Set(stagedBootstrapKey, nil); err != nil {
			return // the node is coming down
		}
	}
	p.promisedTo, p.staged, p.stagedAt = PrepareRequest{}, fsm.Bootstrap{}, 0
	n.stream.SetClusterID("")
}

// loadStagedBootstrap reads the Genesis that this node was given before a restart. If raft
// holds nothing, that founding failed for this node.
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

// clusterID returns the cluster that this node belongs to, by its log or its
// directory or, while the cluster is being founded, by its founder. It returns
// "" if there is none. The caller holds the lock of the pledging.
func (n *Node) clusterID() string {
	id := n.storedCluster
	n.replica.Query(func(m *fsm.Machine) { id = cmp.Or(m.ClusterID(), id) })
	if id == "" && n.members.HasState() {
		id = n.bootstrap.staged.ClusterID
	}
	return id
}
