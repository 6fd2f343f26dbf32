package transport

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"math/rand/v2"
	"net"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
	"golang.org/x/sync/errgroup"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/capacity"
	"github.com/tkcoord/tkcoord/internal/security/handshake"
	"github.com/tkcoord/tkcoord/internal/security/pki"
	"github.com/tkcoord/tkcoord/transport/gossip"
	"github.com/tkcoord/tkcoord/transport/internal/hraft"
	"github.com/tkcoord/tkcoord/transport/internal/ident"
	"github.com/tkcoord/tkcoord/transport/membership"
	"github.com/tkcoord/tkcoord/transport/store"
	"github.com/tkcoord/tkcoord/transport/stream"
)

// NodeConfig configures a Node. Start from DefaultNodeConfig.
type NodeConfig struct {
	ID      string // node name; must not change across restarts
	Cluster string // cluster name; nodes with another cluster name are refused
	Site    string // label of the node's location; see package placement
	Version string // release of the program, for display only

	// IsStandalone makes the node the only member of its cluster; see standalone.go. RaftListener, RaftAddress and the addresses in
	// Gossip are then ignored.
	IsStandalone bool
	// NeverVotes keeps the node from becoming a voter. OpenNode fails with ErrAlreadyVotes if the node is one.
	NeverVotes bool

	DataDir      string
	LogStore     store.Backend // see store.Config.Backend
	RaftListener net.Listener  // owned by the node once OpenNode is called
	// RaftDial and OpenDisk are replaced by tests that simulate the network and the disk. See
	// stream.Config.Dial and store.Config.Open.
	RaftDial func(hostport string, timeout time.Duration) (net.Conn, error)
	OpenDisk func(store.Config) (store.Disk, error)
	// RaftAddress, GRPCAddress and HTTPAddress are the addresses that this node advertises.
	RaftAddress, GRPCAddress, HTTPAddress string
	// TLS secures the raft connections; nil means plaintext.
	TLS *pki.TLS
	// Secrets returns the shared secrets with which nodes that do not use TLS authenticate their
	// addresses; see stream.Config.Secrets. It may be nil.
	Secrets func() [][]byte

	Gossip gossip.Config // OpenNode fills in the node's identity and its Raft, gRPC and HTTP addresses

	// Heartbeat is how long the leader's heartbeats may be overdue before the followers start an
	// election. A new leader takes over just after that time, or immediately if the leader's process
	// has exited. With 250 ms or less, load on the machine is enough to cause elections.
	Heartbeat time.Duration
	// A node takes a snapshot as soon as the entries after the last one take SnapshotBytes, or as
	// much as the state if that is larger. It also takes one after SnapshotThreshold entries for each
	// MiB of the state, but not before one to two times SnapshotInterval has passed since the last one.
	SnapshotBytes     int64
	SnapshotThreshold uint64
	SnapshotInterval  time.Duration
	// Of the entries that a snapshot covers, the log keeps at most TrailingLogs entries and
	// TrailingBytes bytes. A follower that is further behind is sent the whole snapshot.
	TrailingLogs  uint64
	TrailingBytes int64
	// DiskReserve is how many bytes the node sets aside for the time when its disk is full. Renewals
	// may use three quarters of them. The rest is for the operators' commands and the leader's own.
	DiskReserve int64
	// MemoryBytes is the memory that the node may use, or 0 if that is unknown.
	MemoryBytes int64
	// OpenFiles is the process's limit on open files, or 0 if that is unknown. It bounds the unauthenticated connections.
	OpenFiles int
	Proposer  ProposerConfig
	// Tick is how often an idle leader writes a log entry although nothing is due. If all nodes
	// restart, the cluster clock lags by up to Tick more than their downtime, until it is stepped.
	Tick time.Duration
	// DigestEvery is how often the leader compares the digests of all replicas, if the log has
	// grown. The interval grows with a state of more than 64 MiB. 0 disables the comparison.
	DigestEvery time.Duration
	// DeadAfter is how long a server must be unreachable before the leader removes it.
	DeadAfter time.Duration
	// RaiseClusterVersionAfter is how long all voters must have been able to read a newer log
	// format before the leader raises the cluster version automatically. Older releases cannot take
	// part in the cluster after that. If it is 0, only an operator raises the version.
	RaiseClusterVersionAfter time.Duration

	Clocks Clocks
	// Journal receives the lines of the journal. It may be nil.
	Journal Journal
	// Timed adds a Timing to the result of each command, for tracing.
	Timed bool
	// Observe is called after each write to the log or the stable store with the duration of the
	// write. It may be nil.
	Observe func(op string, took time.Duration)
	// Delay is called before each write to the log or the stable store. The fault suite uses it to
	// simulate slow disks; otherwise it is nil.
	Delay func(op string)
	// Fatal is called once, with the reason, when the node cannot continue safely. It should exit
	// the process.
	Fatal func(error)
	Log   *slog.Logger

	// steerEvery is how often the leader compares the cluster clock with the voters' wall clocks,
	// and stableFor is membership.Config.StableFor. Only tests change them.
	steerEvery, stableFor time.Duration
	// yieldTime is how long a voter refrains from starting an election after it has yielded to
	// another candidate; see Node.LeaderGone. Only tests change it.
	yieldTime time.Duration
}

// DefaultNodeConfig returns the default settings. The caller must add ID, DataDir, RaftListener and
// the addresses, including those in Gossip.
func DefaultNodeConfig() NodeConfig {
	return NodeConfig{
		Cluster:  "tkcoord",
		RaftDial: stream.DialTCP, OpenDisk: store.OpenFiles, LogStore: store.WAL,
		Gossip:    gossip.DefaultConfig(),
		Heartbeat: time.Second,
		// A restart replays 32 MiB of entries in less than two seconds.
		SnapshotBytes: 32 << 20, SnapshotThreshold: 16_384, SnapshotInterval: 30 * time.Second,
		TrailingBytes: 64 << 20, TrailingLogs: 32_768,
		DiskReserve: 16 << 20,
		Proposer:    DefaultProposerConfig(),
		Tick:        30 * time.Second,
		DigestEvery: time.Minute,
		DeadAfter:   5 * time.Minute,

		RaiseClusterVersionAfter: 24 * time.Hour,

		Clocks: SystemClocks(),
		Fatal:  func(error) {},
		Log:    slog.New(slog.DiscardHandler),

		steerEvery: time.Second, stableFor: membership.DefaultConfig().StableFor,
		yieldTime: 300 * time.Millisecond,
	}
}

// A Node is one member of a cluster. It combines Raft and its stores, the replica, and gossip.
// While it is the leader, it also proposes commands, steers the cluster clock and manages the
// membership.
type Node struct {
	cfg            NodeConfig
	identity       nodeIdentity  // as read from the data directory at startup
	id             raft.ServerID // name/incarnation
	storedCluster  string        // cluster identity on disk at startup; "" if there was none
	log            *slog.Logger
	stores         *store.Store
	snapshots      *verifiedSnapshots // wraps stores.Snapshots; raft uses this store
	disk           *diskWatcher
	compactor      *compactor
	stream         *stream.Layer
	trans          *stream.Transport
	raft           *raft.Raft
	gossip         atomic.Pointer[gossip.Gossip] // nil until it is open
	directory      *directory
	hadState       bool // Raft had state on disk at startup
	wasInitialized bool // the data directory belonged to an initialized cluster at startup
	members        *membership.Controller
	replica        *Replica
	bounds         *capacity.Monitor
	handshakes     *handshake.Recorder
	clock          *ClusterClock
	proposer       *Proposer
	loop           *LeadershipLoop
	reads          *ReadIndexer
	peers          Peers
	running        atomic.Bool // Run has set peers
	slowTransfers  transferBackoff
	bootstrap      bootstrapState
	initiating     chan struct{} // holds a token while this node is the initiator of a bootstrap

	leading            atomic.Bool   // this node leads, has applied its barrier, and accepts proposals
	caughtUp           atomic.Bool   // the replica has caught up with the current leader
	isStopping         atomic.Bool   // see AnnounceStop
	hasJoined          atomic.Bool   // CheckJoined has succeeded, and the node was not removed since
	configIndex        atomic.Uint64 // log index that must be committed before the node is ready; see isConfigCommitted
	exitSuspected      chan struct{} // signaled by suspectLeaderExit
	superseded         chan struct{} // signaled when supersededBy has been set
	elections          atomic.Uint64 // leader changes seen
	lastBackup         atomic.Int64  // wall clock in Unix ms when the last backup was sent; 0 if none was
	lag                atomic.Int64  // ms of cluster clock lag behind the voters' median, as last measured as leader
	closed             atomic.Bool
	hasLoggedClockJump atomic.Bool                   // the latest measurement of the lag has found a jump
	outvoted           atomic.Bool                   // the cluster is no region, and at least half of its live nodes have no --parent
	unreachedSince     atomic.Pointer[time.Time]     // since when other nodes reach the parent and this one does not, or nil
	leaderlessSince    atomic.Pointer[time.Time]     // since when caughtUp has been false, or nil
	leaderDialErr      atomic.Pointer[error]         // health.Facts.LeaderDialError, or nil
	clockCatchUp       atomic.Pointer[clockCatchUp]  // nil unless IsClockBehind
	unsupportedVersion atomic.Uint32                 // the cluster version, if this release cannot read it; otherwise 0
	supersededBy       atomic.Pointer[string]        // identity of the recovered cluster that excludes this node, or nil
	voterDisks         atomic.Pointer[voterDisks]    // as last seen as leader; nil before that
	silentAfter        atomic.Pointer[leaderContact] // the contact after which a leader last fell silent, or nil

	replayMu sync.Mutex // serializes the log replays of QueryStale

	mu            sync.Mutex // guards the fields below
	leaderChanged chan struct{}
	yieldedAt     time.Time              // when this node last yielded to another candidate; see LeaderGone
	candidateAt   time.Time              // when this node last claimed the candidacy in a fast failover
	voterStats    map[string]voterSample // latest stats of the other voters, by server id; leader only
	silentServers map[string]bool        // ids of the servers that missed the latest request for stats; leader only
}

// OpenNode opens a node's data directory and starts Raft and gossip. The caller must call Run for
// the node to do its work, and Close to release its resources.
func OpenNode(cfg NodeConfig) (_ *Node, err error) {
	if cfg.IsStandalone {
		cfg.removeSockets()
	}
	n := &Node{
		cfg:           cfg,
		log:           cfg.Log,
		bounds:        capacity.NewMonitor(cfg.Log),
		handshakes:    handshake.NewRecorder(cfg.Log),
		leaderChanged: make(chan struct{}),
		exitSuspected: make(chan struct{}, 1),
		superseded:    make(chan struct{}, 1),
		initiating:    make(chan struct{}, 1),
	}
	defer func() {
		if err != nil {
			err = errors.Join(err, n.Close())
		}
	}()
	n.leaderlessSince.Store(new(time.Now()))
	ownID := rand.Uint64() | 1
	n.clock = NewClusterClock(cfg.Clocks)
	n.replica = NewReplica(n.log, n.clock, ownID, cfg.Fatal)
	n.replica.timed = cfg.Timed
	n.replica.useJournal(cfg.Journal)
	if err := n.openRaft(); err != nil {
		return n, err
	}
	n.disk = newDiskWatcher(n.stores.Space, cfg.DiskReserve, n.log)
	n.compactor = newCompactor(n)
	n.trans.FilterAppends(n.compactor.filterAppend)
	n.proposer = NewProposer(cfg.Proposer, ownID, n.applyAsLeader, n.clock.Stamp)
	n.proposer.restrict = n.restrictProposals
	n.proposer.clusterVersion = n.replica.ClusterVersion
	if cfg.Timed {
		n.proposer.times = n.replica.timesOf
	}
	if err := n.openGossip(); err != nil {
		return n, err
	}
	mc := membership.DefaultConfig()
	mc.ID, mc.DeadAfter, mc.StableFor, mc.Stats = n.id, cfg.DeadAfter, cfg.stableFor, n.peerLastEntry
	mc.CanVote, mc.CheckGrowth, mc.PrepareGrowth = n.peerCanVote, n.checkGrowth, n.prepareGrowth
	mc.Elect, mc.Pause, mc.SaveRemoved, mc.Removed = n.triggerElection, n.pauseProposals, n.saveRemoved, n.removedServers
	mc.VoteDelay = n.voteDelayOf
	n.members, err = membership.New(mc, n.raft, n.directory, n.log)
	if err != nil {
		return n, fmt.Errorf("membership: %w", err)
	}
	n.reads = NewReadIndexer(ReadConfig{
		ID: n.id, Raft: n.raft, Log: n.stores.Log, Peers: n.trans, Applied: &n.replica.applied, Timeout: cfg.Heartbeat,
	})
	return n, nil
}

// Bounds returns the monitor of the node's bounds, with which its services create their pools.
func (n *Node) Bounds() *capacity.Monitor { return n.bounds }

// openRaft opens the data directory, the stores and the Raft connections, and starts Raft.
func (n *Node) openRaft() (err error) {
	c := n.cfg
	if err := openDirectory(c.DataDir, c.ID); err != nil {
		return fmt.Errorf("data directory: %w", err)
	}
	sc := store.DefaultConfig(filepath.Join(c.DataDir, raftDirectory), c.Heartbeat)
	sc.Fatal, sc.Observe, sc.Delay, sc.Open, sc.Log = c.Fatal, c.Observe, c.Delay, c.OpenDisk, n.log
	sc.Backend = c.LogStore
	n.stores, err = store.Open(sc)
	if err != nil {
		return fmt.Errorf("open stores: %w", err)
	}
	if err := n.loadIdentity(); err != nil {
		return err
	}
	gc, err := n.gossipConfig()
	if err != nil {
		return err
	}
	n.directory = newDirectory(n.id, gc.NodeInfo(), n.gossip.Load, n.log)
	n.stream, err = stream.NewLayer(n.streamConfig())
	if err != nil {
		return fmt.Errorf("raft listener: %w", err)
	}
	n.directory.stream = n.stream
	n.trans = stream.NewTransport(n.stream, n.directory, n.log)
	n.replica.expediteCommit = n.trans.ExpediteCommit
	rc := n.raftConfig()
	n.loop = NewLeadershipLoop(n.log)
	n.loop.Configure(rc)
	n.snapshots = &verifiedSnapshots{SnapshotStore: n.stores.Snapshots, log: n.log}
	n.raft, err = raft.NewRaft(rc, n.replica, n.stores.Log, n.stores.Stable, n.snapshots, n.trans)
	if err != nil {
		if strings.Contains(err.Error(), "failed to load any existing snapshots") {
			// The text is matched because Raft has no sentinel for this error.
			err = fmt.Errorf("%w: no snapshot in it can be read", store.ErrIncomplete)
		}
		return fmt.Errorf("start raft: %w", err)
	}
	n.trans.Attach(n.raft)
	if c.IsStandalone {
		if err := checkAlone(n.id, n.raft.GetConfiguration().Configuration()); err != nil {
			return fmt.Errorf("%s: %w", c.DataDir, err)
		}
	}
	if err := n.checkNeverVotes(); err != nil {
		return fmt.Errorf("%s: %w", c.DataDir, err)
	}
	// After a recovery, the new generation may be recorded only in the snapshot that Raft has just
	// restored.
	n.replica.Query(func(m *fsm.Machine) {
		if l := clusterIdentity(m); n.storedCluster == "" || ident.Supersedes(l, n.storedCluster) {
			n.storedCluster = l
		}
	})
	n.stream.SetClusterID(n.storedCluster)
	return nil
}

// loadIdentity loads the node's identity and its other persistent flags, and verifies that the log
// is complete and undamaged.
func (n *Node) loadIdentity() (err error) {
	s := n.stores
	if err := s.UndoPartialBootstrap(); err != nil {
		return fmt.Errorf("read the log: %w", err)
	}
	n.hadState, err = raft.HasExistingState(s.Log, s.Stable, s.Snapshots)
	if err != nil {
		return fmt.Errorf("read the log: %w", err)
	}
	identity, err := openIdentity(n.cfg.DataDir, n.cfg.ID, s.Stable, n.hadState)
	if err != nil {
		return err
	}
	if err := cmp.Or(s.VerifyComplete(), s.VerifyLog()); err != nil {
		return fmt.Errorf("%s: %w", n.cfg.DataDir, err)
	}
	n.identity, n.id, n.storedCluster, n.wasInitialized = identity, identity.server, identity.cluster, identity.cluster != ""
	if err := n.loadStagedBootstrap(); err != nil {
		return err
	}
	if n.storedCluster == "" {
		n.storedCluster = n.bootstrap.staged.ClusterID // the node restarted during a bootstrap
	}
	return n.loadSuperseded()
}

// streamConfig connects the stream layer to the node and to its directory.
func (n *Node) streamConfig() stream.Config {
	c := stream.DefaultConfig()
	c.ID, c.Cluster, c.ClusterID, c.Log = n.id, n.cfg.Cluster, n.storedCluster, n.log
	c.Listener, c.Advertise, c.Dial, c.Secrets = n.cfg.RaftListener, n.cfg.RaftAddress, n.cfg.RaftDial, n.cfg.Secrets
	c.OwnInfo, c.OnHandshake, c.Handshakes = n.directory.encodedOwnInfo, n.directory.acceptHello, n.handshakes
	c.OpenFiles = n.cfg.OpenFiles
	c.ClusterVersion, c.OnTooOld, c.OnSuperseded = n.replica.ClusterVersion, n.markTooOld, n.markSuperseded
	c.OnInboundClosed = n.suspectLeaderExit
	if t := n.cfg.TLS; t != nil {
		c.ServerTLS, c.ClientTLS, c.Trust = t.ServerConfig(), t.ClientConfig(), t
	}
	return c
}

// gossipConfig completes the configuration of gossip with the identity and the state of the node.
func (n *Node) gossipConfig() (gossip.Config, error) {
	c := n.cfg.Gossip
	c.NodeID, c.Cluster, c.Site, c.Version = string(n.id), n.cfg.Cluster, n.cfg.Site, n.cfg.Version
	c.RaftAddress, c.GRPCAddress, c.HTTPAddress = n.cfg.RaftAddress, n.cfg.GRPCAddress, n.cfg.HTTPAddress
	c.LogVersion, c.HasState, c.NeverVotes = uint32(fsm.NewestFormat), n.hadState, n.cfg.NeverVotes
	c.ClusterID, c.Handshakes, c.MemoryMiB = n.storedCluster, n.handshakes, uint32(n.cfg.MemoryBytes>>20)
	c.OpenFiles = n.cfg.OpenFiles
	var err error
	c.Removed, err = n.wasRemoved()
	return c, err
}

func (n *Node) openGossip() error {
	c, err := n.gossipConfig()
	if err != nil {
		return err
	}
	if !n.cfg.IsStandalone {
		c.Join = append(slices.Clone(c.Join), readSeeds(n.cfg.DataDir)...)
	}
	g, err := gossip.Open(c, n.log)
	if err != nil {
		return err
	}
	n.gossip.Store(g)
	return nil
}

// raftConfig translates the node's configuration. The reasons for the values
// are in docs/decisions/storage.md.
func (n *Node) raftConfig() *raft.Config {
	c := n.cfg
	rc := raft.DefaultConfig()
	rc.LocalID = n.id
	rc.HeartbeatTimeout, rc.ElectionTimeout = silenceTimeout(c.Heartbeat), silenceTimeout(c.Heartbeat)
	rc.LeaderLeaseTimeout = rc.HeartbeatTimeout // reads do not rely on the lease; they confirm with a quorum
	// The transport announces commits, so CommitTimeout only retries the replication to a follower
	// that was unreachable.
	rc.CommitTimeout = min(c.Heartbeat/2, maxCommitTimeout)
	rc.MaxAppendEntries = 512
	rc.SnapshotThreshold, rc.TrailingLogs = math.MaxUint64, math.MaxUint64 // the compactor does this work
	rc.ShutdownOnRemove = false                                            // a removed node keeps running, to report its removal
	rc.NoLegacyTelemetry = true
	rc.Logger = hraft.NewLogger(c.consensusLog())
	return rc
}

// maxCommitTimeout bounds raft.Config.CommitTimeout.
const maxCommitTimeout = 500 * time.Millisecond

// Run does the node's background work until ctx ends. It returns after all goroutines that it
// started have exited.
func (n *Node) Run(ctx context.Context, peers Peers) error {
	n.peers = peers
	n.running.Store(true)
	g, gctx := errgroup.WithContext(ctx)
	g.Go(func() error {
		if err := n.runMember(gctx); !errors.Is(err, errSuperseded) {
			return err
		}
		if err := n.retire(); err != nil {
			return err
		}
		<-gctx.Done()
		return nil
	})
	if n.cfg.TLS != nil {
		// After a renewal, streams are opened again so that peers see the new certificate before the old one expires.
		g.Go(func() error { return n.cfg.TLS.Watch(gctx, n.trans.CloseStreams) })
	}
	err := g.Wait()
	if errors.Is(err, context.Canceled) {
		err = nil
	}
	return err
}

// runMember does the work of a member of the cluster until ctx ends or the node is superseded.
func (n *Node) runMember(ctx context.Context) error {
	if n.supersededBy.Load() != nil {
		return errSuperseded
	}
	g, gctx := errgroup.WithContext(ctx)
	g.Go(func() error { return n.awaitSuperseded(gctx) })
	g.Go(func() error { return n.gossip.Load().Run(gctx) })
	g.Go(func() error { return n.directory.Run(gctx, n.members.Configuration) })
	g.Go(func() error { return n.persistSeeds(gctx) })
	g.Go(func() error { return n.watchInitialization(gctx) })
	g.Go(func() error { return n.members.Run(gctx) })
	g.Go(func() error { return n.loop.Run(gctx, controllerTransfer{n.raft, n.members}, n.lead) })
	g.Go(func() error { return n.electLoneVoter(gctx) })
	g.Go(func() error { return n.watchLeader(gctx) })
	g.Go(func() error { return n.trackCatchUp(gctx) })
	g.Go(func() error { return n.inheritReference(gctx) })
	g.Go(func() error { return n.compactor.run(gctx) })
	g.Go(func() error { return n.publishDiskSpeed(gctx) })
	g.Go(func() error { return n.watchLeaderProcess(gctx) })
	g.Go(func() error { return n.watchLeaderSilence(gctx) })
	g.Go(func() error { return n.watchParentFlag(gctx) })
	return g.Wait()
}

// Propose commits a command to the log and returns its result; see Proposer.Propose. It fails
// immediately with ErrNotLeader if this node is not the leader.
func (n *Node) Propose(ctx context.Context, cmd fsm.Command) (Applied, error) {
	if !n.leading.Load() {
		return Applied{}, ErrNotLeader
	}
	return n.proposer.Propose(ctx, cmd)
}

// ReadBarrier waits until the local replica has applied every command that any node acknowledged
// before the call, so that a subsequent read is linearizable. It fails with ErrNotLeader if this
// node is not the leader.
func (n *Node) ReadBarrier(ctx context.Context) error {
	_, err := n.reads.Await(ctx)
	return err
}

// Close stops gossip, Raft and the stores, in that order, and unlocks the data directory. Run must
// have returned. Further calls do nothing.
func (n *Node) Close() error {
	if n.closed.Swap(true) {
		return nil
	}
	n.bootstrap.close()
	if n.replica != nil {
		n.replica.StopPacing()
	}
	var errs []error
	if g := n.gossip.Load(); g != nil {
		errs = append(errs, g.Close())
	}
	errs = append(errs, n.stopRaft())
	if n.stores != nil {
		errs = append(errs, n.stores.Close())
	}
	if n.replica != nil {
		n.replica.Close()
	}
	return errors.Join(errs...)
}

// stopRaft shuts Raft down and closes its connections and its listener. It may be called more than once.
func (n *Node) stopRaft() error {
	var errs []error
	var stopped raft.Future
	if n.raft != nil {
		n.trans.Detach()
		stopped = n.raft.Shutdown()
	}
	// NB: Raft stops only when its requests to other nodes have ended. Closing the transport ends them, so
	// that stopRaft does not wait for a peer that is unreachable or is stopping too.
	if n.trans != nil {
		errs = append(errs, n.trans.Close())
	}
	if stopped != nil {
		ctx, cancel := context.WithTimeout(context.Background(), closeTimeout)
		defer cancel()
		errs = append(errs, hraft.Await(ctx, stopped))
	}
	return errors.Join(errs...)
}

// closeTimeout bounds how long stopRaft waits for Raft to shut down.
const closeTimeout = 5 * time.Second
