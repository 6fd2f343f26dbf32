package bubble

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/internal/testing/memnet"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/transport"
	"github.com/tkcoord/tkcoord/transport/store"
)

// A member is one machine of the cluster, with a process or without.
type member struct {
	c    *cluster
	id   string
	ip   string
	dir  string
	wall atomic.Int64 // what its wall clock is off by, ms
	mono *oscillator

	stall atomic.Int64 // what each write takes longer, ns

	mu   sync.Mutex // guards the rest; not held while anything takes its time
	disk *disk
	proc *process // nil while it is down
	busy bool     // one opens or closes its disk; such a process does not crash
}

// A process is one node with its services.
type process struct {
	m      *member
	host   *memnet.Host
	disk   *disk
	server *server.Server
	node   *transport.Node
	cancel context.CancelFunc
	ended  chan struct{} // ended is closed when Run has returned err.
	err    error
	clock  clock.Millis // newest that was seen; of the watcher
}

const (
	grpcPort   = "7700"
	raftPort   = "7701"
	gossipPort = "7702"
	envoyPort  = "7704"
)

func (c *cluster) newMember(i int) *member {
	m := &member{c: c, id: fmt.Sprintf("n%d", i), ip: fmt.Sprintf("10.0.%d.%d", c.subnet, i+1), mono: c.newOscillator()}
	m.dir = filepath.Join(c.dir, m.id)
	m.wall.Store(c.draw(100) - 50)
	m.disk = newDisk(m.pace)
	return m
}

func (m *member) address(port string) string { return net.JoinHostPort(m.ip, port) }

// addresses returns the address of the given port on every member.
func (c *cluster) addresses(port string) (all []string) {
	for _, m := range c.members {
		all = append(all, m.address(port))
	}
	return all
}

// pace draws how long a write takes, and when in this time it happens. A process
// that starts is not hung up: raft panics there if its store gives up.
func (m *member) pace() (before, after time.Duration) {
	took := time.Duration(m.c.exp(float64(m.c.swarm.fsync)))
	if m.running() != nil {
		took += time.Duration(m.stall.Load())
	}
	before = time.Duration(m.c.draw(int64(took) + 1))
	return before, took - before
}

// running returns the member's process, nil if it is down.
func (m *member) running() *process {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.proc
}

// start starts a process, unless one runs.
func (m *member) start() {
	m.mu.Lock()
	if m.proc != nil || m.busy || m.c.over.Load() {
		m.mu.Unlock()
		return
	}
	m.busy = true
	p := &process{m: m, host: m.c.net.NewHost(m.ip), disk: m.disk, ended: make(chan struct{})}
	m.mu.Unlock()
	err := p.open()
	m.mu.Lock()
	defer m.mu.Unlock()
	m.busy = false
	if err != nil {
		m.c.violated("%s does not start: %v", m.id, err)
		return
	}
	m.proc = p
	m.c.note("start", m.id)
	if m.c.over.Load() { // The run ended while the node was being opened, so shutDown found no process.
		m.c.do(m.stop)
	}
}

// open opens the node and runs it.
func (p *process) open() error {
	s, err := server.Open(p.config())
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(context.Background())
	p.server, p.node, p.cancel = s, s.Node(), cancel
	p.m.c.procs.Add(1)
	go func() {
		defer close(p.ended)
		p.err = s.Run(ctx)
	}()
	return nil
}

func (p *process) logger() *slog.Logger { return p.m.c.log.With("node", p.m.id) }

func (p *process) config() server.Config {
	cfg := server.DefaultConfig()
	cfg.Node, cfg.Network = p.nodeConfig(), p.host
	cfg.GRPCAddress, cfg.RaftAddress, cfg.Envoy.Address = p.m.address(grpcPort), p.m.address(raftPort), p.m.address(envoyPort)
	if parent := p.m.c.parent; parent != nil {
		cfg.Parent.Addresses = parent.addresses(grpcPort)
		cfg.Parent.Options = []grpc.DialOption{grpc.WithTransportCredentials(insecure.NewCredentials())}
	}
	return cfg
}

func (p *process) nodeConfig() transport.NodeConfig {
	m, s := p.m, &p.m.c.swarm
	cfg := transport.DefaultNodeConfig()
	cfg.ID, cfg.Cluster, cfg.DataDir, cfg.Version = m.id, m.c.name, m.dir, "test"
	cfg.OpenDisk = p.disk.open
	cfg.Gossip.Bind, cfg.Gossip.Join = m.address(gossipPort), m.c.addresses(gossipPort)
	cfg.Heartbeat, cfg.Tick, cfg.DigestEvery, cfg.DeadAfter = s.heartbeat, s.tick, s.digestEvery, 24*time.Hour
	cfg.SnapshotThreshold, cfg.TrailingLogs, cfg.SnapshotInterval = s.threshold, s.trailing, s.interval
	cfg.Proposer.MaxCommands = s.maxBatch
	cfg.Clocks = transport.Clocks{
		Monotonic: m.mono.now,
		Wall:      func() clock.Millis { return clock.Millis(time.Now().UnixMilli() + m.wall.Load()) },
	}
	cfg.Fatal = p.fatal
	cfg.Log = p.logger()
	return cfg
}

// fatal is the end of a process that must not go on: a supervisor starts it
// again.
func (p *process) fatal(err error) {
	if p.host.Killed() {
		return
	}
	p.logger().Error("node stops", "err", err)
	p.m.c.count(&p.m.c.stats.Fatal)
	if !errors.Is(err, store.ErrFailed) {
		p.m.c.violated("%s stops permanently: %v", p.m.id, err)
	}
	p.abandon()
	p.m.c.after(time.Second, p.m.start)
}

// crash ends the member's process at this instant.
func (m *member) crash() {
	if p := m.running(); p != nil {
		m.c.note("crash", m.id)
		m.c.count(&m.c.stats.Crashes)
		p.abandon()
	}
}

// abandon ends the process at this instant, as far as anyone can see: it is cut
// off, and its disk goes on without it. What remains ends in its own time.
func (p *process) abandon() {
	m := p.m
	m.mu.Lock()
	defer m.mu.Unlock()
	p.host.Kill()
	if m.disk == p.disk {
		m.disk = p.disk.crash()
	}
	if m.proc != p { // it is being stopped already
		return
	}
	m.proc = nil
	go func() {
		// What is committed is applied by then. Raft forgets to answer for what is
		// in between, and its callers would wait for ever (hashicorp/raft#498).
		time.Sleep(time.Millisecond)
		p.free()
	}()
}

// stop ends the process in order, as SIGTERM does.
func (m *member) stop() {
	p := m.running()
	if p == nil {
		return
	}
	m.c.note("stop", m.id)
	p.cancel()
	<-p.ended
	m.mu.Lock()
	if m.proc != p { // it crashed meanwhile
		m.mu.Unlock()
		return
	}
	m.proc, m.busy = nil, true
	m.mu.Unlock()
	p.free()
	p.host.Kill()
	m.mu.Lock()
	defer m.mu.Unlock()
	m.busy = false
}

// free ends what the process runs.
func (p *process) free() {
	p.server.Kill()
	<-p.ended
	p.cancel()
	err := errors.Join(p.err, p.server.Close())
	if err != nil && !p.host.Killed() {
		p.logger().Warn("not stopped in order", "err", err)
	}
	p.m.c.procs.Done()
}
