package testcluster

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"path/filepath"
	"slices"
	"time"

	"github.com/hashicorp/raft"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/testing/memnet"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/transport/store"
)

// Every node listens on these ports of its own IP address in the in-memory network.
const (
	grpcPort   = "7700"
	raftPort   = "7701"
	gossipPort = "7702"
	envoyPort  = "7704"
	apiPort    = "7705"
)

// A Node is one member of a Cluster. It keeps its data when it is stopped or killed.
type Node struct {
	// Name is the ID of the node: "n1", "n2" and so on.
	Name string

	cluster *Cluster
	ip      string
	config  server.Config

	// These fields describe the current run. server is nil while the node is down.
	server    *server.Server
	host      *memnet.Host
	cancel    context.CancelFunc // cancel starts a graceful shutdown.
	done      chan error         // done receives the result of server.Run.
	snapshots raft.SnapshotStore
}

// newNode configures the next node of c without starting it.
func (c *Cluster) newNode() *Node {
	number := len(c.Nodes) + 1
	n := &Node{
		Name:    fmt.Sprintf("n%d", number),
		cluster: c,
		// This range is reserved for testing (RFC 2544), so a client that lacks the dial options
		// cannot reach a real cluster by mistake.
		ip: fmt.Sprintf("198.18.%d.%d", slices.Index(c.network.clusters, c)+1, number),
	}
	cfg := server.DefaultConfig()
	cfg.GRPCAddress = n.address(grpcPort)
	cfg.RaftAddress = n.address(raftPort)
	cfg.Envoy.Address = n.address(envoyPort)
	cfg.API.Address = n.address(apiPort)
	cfg.Node.ID = n.Name
	cfg.Node.Cluster = c.name
	cfg.Node.DataDir = c.t.TempDir()
	cfg.Node.OpenDisk = memoryLog{raft.NewInmemStore()}.openDisk
	cfg.Node.Gossip.Bind = n.address(gossipPort)
	cfg.Node.Gossip.Join = c.addresses(gossipPort)
	cfg.Node.Log = c.options.logger.With("cluster", c.name, "node", n.Name)
	cfg.Node.Fatal = func(err error) { c.t.Errorf("servertest: node %s failed: %v", n.Name, err) }
	if number <= len(c.options.sites) {
		cfg.Node.Site = c.options.sites[number-1]
	}
	if c.options.hasJournal {
		cfg.Journal.Path = filepath.Join(c.t.TempDir(), "journal.jsonl")
		c.journals = append(c.journals, cfg.Journal.Path)
	}
	if c.options.nodeRoundTrip > 0 {
		for _, peer := range c.Nodes {
			c.network.SetDistance(n.ip, peer.ip, c.options.nodeRoundTrip)
		}
	}
	if c.parent != nil {
		for _, far := range c.parent.Nodes {
			c.network.SetDistance(n.ip, far.ip, c.options.roundTrip)
		}
		cfg.Parent.Addresses = c.parent.addresses(grpcPort)
		cfg.Parent.Options = []grpc.DialOption{grpc.WithTransportCredentials(insecure.NewCredentials())}
	}
	for _, configure := range c.options.configure {
		configure(&cfg)
	}
	n.config = cfg
	return n
}

// Start starts a node that was stopped or killed, and does nothing if the node is running. If a
// majority of the nodes is then running, Start waits until all of them are ready.
func (n *Node) Start() {
	c := n.cluster
	c.t.Helper()
	if n.server != nil {
		return
	}
	n.start()
	if running := c.running(); len(running) > len(c.Nodes)/2 {
		for _, other := range running {
			c.await("wait for node "+other.Name, other.server.Node().CheckJoined)
		}
	}
}

// Restart stops the node gracefully, calls configure on its configuration, and starts it as Start does.
func (n *Node) Restart(configure func(*server.Config)) {
	n.cluster.t.Helper()
	n.Stop()
	configure(&n.config)
	n.Start()
}

// RestartFromSnapshot restarts the node as Restart does, so that it rebuilds its present state from a
// snapshot instead of the log. A majority of the nodes must be running.
func (n *Node) RestartFromSnapshot() {
	c := n.cluster
	c.t.Helper()
	usual, applied := n.config.Node, c.Leader().server.Node().AppliedIndex()
	// A node takes snapshots only by itself, so it first runs with settings that make one due at once.
	n.Restart(func(cfg *server.Config) {
		cfg.Node.SnapshotThreshold, cfg.Node.SnapshotInterval = 1, 10*time.Millisecond
	})
	c.await("take a snapshot at node "+n.Name, func() error {
		snapshots, err := n.snapshots.List()
		if err == nil && (len(snapshots) == 0 || snapshots[0].Index < applied) {
			err = fmt.Errorf("no snapshot has the index %d", applied)
		}
		return err
	})
	n.Restart(func(cfg *server.Config) { cfg.Node = usual })
}

func (n *Node) start() {
	n.cluster.t.Helper()
	n.host = n.cluster.network.NewHost(n.ip)
	n.config.Network = n.host
	cfg := n.config
	cfg.Node.OpenDisk = func(c store.Config) (store.Disk, error) {
		disk, err := n.config.Node.OpenDisk(c)
		n.snapshots = disk.Snapshots
		return disk, err
	}
	s, err := server.Open(cfg)
	if err != nil {
		n.cluster.t.Fatalf("servertest: start node %s: %v", n.Name, err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- s.Run(ctx) }()
	n.server, n.cancel, n.done = s, cancel, done
}

// Stop shuts the node down gracefully, as SIGTERM does: the node transfers its leadership and
// returns its unspent credits. Stop does nothing if the node is down.
func (n *Node) Stop() {
	n.cluster.t.Helper()
	if n.server == nil {
		return
	}
	n.cancel()
	n.close()
}

// Kill crashes the node: its connections are reset, and the credits that it holds are lost. Kill
// does nothing if the node is down.
func (n *Node) Kill() {
	n.cluster.t.Helper()
	if n.server == nil {
		return
	}
	n.host.Kill()
	n.server.Kill()
	n.close()
}

// close waits for the server to stop and releases its resources.
func (n *Node) close() {
	n.cluster.t.Helper()
	err := <-n.done
	// Raft never completes the future of an entry that is committed but not yet applied when it
	// shuts down (hashicorp/raft#498). In a bubble, this sleep lets it apply all such entries first.
	time.Sleep(time.Millisecond)
	if err := errors.Join(err, n.server.Close()); err != nil {
		n.cluster.t.Errorf("servertest: stop node %s: %v", n.Name, err)
	}
	n.cancel()
	n.host.Kill()
	n.server = nil
}

// Isolate cuts the node off from the other nodes of its cluster until Cluster.Heal is called. Clients
// still reach it.
func (n *Node) Isolate() {
	for _, other := range n.cluster.Nodes {
		if other != n {
			n.cluster.network.SetCut(n.ip, other.ip, true)
			n.cluster.network.SetCut(other.ip, n.ip, true)
		}
	}
}

// Server returns the node's server, or nil while the node is down.
func (n *Node) Server() *server.Server { return n.server }

func (n *Node) address(port string) string { return net.JoinHostPort(n.ip, port) }

func (n *Node) policyVersion() (version uint64) {
	n.server.Node().Replica().Query(func(m *fsm.Machine) { version = m.PolicyVersion() })
	return version
}

// hasMirrored reports whether n leads a region that has a session with its parent and has copied
// the given version of the parent's policies.
func (n *Node) hasMirrored(version uint64) bool {
	var parent region.ParentState
	n.server.Node().Replica().Query(func(m *fsm.Machine) { parent = m.Parent() })
	return n.server.Node().Status().Leading && parent.Session != 0 && parent.MirroredVersion >= version
}

// A memoryLog is a Raft log that survives the restarts of its node without writing to disk.
type memoryLog struct{ *raft.InmemStore }

func (memoryLog) Close() error { return nil }

// openDisk implements transport.NodeConfig.OpenDisk. Snapshots are rare, so they stay in files.
func (l memoryLog) openDisk(cfg store.Config) (store.Disk, error) {
	snapshots, err := raft.NewFileSnapshotStore(cfg.Dir, cfg.Retain, io.Discard)
	if err != nil {
		return store.Disk{}, err
	}
	return store.Disk{Log: l, Snapshots: snapshots}, nil
}
