package transport

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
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

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/pki"
	"github.com/tkcoord/tkcoord/transport/gossip"
	"github.com/tkcoord/tkcoord/transport/internal/hraft"
	"github.com/tkcoord/tkcoord/transport/internal/ident"
	"github.com/tkcoord/tkcoord/transport/membership"
	"github.com/tkcoord/tkcoord/transport/store"
	"github.com/tkcoord/tkcoord/transport/stream"
)

// NodeConfig describes one node. Begin with DefaultNodeConfig.
type NodeConfig struct {
	ID      string // stable: the raft server id
	Cluster string // name; nodes of another cluster are refused
	Region  string
	Version string // of the program, for people

	DataDir      string
	RaftListener net.Listener // owned by the node from Open on
	// RaftDial and OpenDisk are replaced where network and disk are a test's own,
	// see stream.Config.Dial and store.Config.Open.
	RaftDial func(hostport string, timeout time.Duration) (net.Conn, error)
	OpenDisk func(store.Config) (store.Disk, error)
	// Addresses that other nodes reach this one at.
	RaftAddress, GRPCAddress, HTTPAddress string
	// TLS secures the raft connections; nil means plaintext.
	TLS *pki.TLS
	// Secrets authenticates the addresses of nodes without TLS, see stream.Config.Secrets. It may be nil.
	Secrets func() [][]byte

	Gossip gossip.Config // identity and addresses are filled in by Open

	// Heartbeat is for how long a leader may be silent before a follower calls an
	// election. A new leader takes over after about twice that, and at once if the
	// leader's process has ended. With 250 ms or less, a busy machine is enough
	// for an election.
	Heartbeat time.Duration
	// After SnapshotThreshold entries a snapshot is taken, and the last
	// TrailingLogs of them stay in the log. A follower that is further behind is
	// sent the whole snapshot.
	SnapshotThreshold, TrailingLogs uint64
	SnapshotInterval                time.Duration
	Proposer                        ProposerConfig
	// Tick is after how long without commands the leader writes an empty entry,
	// which moves the cluster clock forward.
	Tick time.Duration
	// DigestEvery is how often the leader compares all replicas. 0 is never.
	DigestEvery time.Duration
	// DeadAfter is how long a voter must be gone before it is removed.
	DeadAfter time.Duration
	// RaiseClusterVersionAfter: once all voters have been able to read a newer log format
	// for so long, the leader raises the level by itself. From then on older
	// versions of the program can take part no more. 0 leaves it to an operator.
	RaiseClusterVersionAfter time.Duration

	Clocks Clocks
	// Timed adds a Timing to each answer, for traces.
	Timed bool
	// Observe is called after each write to the log store with how long it took.
	// It may be nil.
	Observe func(op string, took time.Duration)
	// Delay is called before each write to the log store. The fault suite uses it;
	// otherwise it is nil.
	Delay func(op string)
	// Fatal is called once, with the reason, when the node must not go on. It
	// should end the process.
	Fatal func(error)
	Log   *slog.Logger

	// Only tests change these. steerEvery is how often the leader compares the cluster
	// clock with the voters' wall clocks; stableFor is that of membership.Config.
	steerEvery, stableFor time.Duration
}

// DefaultNodeConfig returns a configuration that lacks only identity, addresses
// and directories.
func DefaultNodeConfig() NodeConfig {
	return NodeConfig{
		Cluster: "tkcoord", Region: "default",
		RaftDial: stream.DialTCP, OpenDisk: store.OpenFiles,
		Gossip:    gossip.DefaultConfig(),
		Heartbeat: time.Second,
		// A snapshot each 16k entries; one node restart replays at most about
		// that many.
		SnapshotThreshold: 16_384, TrailingLogs: 32_768, SnapshotInterval: 30 * time.Second,
		Proposer:    DefaultProposerConfig(),
		Tick:        500 * time.Millisecond,
		DigestEvery: time.Minute,
		DeadAfter:   5 * time.Minute,

		RaiseClusterVersionAfter: 24 * time.Hour,

		Clocks: SystemClocks(),
		Fatal:  func(error) {},
		Log:    slog.New(slog.DiscardHandler),

		steerEvery: time.Second, stableFor: membership.DefaultConfig().StableFor,
	}
}

// A Node is one member of a cluster: raft with its stores, the replica, gossip,
// and while it leads the proposer, the cluster clock and the membership.
type Node struct {
	cfg            NodeConfig
	identity       nodeIdentity  // as the data directory had it
	id             raft.ServerID // name/incarnation
	storedCluster  string        // identity of the cluster as the data directory has it, "" if not known yet
	log            *slog.Logger
	stores         *store.Store
	snapshots      *verifiedSnapshots // wraps stores.Snapshots; raft uses this store
	stream         *stream.Layer
	trans          *stream.Transport
	raft           *raft.Raft
	gossip         atomic.Pointer[gossip.Gossip] // nil until it is open
	directory      *directory
	hadState       bool // the log was not empty at start
	wasInitialized bool // and it was that of a cluster which had begun
	members        *membership.Controller
	replica        *Replica
	clock          *ClusterClock
	proposer       *Proposer
	loop           *LeadershipLoop
	reads          *ReadIndexer
	peers          Peers
	running        atomic.Bool // peers is set
	bootstrap      bootstrapState
	initiating     chan struct{} // holds a token while this node is a founder

	leading            atomic.Bool   // the term is established: barrier applied, proposals flow
	caughtUp           atomic.Bool   // the replica has caught up with this leader
	wasReady           atomic.Bool   // the node was ready once
	configIndex        atomic.Uint64 // see settled
	inboundClosed      chan struct{} // holds a token when a connection from a peer has ended
	elections          atomic.Uint64 // leader changes seen
	lastBackup         atomic.Int64  // wall clock when somebody was sent a backup last; 0 for never
	lag                atomic.Int64  // of the cluster clock behind the median, while leading
	closed             atomic.Bool
	unsupportedVersion atomic.Uint32          // level of the cluster, if this version does not read it
	supersededBy       atomic.Pointer[string] // lineage of the cluster, if it was recovered without this node

	replayMu sync.Mutex // see Stale

	mu            sync.Mutex // guards the rest
	leaderChanged chan struct{}
	yieldedAt     time.Time              // when it let another candidate go first, see replaceLeader
	candidateAt   time.Time              // when it called an election itself
	voterStats    map[string]voterSample // what the voters said last; nil unless leading
}

// OpenNode opens a node's data directory and starts raft and gossip. Close
// undoes it. The node does its work while Run runs.
func OpenNode(cfg NodeConfig) (_ *Node, err error) {
	n := &Node{cfg: cfg, log: cfg.Log, leaderChanged: make(chan struct{}), inboundClosed: make(chan struct{}, 1), initiating: make(chan struct{}, 1)}
	defer func() {
		if err != nil {
			err = errors.Join(err, n.Close())
		}
	}()
	ownID := rand.Uint64() | 1
	n.clock = NewClusterClock(cfg.Clocks)
	n.replica = NewReplica(n.log, n.clock, ownID, cfg.Fatal)
	n.replica.timed = cfg.Timed
	if err := n.openRaft(); err != nil {
		return n, err
	}
	n.proposer = NewProposer(cfg.Proposer, ownID, n.raft.Apply, n.clock.Stamp)
	n.proposer.predictOutcome, n.proposer.clusterVersion = n.predictOutcome, n.replica.ClusterVersion
	if cfg.Timed {
		n.proposer.times = n.replica.timesOf
	}
	if err := n.openGossip(); err != nil {
		return n, err
	}
	mc := membership.DefaultConfig()
	mc.ID, mc.DeadAfter, mc.StableFor, mc.Stats = n.id, cfg.DeadAfter, cfg.stableFor, n.peerLastEntry
	mc.Elect, mc.Pause, mc.SaveRemoved, mc.Removed = n.triggerElection, n.pauseProposals, n.saveRemoved, n.removedServers
	n.members, err = membership.New(mc, n.raft, n.directory, n.log)
	if err != nil {
		return n, fmt.Errorf("membership: %w", err)
	}
	n.reads = NewReadIndexer(ReadConfig{
		ID: n.id, Raft: n.raft, Log: n.stores.Log, Peers: n.trans, Applied: &n.replica.applied, Timeout: cfg.Heartbeat,
	})
	return n, nil
}

func (n *Node) openRaft() (err error) {
	c := n.cfg
	if err := openDirectory(c.DataDir, c.ID); err != nil {
		return fmt.Errorf("data directory: %w", err)
	}
	sc := store.DefaultConfig(filepath.Join(c.DataDir, raftDirectory), c.Heartbeat)
	sc.Fatal, sc.Observe, sc.Delay, sc.Open, sc.Log = c.Fatal, c.Observe, c.Delay, c.OpenDisk, n.log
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
	rc := n.raftConfig()
	n.loop = NewLeadershipLoop(n.log)
	n.loop.Configure(rc)
	n.snapshots = &verifiedSnapshots{SnapshotStore: n.stores.Snapshots, log: n.log}
	n.raft, err = raft.NewRaft(rc, n.replica, n.stores.Log, n.stores.Stable, n.snapshots, n.trans)
	if err != nil {
		if strings.Contains(err.Error(), "failed to load any existing snapshots") { // raft wraps nothing
			err = fmt.Errorf("%w: no snapshot in it can be read; %s", store.ErrIncomplete, store.ResetAdvice)
		}
		return fmt.Errorf("start raft: %w", err)
	}
	// A recovery is in the snapshot, which raft has restored, and perhaps nowhere else.
	n.replica.Query(func(m *fsm.Machine) {
		if l := clusterIdentity(m); n.storedCluster == "" || ident.Supersedes(l, n.storedCluster) {
			n.storedCluster = l
		}
	})
	n.stream.SetClusterID(n.storedCluster)
	return nil
}

// loadIdentity finds out who this node is and whether what it has is whole.
func (n *Node) loadIdentity() (err error) {
	s := n.stores
	n.hadState, err = raft.HasExistingState(s.Log, s.Stable, s.Snapshots)
	if err != nil {
		return fmt.Errorf("look at the log: %w", err)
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
		n.storedCluster = n.bootstrap.staged.ClusterID // it was being born
	}
	return n.loadSuperseded()
}

// streamConfig connects the stream layer to the node and to its directory.
func (n *Node) streamConfig() stream.Config {
	c := stream.DefaultConfig()
	c.ID, c.Cluster, c.ClusterID, c.Log = n.id, n.cfg.Cluster, n.storedCluster, n.log
	c.Listener, c.Advertise, c.Dial, c.Secrets = n.cfg.RaftListener, n.cfg.RaftAddress, n.cfg.RaftDial, n.cfg.Secrets
	c.OwnInfo, c.OnHandshake = n.directory.encodedOwnInfo, n.directory.acceptHello
	c.ClusterVersion, c.OnTooOld, c.OnSuperseded = n.replica.ClusterVersion, n.markTooOld, n.markSuperseded
	c.OnInboundClosed = func() {
		select {
		case n.inboundClosed <- struct{}{}:
		default:
		}
	}
	if t := n.cfg.TLS; t != nil {
		c.ServerTLS, c.ClientTLS, c.Trust = t.ServerConfig(), t.ClientConfig(), t
	}
	return c
}

// gossipConfig completes the configuration of gossip with the identity and the state of the node.
func (n *Node) gossipConfig() (gossip.Config, error) {
	c := n.cfg.Gossip
	c.NodeID, c.Cluster, c.Region, c.Version = string(n.id), n.cfg.Cluster, n.cfg.Region, n.cfg.Version
	c.RaftAddress, c.GRPCAddress, c.HTTPAddress = n.cfg.RaftAddress, n.cfg.GRPCAddress, n.cfg.HTTPAddress
	c.LogVersion, c.HasState = uint32(fsm.NewestFormat), n.hadState
	c.ClusterID = n.storedCluster
	var err error
	c.Removed, err = n.wasRemoved()
	return c, err
}

func (n *Node) openGossip() error {
	c, err := n.gossipConfig()
	if err != nil {
		return err
	}
	c.Join = append(slices.Clone(c.Join), readSeeds(n.cfg.DataDir)...)
	g, err := gossip.Open(c, n.log)
	if err != nil {
		return err
	}
	n.gossip.Store(g)
	return nil
}

// raftConfig translates the node's configuration. The reasons for the values
// are in docs/decisions/log-store.md.
func (n *Node) raftConfig() *raft.Config {
	c := n.cfg
	rc := raft.DefaultConfig()
	rc.LocalID = n.id
	rc.HeartbeatTimeout, rc.ElectionTimeout = c.Heartbeat, c.Heartbeat
	rc.LeaderLeaseTimeout = c.Heartbeat // nothing relies on it: a read asks a majority
	rc.CommitTimeout = min(c.Heartbeat/10, maxCommitTimeout)
	rc.MaxAppendEntries = 512
	rc.SnapshotThreshold, rc.TrailingLogs, rc.SnapshotInterval = c.SnapshotThreshold, c.TrailingLogs, c.SnapshotInterval
	rc.ShutdownOnRemove = false // a removed node says so instead of going silent
	rc.NoLegacyTelemetry = true
	rc.Logger = hraft.NewLogger(c.Log)
	return rc
}

// maxCommitTimeout is how long a follower may take to hear that the newest entry is
// committed, while no other follows.
const maxCommitTimeout = 25 * time.Millisecond

// Run does the node's work until ctx ends. It returns when everything that it
// started has ended.
func (n *Node) Run(ctx context.Context, peers Peers) error {
	n.peers = peers
	n.running.Store(true)
	g, gctx := errgroup.WithContext(ctx)
	g.Go(func() error { return n.gossip.Load().Run(gctx) })
	g.Go(func() error { return n.directory.Run(gctx, n.members.Configuration) })
	g.Go(func() error { return n.persistSeeds(gctx) })
	g.Go(func() error { return n.watchInitialization(gctx) })
	g.Go(func() error { return n.members.Run(gctx) })
	g.Go(func() error { return n.loop.Run(gctx, controllerTransfer{n.raft, n.members}, n.lead) })
	g.Go(func() error { return n.watchLeader(gctx) })
	g.Go(func() error { return n.trackCatchUp(gctx) })
	g.Go(func() error { return n.watchLeaderProcess(gctx) })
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

// barrierTimeout bounds the wait for raft's queue, not for the commit.
const barrierTimeout = 10 * time.Second

// lead does a leader's work until ctx ends with its leadership. If it returns
// an error, leadership is given up.
func (n *Node) lead(ctx context.Context, term uint64) error {
	// NB: only after the barrier is the newest applied entry the newest stamped
	// one, which Lemma 1 needs.
	if err := hraft.Await(ctx, n.raft.Barrier(barrierTimeout)); err != nil {
		return fmt.Errorf("barrier of term %d: %w", term, err)
	}
	if err := n.dropOwnClockSample(ctx, term); err != nil {
		return err
	}
	n.clock.BecomeLeader()
	n.reads.Established(term)
	n.log.Info("leading", "term", term, "clock", int64(n.clock.Now()))
	ctx, cancel := context.WithCancel(ctx)
	var work sync.WaitGroup
	n.proposer.term = term
	n.proposer.setAccepting(true)
	work.Go(func() { n.proposer.lead(ctx, n.cfg.Tick) })
	defer func() {
		n.leading.Store(false)
		n.notifyLeader()
		cancel()
		work.Wait()
		n.mu.Lock()
		n.voterStats = nil
		n.mu.Unlock()
		n.clock.BecomeFollower()
		n.log.Info("no longer leading", "term", term)
	}()
	if err := n.proposeBootstrap(ctx); err != nil {
		return fmt.Errorf("begin the cluster: %w", err)
	}
	n.leading.Store(true)
	n.notifyLeader()
	g, gctx := errgroup.WithContext(ctx)
	g.Go(func() error { return n.members.Lead(gctx) })
	g.Go(func() error { return n.steerClock(gctx) })
	g.Go(func() error { return n.runAgent(gctx, term) })
	g.Go(func() error { return n.compareDigestsPeriodically(gctx) })
	g.Go(func() error { return n.autoRaiseVersion(gctx) })
	g.Go(func() error { return n.finishOpenAudits(gctx) })
	g.Go(func() error { return n.watchServing(gctx) })
	if err := g.Wait(); err != nil && ctx.Err() == nil {
		return err
	}
	return nil
}

// watchServing returns an error as soon as this node must not serve. A leader
// that does not serve would keep the others from serving too, since they
// forward to it.
func (n *Node) watchServing(ctx context.Context) error {
	for {
		changed := n.replica.Changed()
		if err := n.Serving(); err != nil {
			return err
		}
		select {
		case <-ctx.Done():
			return nil
		case <-changed:
		}
	}
}

func (n *Node) steerClock(ctx context.Context) error {
	return n.clock.steer(ctx, n.cfg.steerEvery,
		func() (clock.Millis, bool) {
			lag, ok := n.medianLag(ctx)
			if ok {
				n.lag.Store(int64(lag))
			}
			return lag, ok
		},
		func() (idle bool) {
			n.replica.Query(func(m *fsm.Machine) { idle = m.Idle() })
			return idle
		},
		func(ctx context.Context, to clock.Millis) {
			level, now := slog.LevelWarn, n.clock.Now()
			if to-now <= stepThreshold {
				level = slog.LevelInfo
			}
			n.log.Log(ctx, level, "cluster clock steps forward", "from", int64(now), "to", int64(to))
			if _, err := n.Propose(ctx, fsm.Step{To: to}); err != nil && ctx.Err() == nil {
				n.log.Warn("clock not stepped, will try again", "err", err)
			}
		},
		func(ahead clock.Millis) {
			n.updateClockAlarm(ctx, ahead)
			n.updateNameConflictAlarm(ctx)
			n.updateSnapshotAlarm(ctx)
		})
}

// compareDigestsPeriodically compares the replicas' digests at the configured interval.
func (n *Node) compareDigestsPeriodically(ctx context.Context) error {
	if n.cfg.DigestEvery <= 0 {
		<-ctx.Done()
		return nil
	}
	t := time.NewTicker(n.cfg.DigestEvery)
	defer t.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-t.C:
		}
		if _, err := n.CompareDigests(ctx); err != nil && ctx.Err() == nil {
			n.log.Warn("digests not compared", "err", err)
		}
	}
}

// Propose puts a command through the log, see Proposer.Propose. On a node that
// does not lead it fails with ErrNotLeader at once.
func (n *Node) Propose(ctx context.Context, cmd fsm.Command) (Applied, error) {
	if !n.leading.Load() {
		return Applied{}, ErrNotLeader
	}
	return n.proposer.Propose(ctx, cmd)
}

// ReadBarrier returns once the local replica holds everything that was
// acknowledged, by whatever node, before the call. So a read after it is
// linearizable. It fails with ErrNotLeader on a node that does not lead.
func (n *Node) ReadBarrier(ctx context.Context) error {
	_, err := n.reads.Await(ctx)
	return err
}

// Close stops gossip, raft and the stores, in that order, and frees the data
// directory. Run must have returned. It may be called twice.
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
	if n.raft != nil {
		ctx, cancel := context.WithTimeout(context.Background(), closeTimeout)
		defer cancel()
		errs = append(errs, hraft.Await(ctx, n.raft.Shutdown()))
	}
	if n.trans != nil {
		errs = append(errs, n.trans.Close())
	}
	if n.stores != nil {
		errs = append(errs, n.stores.Close())
	}
	if n.replica != nil {
		n.replica.Close()
	}
	return errors.Join(errs...)
}

const closeTimeout = 5 * time.Second
