package transport

import (
	"cmp"
	"context"
	"fmt"
	"strconv"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport/internal/ident"
)

// Leader names the node that leads.
type Leader struct {
	ID      string
	Address string // gRPC address from the leader's authenticated handshake; empty if not known
	Term    uint64
}

// Leader returns the leader that this node knows, and false if it knows none.
// There may be a newer one already.
func (n *Node) Leader() (Leader, bool) {
	_, id := n.raft.LeaderWithID()
	if id == "" {
		return Leader{}, false
	}
	l := Leader{ID: ident.NodeName(id), Term: n.raft.CurrentTerm()}
	if id == n.id {
		l.Address = n.cfg.GRPCAddress
		return l, n.leading.Load()
	}
	if info, ok := n.directory.lookup(id); ok {
		l.Address = info.GRPCAddress
	}
	return l, true
}

// LeaderChanged returns a channel that is closed at the next change of leader
// after this call.
func (n *Node) LeaderChanged() <-chan struct{} {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.leaderChanged
}

func (n *Node) notifyLeader() {
	n.mu.Lock()
	defer n.mu.Unlock()
	close(n.leaderChanged)
	n.leaderChanged = make(chan struct{})
}

// watchLeader counts leaders and tells those who wait for a new one.
func (n *Node) watchLeader(ctx context.Context) error {
	observations := make(chan raft.Observation, 64)
	o := raft.NewObserver(observations, false, func(o *raft.Observation) bool {
		_, ok := o.Data.(raft.LeaderObservation)
		return ok
	})
	n.raft.RegisterObserver(o)
	defer n.raft.DeregisterObserver(o)
	for {
		select {
		case <-ctx.Done():
			return nil
		case e := <-observations:
			if l := e.Data.(raft.LeaderObservation); l.LeaderID != "" {
				n.elections.Add(1)
				n.log.Info("leader elected", "leader", string(l.LeaderID), "term", n.raft.CurrentTerm())
			}
			n.notifyLeader()
		}
	}
}

// watchInitialization waits until the log tells the id of the cluster. From then on
// streams and gossip refuse nodes of another cluster, even of one with the same
// name.
func (n *Node) watchInitialization(ctx context.Context) error {
	said := ""
	settled := time.After(startupLogDelay)
	for {
		changed, seen := n.replica.Changed(), n.directory.Changed()
		id := ""
		n.replica.Query(func(m *fsm.Machine) { id = clusterIdentity(m) })
		if id != "" {
			return n.adoptClusterIdentity(id)
		}
		if why := n.notInitializedError().Error(); n.storedCluster == "" && settled == nil && why != said {
			said = why
			n.log.Info("this node waits", "why", why)
		}
		select {
		case <-ctx.Done():
			return nil
		case <-changed:
		case <-seen:
		case <-settled:
			settled = nil
		}
	}
}

// startupLogDelay is how long after its start a node logs what it waits for. Most
// have found their cluster by then, and log nothing.
const startupLogDelay = time.Second

// adoptClusterIdentity keeps the identity of the cluster, and refuses a log of another one than
// the data directory says.
func (n *Node) adoptClusterIdentity(id string) error {
	if n.storedCluster != "" && n.storedCluster != id && !ident.Supersedes(id, n.storedCluster) {
		return fmt.Errorf("the log is of cluster %s, the data directory %s of %s", id, n.cfg.DataDir, n.storedCluster)
	}
	if identity := (nodeIdentity{n.id, id}); identity != n.identity {
		if err := identity.save(n.cfg.DataDir, n.stores.Stable); err != nil {
			return fmt.Errorf("keep the cluster's identity: %w", err)
		}
	}
	n.stream.SetClusterID(id)
	return n.gossip.Load().SetClusterID(id)
}

// NodeStatus is what a node knows about itself.
type NodeStatus struct {
	ID, Cluster, Region, Version         string
	ClusterID                            string // as the data directory has it, "" if it does not know yet
	RaftState                            string
	Term, LastTerm                       uint64
	LastIndex, CommitIndex, AppliedIndex uint64
	Clock, Wall                          clock.Millis
	ClockValid                           bool         // Clock is that of the cluster, not of an old log or an empty one
	MedianLag                            clock.Millis // leader only
	Leading                              bool
	Elections                            uint64 // leader changes seen since start
	NameConflict                         string // see Gossip.NameConflict
	// wall clock when somebody was sent a whole backup last; 0 if nobody was since the start
	LastBackup   clock.Millis
	Unrestorable uint64 // snapshots that were discarded since the start because they could not be restored
	NotServing   error  // the error of Ready, or else of Deciding
}

// Status describes this node.
func (n *Node) Status() NodeStatus {
	stats := n.raft.Stats()
	lastTerm, _ := strconv.ParseUint(stats["last_log_term"], 10, 64)
	initialized := false
	n.replica.Query(func(m *fsm.Machine) { initialized = m.ClusterID() != "" })
	id, _ := ident.SplitCluster(n.storedCluster)
	return NodeStatus{
		ClusterID: id,
		ID:        n.cfg.ID, Cluster: n.cfg.Cluster, Region: n.cfg.Region, Version: n.cfg.Version,
		RaftState: n.raft.State().String(), Term: n.raft.CurrentTerm(), LastTerm: lastTerm,
		LastIndex: n.raft.LastIndex(), CommitIndex: n.raft.CommitIndex(), AppliedIndex: n.raft.AppliedIndex(),
		Clock: n.clock.Now(), Wall: n.cfg.Clocks.Wall(), ClockValid: initialized && n.caughtUp.Load(), MedianLag: clock.Millis(n.lag.Load()),
		NameConflict: n.gossip.Load().NameConflict(),
		Leading:      n.leading.Load(), Elections: n.elections.Load(), LastBackup: clock.Millis(n.lastBackup.Load()),
		NotServing:   cmp.Or(n.Ready(), n.CheckAvailable()),
		Unrestorable: n.snapshots.failures.Load(),
	}
}

// ClusterTime returns the cluster clock as this node knows it. It never waits.
func (n *Node) ClusterTime() clock.Millis { return n.clock.Now() }

// Wall returns what this machine's wall clock shows.
func (n *Node) Wall() clock.Millis { return n.cfg.Clocks.Wall() }

// ID returns the node's identity.
func (n *Node) ID() string { return n.cfg.ID }

// Cluster returns the name of the node's cluster.
func (n *Node) Cluster() string { return n.cfg.Cluster }

// Replica returns the node's copy of the state machine.
func (n *Node) Replica() *Replica { return n.replica }
