package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/memberlist"
	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/capacity"
	"github.com/tkcoord/tkcoord/internal/ports"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/security/ca"
	"github.com/tkcoord/tkcoord/internal/security/pki"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/server/journal"
	"github.com/tkcoord/tkcoord/transport"
)

// A devCluster is a cluster whose nodes run in this process.
type devCluster struct {
	devPosition
	// regions lists all clusters below this one. It is set only at the root.
	regions []*devCluster
	members []*devMember
	failed  chan error // receives the first error that stopped a node
	running sync.WaitGroup
}

// A devMember is one node of a devCluster. It can be killed and restarted.
type devMember struct {
	id        string
	cfg       server.Config
	parentCtx context.Context

	mu     sync.Mutex // guards the fields below
	server *server.Server
	cancel context.CancelFunc
	ended  chan struct{} // closed when server.Run has returned
}

const (
	devClusterName  = "dev"
	devStartTimeout = 30 * time.Second // bounds the wait for nodes to become ready
	devCertValidity = 365 * 24 * time.Hour
)

// openDevCluster starts all nodes and bootstraps their cluster if they are new. The caller must
// call close.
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
	if err := ca.Create(tlsDir, authorityDays*24*time.Hour); err != nil && !errors.Is(err, os.ErrExist) {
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
		m.cfg.Node.Gossip.Join, m.cfg.Journal = join, o.journal
		if i > 0 && o.journal.IsEnabled() { // The other nodes would only repeat the lines of the first.
			m.cfg.Journal = journal.Config{Stream: io.Discard}
		}
		m.cfg.Node.Fatal = func(err error) { c.fail(fmt.Errorf("node %s: %w", id, err)) }
		if err := c.start(m); err != nil {
			return nil, errors.Join(err, c.close())
		}
		c.members = append(c.members, m)
		join = append(join, m.addresses().Gossip)
	}
	return c, nil
}

// bootstrap initializes the cluster with the given policies, as tkcoord init does.
func (c *devCluster) bootstrap(ctx context.Context, policies []policy.Policy) error {
	ctx, cancel := context.WithTimeout(ctx, bootstrapTimeout)
	defer cancel()
	f := transport.BootstrapConfig{Settings: fsm.DefaultSettings(), Policies: policies, Nodes: c.addresses()}
	if available, _ := systemMemorySources().available(); available > 0 { // All nodes share the memory of this process.
		limitRuntime(available)
		f.Settings.MaxStateBytes = int(capacity.Replicated.MaxStateSizeFor(available) / int64(len(c.members)))
	}
	_, err := c.members[0].server.Node().Bootstrap(ctx, f)
	return err
}

// config returns the configuration of node number i. The number determines the node's ports.
func (p *devPosition) config(o *devOptions, i int, id, dir string, files pki.Files, log *slog.Logger) (server.Config, error) {
	s := defaultServeOptions()
	s.nodeID, s.cluster, s.data = id, p.name, nodeDir(dir, id)
	s.site = fmt.Sprint("site-", i+1) // Each node stands for a site, so that the root of regions gets no warning.
	s.grpc, s.raft, s.gossip, s.http = o.address(i, 0), o.address(i, 1), o.address(i, 2), o.address(i, 3)
	s.api.Address, s.envoy = o.address(i, 5), o.envoy.forNode(i)
	for _, at := range []*string{&s.grpc, &s.raft, &s.gossip, &s.http, &s.api.Address, &s.envoy.address} {
		if *at == "127.0.0.1:0" { // a restarted node needs the same port again
			var err error
			*at, err = ports.Reserve()
			if err != nil {
				return server.Config{}, err
			}
		}
	}
	if o.listen.IsValid() {
		for _, at := range []*string{&s.grpc, &s.http, &s.api.Address} {
			*at = netip.AddrPortFrom(o.listen, netip.MustParseAddrPort(*at).Port()).String()
		}
	}
	if o.listen.IsUnspecified() {
		s.advertise = devLoopback.String()
	}
	s.services, s.api.Hosts = o.services, o.apiHosts
	s.tuning.Gossip.Timing = loopbackTiming
	if o.test.isOn {
		o.test.setTokens(&s.access)
	}
	c, err := s.serverConfig(log)
	if err != nil {
		return c, err
	}
	if o.test.isOn {
		o.test.configure(&c)
	}
	c.TrustsRemoteCallers = o.isExposed()
	if o.configureNode != nil {
		o.configureNode(&c.Node)
	}
	if p.parent != nil {
		c.Parent.Addresses, c.Parent.Options = p.parent.addresses(), append(c.Parent.Options, grpc.WithContextDialer(p.link.Dial))
	}
	c.Node.TLS, err = files.OpenNode(access.NodeName(id, p.name), log)
	return c, err
}

// loopbackTiming returns gossip settings for nodes on one machine, with shorter intervals than a
// network needs. Messages are retransmitted as often as on a LAN. With fewer retransmissions, one
// of five nodes often missed the bootstrap and learned of it only 15 s later.
func loopbackTiming() *memberlist.Config {
	c := memberlist.DefaultLocalConfig()
	c.RetransmitMult = memberlist.DefaultLANConfig().RetransmitMult
	return c
}

// start opens a member's server and runs it in the background. A member keeps the ports of its
// first start.
func (c *devCluster) start(m *devMember) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	s, err := server.Open(m.cfg)
	if err != nil {
		return fmt.Errorf("node %s: %w", m.id, err)
	}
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
	default: // only the first error is kept
	}
}

// waitForFailure returns the first error that stops a node, or nil when ctx is done.
func (c *devCluster) waitForFailure(ctx context.Context) error {
	select {
	case <-ctx.Done():
		return nil
	case err := <-c.failed:
		return err
	}
}

// kill stops a member immediately, as a crash would, without transferring leadership.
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

// node returns the member's node, which a restart replaces.
func (m *devMember) node() *transport.Node {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.server.Node()
}

// ready returns nil if the member is serving, and otherwise the reason why it is not.
func (m *devMember) ready() error {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.server.Node().CheckJoined()
}

// leader returns the member that is the leader, or nil.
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

// waitReady waits until every node is serving and, in a region, has the root's policies.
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

// close stops the regions and then all members at once. Calls in flight finish. Leadership is not
// transferred, because no node remains to take it.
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
