package transport

import (
	"context"
	"fmt"
	"math"
	"strconv"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/security/handshake"
	"github.com/tkcoord/tkcoord/internal/security/pki"
	"github.com/tkcoord/tkcoord/transport/internal/ident"
	"github.com/tkcoord/tkcoord/transport/store"
)

// Leader identifies the leader of the cluster.
type Leader struct {
	ID      string
	Address string // gRPC address from the leader's authenticated handshake; empty if not known
	Term    uint64
}

// Leader returns the leader that this node knows of, or false if it knows of none. It also returns
// false while this node has won an election but does not accept commands yet. A newer leader may
// already have been elected.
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

func (n *Node) notifyLeaderChanged() {
	n.mu.Lock()
	defer n.mu.Unlock()
	close(n.leaderChanged)
	n.leaderChanged = make(chan struct{})
}

// watchLeader counts and logs leader changes, and wakes the callers of LeaderChanged, until ctx
// ends.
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
				n.cfg.consensusLog().Info("leader elected", "leader", string(l.LeaderID), "term", n.raft.CurrentTerm())
			}
			n.notifyLeaderChanged()
		}
	}
}

// watchInitialization waits until the replica has a cluster identity, and then adopts it. From then
// on, Raft connections and gossip refuse nodes of any other cluster, even one with the same name.
// While it waits, it logs what the node is waiting for.
func (n *Node) watchInitialization(ctx context.Context) error {
	lastLogged := ""
	logDelay := time.After(startupLogDelay)
	for {
		changed, seen := n.replica.Changed(), n.directory.Changed()
		id := ""
		n.replica.Query(func(m *fsm.Machine) { id = clusterIdentity(m) })
		if id != "" {
			return n.adoptClusterIdentity(id)
		}
		if why := n.notInitializedError().Error(); n.storedCluster == "" && logDelay == nil && why != lastLogged {
			lastLogged = why
			n.log.Info("this node waits", "why", why)
		}
		select {
		case <-ctx.Done():
			return nil
		case <-changed:
		case <-seen:
		case <-logDelay:
			logDelay = nil
		}
	}
}

// startupLogDelay is how long after its start a node begins to log what it is waiting for. Most
// nodes have found their cluster by then, and log nothing.
const startupLogDelay = time.Second

// adoptClusterIdentity saves the cluster identity id from the log, and passes it to the stream
// layer and to gossip. It fails if the data directory belongs to a different cluster.
func (n *Node) adoptClusterIdentity(id string) error {
	if n.storedCluster != "" && n.storedCluster != id && !ident.Supersedes(id, n.storedCluster) {
		return fmt.Errorf("the log belongs to cluster %s, but the data directory %s to %s", id, n.cfg.DataDir, n.storedCluster)
	}
	if identity := (nodeIdentity{n.id, id}); identity != n.identity {
		if err := identity.save(n.cfg.DataDir, n.stores.Stable); err != nil {
			return fmt.Errorf("save the cluster's identity: %w", err)
		}
	}
	n.stream.SetClusterID(id)
	return n.gossip.Load().SetClusterID(id)
}

// NodeStatus is the status of a node, as the node itself reports it.
type NodeStatus struct {
	ID, Cluster, Site, Version           string
	ClusterID                            string // cluster id on disk at startup; "" if there was none
	RaftState                            string
	Term, LastTerm                       uint64
	LastIndex, CommitIndex, AppliedIndex uint64
	Clock, Wall                          clock.Millis
	ClockValid                           bool         // Clock is current: the cluster is initialized and the replica has caught up
	MedianLag                            clock.Millis // cluster clock's lag behind the voters' median wall clock; valid only if Leading
	Reference                            clock.Millis // the reference time of this process, or 0; see clockjump.go
	Leading                              bool
	Elections                            uint64 // leader changes seen since start
	NameConflict                         string // describes another cluster with the same name; "" if none was seen
	// LastBackup is the wall clock time of the newest backup that this process has sent or written, or 0 if
	// there is none.
	LastBackup     clock.Millis
	EntriesApplied uint64 // log entries that were applied since the start
	Unrestorable   uint64 // snapshots that were discarded since the start because they could not be restored
	Disk           DiskStatus
	Speed          store.Speed
	LogBytes       int64 // size of the entries in the log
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
		ID:        n.cfg.ID, Cluster: n.cfg.Cluster, Site: n.cfg.Site, Version: n.cfg.Version,
		RaftState: n.raft.State().String(), Term: n.raft.CurrentTerm(), LastTerm: lastTerm,
		LastIndex: n.raft.LastIndex(), CommitIndex: n.raft.CommitIndex(), AppliedIndex: n.raft.AppliedIndex(),
		Clock: n.clock.Now(), Wall: n.cfg.Clocks.Wall(), ClockValid: initialized && n.caughtUp.Load(),
		MedianLag:    clock.Millis(n.lag.Load()),
		Reference:    n.clock.reference(),
		NameConflict: n.gossip.Load().NameConflict(),
		Leading:      n.leading.Load(), Elections: n.elections.Load(), LastBackup: clock.Millis(n.lastBackup.Load()),
		EntriesApplied: n.replica.entriesApplied.Load(),
		Unrestorable:   n.snapshots.failures.Load(),
		Disk:           n.disk.status(), LogBytes: n.stores.Sizes.Between(0, math.MaxUint64),
		Speed: n.stores.Speed(),
	}
}

// ClusterTime returns this node's estimate of the cluster clock. It does not wait for the log or
// for other nodes.
func (n *Node) ClusterTime() clock.Millis { return n.clock.Now() }

// CurrentView returns a frozen view of the replica as of the current time on the cluster clock, for
// reading only; see fsm.View.AdvanceClock. The caller must pass the view to Replica.Release.
func (n *Node) CurrentView() *fsm.View {
	v := n.replica.Freeze()
	v.AdvanceClock(n.clock.Now())
	return v
}

// Wall returns this machine's wall clock in Unix ms.
func (n *Node) Wall() clock.Millis { return n.cfg.Clocks.Wall() }

// MemoryBytes returns NodeConfig.MemoryBytes.
func (n *Node) MemoryBytes() int64 { return n.cfg.MemoryBytes }

// ID returns the node's name.
func (n *Node) ID() string { return n.cfg.ID }

// OwnServerID returns this node's Raft server id, which changes when the node loses its disk.
func (n *Node) OwnServerID() string { return string(n.id) }

// Cluster returns the name of the node's cluster.
func (n *Node) Cluster() string { return n.cfg.Cluster }

// Replica returns the node's copy of the state machine.
func (n *Node) Replica() *Replica { return n.replica }

// Handshakes returns the recorder for the failed handshakes on all listeners of the node.
func (n *Node) Handshakes() *handshake.Recorder { return n.handshakes }

// TLS returns the node's certificates, or nil if the node does not use TLS.
func (n *Node) TLS() *pki.TLS { return n.cfg.TLS }

// GossipKeyFingerprints returns the fingerprints of the gossip keys in use, the primary key first.
func (n *Node) GossipKeyFingerprints() []string { return n.gossip.Load().KeyFingerprints() }
