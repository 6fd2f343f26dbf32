package server

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/tkcoord/tkcoord/federation"
	"github.com/tkcoord/tkcoord/server/backup"
	"github.com/tkcoord/tkcoord/server/catalog"
	"github.com/tkcoord/tkcoord/server/envoy"
	"github.com/tkcoord/tkcoord/server/guard"
	"github.com/tkcoord/tkcoord/server/httpapi"
	"github.com/tkcoord/tkcoord/server/internal/tracing"
	"github.com/tkcoord/tkcoord/server/journal"
	"github.com/tkcoord/tkcoord/server/monitor"
	"github.com/tkcoord/tkcoord/server/nodelease"
	"github.com/tkcoord/tkcoord/server/route"
	"github.com/tkcoord/tkcoord/server/rpc"
	"github.com/tkcoord/tkcoord/server/service"
	"github.com/tkcoord/tkcoord/transport"
)

// These timeouts bound the steps of a graceful shutdown.
const (
	// TransferTimeout is how long a leader tries to transfer its leadership.
	TransferTimeout = 3 * time.Second
	// DrainTimeout is how long the HTTP API, and then the gRPC server, wait for the requests in flight.
	DrainTimeout = 5 * time.Second
)

// A Server is one node of a cluster with all of its services.
type Server struct {
	cfg Config
	log *slog.Logger

	// Open creates the components in this order.
	listeners     listeners
	telemetry     *telemetry
	metrics       *metrics
	journalRecord *journal.Record
	journal       *journal.Writer // journal is nil without Config.Journal.
	node          *transport.Node
	backups       *backup.Writer    // backups is nil without Config.Backups.
	parent        *federation.Agent // parent is nil in a root cluster.
	hub           *monitor.Hub
	recorder      *monitor.Recorder
	traces        *tracing.Tracer // traces is nil if tracing is off.
	catalog       *catalog.Catalog
	guard         *guard.Guard
	router        *route.Router
	services      *service.Services
	envoy         *envoy.Server
	rpc           *rpc.Server
	leaseHolder   *nodelease.Holder
	api           *httpapi.Server // api is nil without a listener for the HTTP API.

	// started is closed when a standalone node has bootstrapped itself and has tried to apply its policy file. For any other node, it is
	// closed from the beginning.
	started chan struct{}
	// releaseClients is the result of listeners.delayClients. It is nil unless the node is standalone.
	releaseClients func()

	killed context.Context // killed ends when Kill is called.
	kill   context.CancelFunc
}

// Open binds the listeners, opens the data directory and starts Raft. The node does not answer
// requests until Run is called. The caller must call Close unless Open returns an error.
func Open(cfg Config) (*Server, error) {
	s := &Server{cfg: cfg, log: cfg.Node.Log, started: make(chan struct{})}
	s.killed, s.kill = context.WithCancel(context.Background())
	steps := []func() error{
		s.listen,
		s.openMetrics,
		s.openNode,
		s.openBackups,
		s.startJournal,
		s.openParent,
		s.openMonitor,
		s.openCore,
		s.openEnvoy,
		s.openRPC,
		s.openLeaseHolder,
		s.openAPI,
		func() error { return s.registerObservers(s.metrics.meter(), s.metrics.contractMeter()) },
	}
	for _, step := range steps {
		if err := step(); err != nil {
			return nil, errors.Join(err, s.Close())
		}
	}
	return s, nil
}

func (s *Server) listen() error {
	if err := s.listeners.open(&s.cfg); err != nil {
		return err
	}
	if s.cfg.Network != nil {
		s.cfg.useNetwork(s.listeners.gossip)
	}
	if s.cfg.Node.IsStandalone {
		s.releaseClients = s.listeners.delayClients()
	} else {
		close(s.started)
	}
	return nil
}

func (s *Server) openMetrics() (err error) {
	n := &s.cfg.Node
	s.telemetry, err = openTelemetry(context.Background(), s.cfg.OTLP, n.ID, n.Cluster, n.Site, n.Version)
	if err != nil {
		return err
	}
	s.metrics, err = newMetrics(s.telemetry)
	return err
}

func (s *Server) openNode() error {
	cfg := s.cfg.Node
	cfg.RaftListener = s.listeners.raft
	cfg.RaftAddress = advertisedAddress(s.listeners.raft, s.cfg.AdvertiseHost)
	cfg.GRPCAddress = advertisedAddress(s.listeners.grpc, s.cfg.AdvertiseHost)
	cfg.HTTPAddress = advertisedAddress(s.listeners.http, s.cfg.AdvertiseHost)
	cfg.Observe = s.metrics.observeStore
	cfg.Timed = s.telemetry.tracerProvider() != nil
	s.journalRecord = journal.OpenRecord(cfg.DataDir)
	if s.cfg.Journal.IsEnabled() {
		s.journal = journal.New(s.cfg.Journal, cfg.ID, s.journalRecord, s.log)
		cfg.Journal = s.journal
	}
	node, err := transport.OpenNode(cfg)
	if err != nil {
		return err
	}
	s.node = node
	return nil
}

func (s *Server) openParent() (err error) {
	if len(s.cfg.Parent.Addresses) == 0 {
		return nil
	}
	cfg := s.cfg.Parent
	cfg.Log = s.log
	s.parent, err = federation.Open(s.node, cfg)
	return err
}

// Run serves until ctx ends, and then shuts the node down gracefully and returns nil. It returns
// earlier if Kill is called or a component fails. Run must be called at most once.
func (s *Server) Run(ctx context.Context) error {
	// The components keep running after ctx has ended, because a graceful shutdown needs them.
	running, stop := context.WithCancel(context.WithoutCancel(ctx))
	defer stop()
	g, running := errgroup.WithContext(running)
	g.Go(func() error { return s.node.Run(running, s.router.Peers()) })
	serving, drain := context.WithCancel(running)
	defer drain()
	drained := make(chan struct{})
	g.Go(func() error {
		defer close(drained)
		return s.serveCalls(serving)
	})
	if s.cfg.Node.IsStandalone {
		g.Go(func() error { return s.startStandalone(running) })
		g.Go(func() error {
			s.followPolicyFile(serving)
			return nil
		})
	}
	g.Go(func() error { return s.startBackups(running) })
	if s.api != nil {
		g.Go(func() error { return s.api.Run(running, s.listeners.api) })
	}
	g.Go(func() error { return s.envoy.Run(running, s.listeners.envoy) })
	if s.listeners.http != nil {
		metrics := newMetricsHandler(s.services.WriteMetrics, s.metrics.gatherer, s.log)
		handler := httpHandler(s.node, s.services, metrics, s.cfg.Profiles, s.cfg.metricsCallers())
		l := limitListener(s.listeners.http, s.cfg.Limits.OpenFiles, s.node.Handshakes())
		g.Go(func() error { return serveHTTP(running, l, handler) })
	}
	select {
	case <-running.Done():
	case <-s.killed.Done():
	case <-ctx.Done():
		s.prepareShutdown()
		// The gRPC calls in flight end before the node stops leading. Otherwise those at the only
		// voter would wait for another leader until their deadlines, and delay its restart.
		drain()
		select {
		case <-drained:
		case <-s.killed.Done():
		}
	}
	stop()
	return g.Wait()
}

// prepareShutdown moves the work of this node to the other nodes while it can still reach them.
func (s *Server) prepareShutdown() {
	s.node.AnnounceStop()
	select {
	case <-time.After(s.cfg.ShutdownDelay):
	case <-s.killed.Done():
	}
	s.envoy.Drain()
	ctx, cancel := context.WithTimeout(s.killed, TransferTimeout)
	defer cancel()
	if err := s.node.StepDown(ctx); err != nil && s.killed.Err() == nil {
		s.log.Warn("failed to transfer leadership", "err", err)
	}
	if s.api != nil {
		ctx, cancel := context.WithTimeout(s.killed, DrainTimeout)
		defer cancel()
		s.api.Drain(ctx)
	}
	if err := s.leaseHolder.Close(); err != nil {
		s.log.Warn("failed to return some credits of this node", "err", err)
	}
}

// Kill makes Run return without transferring leadership or returning credits, so that the rest of
// the cluster sees a crash. Kill does not wait for Run, and may be called more than once.
func (s *Server) Kill() { s.kill() }

// Close stops Raft and releases the listeners and the data directory. If Run was called, it must
// have returned.
func (s *Server) Close() error {
	// Open also calls Close after a failure, when only some of the components exist.
	if s.leaseHolder != nil {
		s.leaseHolder.Abandon()
	}
	s.closeMetrics() // The last export reads the node, so the node must still be open.
	s.closeBackups()
	var errs []error
	if s.node != nil {
		errs = append(errs, s.node.Close())
	}
	if s.journal != nil {
		s.journal.Close()
	}
	if s.journalRecord != nil {
		s.journalRecord.Close()
	}
	if s.parent != nil {
		errs = append(errs, s.parent.Close())
	}
	return errors.Join(append(errs, s.listeners.close())...)
}

// closeMetrics exports the remaining metrics and spans. A failure, such as an unreachable
// collector, is only logged.
func (s *Server) closeMetrics() {
	var err error
	if s.metrics != nil {
		err = s.metrics.Close()
	}
	if s.telemetry != nil {
		err = errors.Join(err, s.telemetry.Close())
	}
	if err != nil {
		s.log.Warn("telemetry not sent", "err", err)
	}
}

// WaitReady blocks until the node has become a working member of its cluster, and has tried to apply its
// policy file. It returns the error of ctx if ctx ends first.
func (s *Server) WaitReady(ctx context.Context) error {
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-s.started:
		return s.waitJoined(ctx)
	}
}

func (s *Server) waitJoined(ctx context.Context) error { return awaitSuccess(ctx, s.node.CheckJoined) }

// awaitSuccess blocks until check returns nil. It returns the error of ctx if ctx ends first.
func awaitSuccess(ctx context.Context, check func() error) error {
	t := time.NewTicker(10 * time.Millisecond)
	defer t.Stop()
	for check() != nil {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-t.C:
		}
	}
	return nil
}

// Node returns the Raft node.
func (s *Server) Node() *transport.Node { return s.node }

// Guard returns the guard of the node's front ends.
func (s *Server) Guard() *guard.Guard { return s.guard }

// Services returns the node's operations.
func (s *Server) Services() *service.Services { return s.services }

// Catalog returns the node's view of the policies.
func (s *Server) Catalog() *catalog.Catalog { return s.catalog }

// GRPCAddr returns the local address of the gRPC listener. Node().Addresses() returns the
// advertised addresses.
func (s *Server) GRPCAddr() net.Addr { return s.listeners.grpc.Addr() }

// APIAddr returns the local address of the listener for the HTTP API, or nil if the node has none.
func (s *Server) APIAddr() net.Addr { return addressOf(s.listeners.api) }

// EnvoyAddr returns the local address of the Envoy listener, or nil if the node has none.
func (s *Server) EnvoyAddr() net.Addr { return addressOf(s.listeners.envoy) }
