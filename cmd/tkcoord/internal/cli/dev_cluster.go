package cli

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/memberlist"
	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/access"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/ca"
	"github.com/tkcoord/tkcoord/internal/pki"
	"github.com/tkcoord/tkcoord/internal/ports"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/transport"
)

// A devCluster is a cluster whose nodes run in this process.
type devCluster struct {
	devPosition
	regions []*devCluster // of a root: all that are below it
	members []*devMember
	failed  chan error // the first node that ended by itself
	running sync.WaitGroup
}

// A devMember is one node of it, which can be killed and started again.
type devMember struct {
	id        string
	cfg       server.Config
	parentCtx context.Context

	mu     sync.Mutex // guards the rest
	server *server.Server
	cancel context.CancelFunc
	ended  chan struct{} // closed when server's Run has returned
}

const (
	devClusterName  = "dev"
	devStartTimeout = 30 * time.Second // for a start
	devCertValidity = 365 * 24 * time.Hour
)

// openDevCluster starts all nodes and, if they are new, founds their cluster. close
// stops them.
func openDevCluster(ctx context.Context, o *devOptions, dir string, policies []policy.Policy, log *slog.Logger) (*devCluster, error) {
	c, err := startDevCluster(ctx, o, devPosition{name: devClusterName, nodes: o.nodes}, dir, log)
	if err != nil {
		return nil, err
	}
	err = c.bootstrap(ctx, policies)
	if err != nil {
		return nil, errors.Join(err, c.close())
	}
	return c, nil
}

// startDevCluster starts the nodes of one cluster.
func startDevCluster(ctx context.Context, o *devOptions, place devPosition, dir string, log *slog.Logger) (*devCluster, error) {
	c := &devCluster{devPosition: place, failed: make(chan error, 1)}
	if c.parent != nil {
		c.failed = c.parent.failed
	}
	tlsDir := filepath.Join(dir, "tls")
	if err := ca.Create(tlsDir, devCertValidity); err != nil && !errors.Is(err, os.ErrExist) {
		return nil, fmt.Errorf("certificates: %w", err)
	}
	var join []string
	for i := range c.nodes {
		id := fmt.Sprintf("n%d", i+1)
		if c.parent != nil {
			id = fmt.Sprintf("%.60s-%d", c.name, i+1)
		}
		files, err := ca.IssueNode(ca.Request{Dir: tlsDir, Cluster: c.name, Name: id, Validity: devCertValidity})
		if err != nil {
			return nil, errors.Join(fmt.Errorf("certificate of %s: %w", id, err), c.close())
		}
		m := &devMember{id: id, parentCtx: ctx}
		m.cfg, err = c.config(o, c.firstNode+i, id, dir, files, log.With("node", id))
		if err != nil {
			return nil, errors.Join(err, c.close())
		}
		m.cfg.Node.Gossip.Join = join
		m.cfg.Node.Fatal = func(err error) { c.fail(fmt.Errorf("node %s: %w", id, err)) }
		if err := c.start(m); err != nil {
			return nil, errors.Join(err, c.close())
		}
		c.members = append(c.members, m)
		join = append(join, m.addresses().Gossip)
	}
	return c, nil
}

// bootstrap does what tkcoord init does.
func (c *devCluster) bootstrap(ctx context.Context, policies []policy.Policy) error {
	ctx, cancel := context.WithTimeout(ctx, bootstrapTimeout)
	defer cancel()
	f := transport.Founding{Settings: fsm.DefaultSettings(), Policies: policies, Nodes: c.addresses()}
	_, err := c.members[0].server.Node().Found(ctx, f)
	return err
}

// config returns the configuration of the node with the number i.
func (p *devPosition) config(o *devOptions, i int, id, dir string, files pki.Files, log *slog.Logger) (server.Config, error) {
	s := defaultServeOptions()
	s.nodeID, s.cluster, s.region, s.data = id, p.name, "local", nodeDir(dir, id)
	s.grpc, s.raft, s.gossip, s.http = o.address(i, 0), o.address(i, 1), o.address(i, 2), o.address(i, 3)
	s.envoy = o.envoy.forNode(i)
	for _, at := range []*string{&s.grpc, &s.raft, &s.gossip, &s.http, &s.envoy.address} {
		if *at == "127.0.0.1:0" { // a node that is killed needs its port again
			var err error
			*at, err = ports.Reserve()
			if err != nil {
				return server.Config{}, err
			}
		}
	}
	s.services = o.services
	s.tuning.Gossip.Timing = loopbackTiming
	c, err := s.serverConfig(log)
	if err != nil {
		return c, err
	}
	if p.parent != nil {
		c.Parent.Addresses, c.Parent.Options = p.parent.addresses(), append(c.Parent.Options, grpc.WithContextDialer(p.link.Dial))
	}
	c.Node.TLS, err = files.OpenNode(access.NodeName(id, p.name), log)
	return c, err
}

// loopbackTiming is quicker than that of a network. Each message is sent to
// more nodes than by default: with five nodes one often missed that a cluster
// was being founded, and learnt it only 15 s later.
func loopbackTiming() *memberlist.Config {
	c := memberlist.DefaultLocalConfig()
	c.RetransmitMult = memberlist.DefaultLANConfig().RetransmitMult
	return c
}

// start opens a member and runs it. After the first start its ports stay.
func (c *devCluster) start(m *devMember) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	s, err := server.Open(m.cfg)
	if err != nil {
		return fmt.Errorf("node %s: %w", m.id, err)
	}
	a := s.Node().Addresses()
	m.cfg.GRPCAddress, m.cfg.RaftAddress, m.cfg.HTTPAddress, m.cfg.Node.Gossip.Bind = a.GRPC, a.Raft, a.HTTP, a.Gossip
	ctx, cancel := context.WithCancel(m.parentCtx)
	m.server, m.cancel, m.ended = s, cancel, make(chan struct{})
	ended := m.ended
	c.running.Go(func() {
		defer close(ended)
		if err := s.Run(ctx); err != nil {
			c.fail(fmt.Errorf("node %s: %w", m.id, err))
		}
	})
	return nil
}

func (c *devCluster) fail(err error) {
	select {
	case c.failed <- err:
	default: // the first reason is enough
	}
}

// kill ends a member at once, as a crash would: nothing is handed over.
func (c *devCluster) kill(m *devMember) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.server.Kill()
	<-m.ended
	m.cancel()
	return m.server.Close()
}

func (m *devMember) addresses() transport.Addresses {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.server.Node().Addresses()
}

// ready reports why the member does not serve, or nil.
func (m *devMember) ready() error {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.server.Node().Ready()
}

// leader returns the member that leads, or nil.
func (c *devCluster) leader() *devMember {
	for _, m := range c.members {
		m.mu.Lock()
		leads := m.server.Node().Status().Leading
		m.mu.Unlock()
		if leads {
			return m
		}
	}
	return nil
}

// waitReady returns once every node serves.
func (c *devCluster) waitReady(ctx context.Context, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	t := time.NewTicker(20 * time.Millisecond)
	defer t.Stop()
	for {
		waiting := c.checkSyncedWithParent()
		for _, m := range c.members {
			if err := m.ready(); err != nil {
				waiting = errors.Join(waiting, fmt.Errorf("node %s: %w", m.id, err))
			}
		}
		if waiting == nil {
			return nil
		}
		select {
		case err := <-c.failed:
			return err
		case <-ctx.Done():
			return fmt.Errorf("cluster not ready after %v: %w", timeout, waiting)
		case <-t.C:
		}
	}
}

// close stops all members at once. Calls under way finish; there is nobody left
// to hand anything over to.
func (c *devCluster) close() error {
	var errs []error
	for _, r := range slices.Backward(c.regions) {
		errs = append(errs, r.close())
	}
	for _, m := range c.members {
		m.mu.Lock()
		m.server.Kill()
		m.mu.Unlock()
	}
	c.running.Wait()
	for _, m := range c.members {
		m.cancel()
		errs = append(errs, m.server.Close())
	}
	return errors.Join(errs...)
}
