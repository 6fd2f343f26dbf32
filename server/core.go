package server

import (
	"context"
	"errors"
	"sync"

	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/batch"
	"github.com/tkcoord/tkcoord/server/catalog"
	"github.com/tkcoord/tkcoord/server/console"
	"github.com/tkcoord/tkcoord/server/guard"
	"github.com/tkcoord/tkcoord/server/httpapi"
	"github.com/tkcoord/tkcoord/server/internal/tracing"
	"github.com/tkcoord/tkcoord/server/monitor"
	"github.com/tkcoord/tkcoord/server/route"
	"github.com/tkcoord/tkcoord/server/rpc"
	"github.com/tkcoord/tkcoord/server/service"
)

func (s *Server) openMonitor() (err error) {
	s.catalog = catalog.New(s.node.Replica())
	s.traces = tracing.New(s.telemetry.tracerProvider())
	s.hub = monitor.New(monitor.Config{
		Now:        func() int64 { return int64(s.node.ClusterTime()) },
		Configured: func() []string { return s.services.PolicyNames() },
		Limit:      s.catalog.LimitOf,
	})
	s.recorder, err = monitor.NewRecorder(s.hub, s.metrics.contractMeter())
	return err
}

// openCore creates what all front ends share: the guard, the services and the router. A request passes them in that order.
func (s *Server) openCore() error {
	var parent route.Parent
	if s.parent != nil {
		parent = s.parent
	}
	s.guard = s.newGuard()
	s.router = s.newRouter(parent)
	pools := s.guard.Pools()
	s.services = service.New(service.Config{
		Node: s.node, Catalog: s.catalog, Router: s.router, Parent: parent, Log: s.log,
		Gate: s.guard.Gate(), Waiters: pools.Waiters, Scans: pools.Scans, MonitorStreams: pools.MonitorStreams, Fail: s.cfg.Fail,
		TLS: s.cfg.GRPCTLS, Callers: s.cfg.Callers, IsAuthDisabled: s.guard.IsAuthDisabled(), DrainReplaced: s.guard.DrainReplaced,
		ListRefusals: s.guard.RefusalsOfApplications,
		Files:        s.cfg.Files, PolicyFile: s.cfg.PolicyFile, Journal: s.journal, JournalRecord: s.journalRecord, Backups: s.backups,
		Hub: s.hub, Recorder: s.recorder, Monitor: s.cfg.Monitor, MonitorSecrets: s.cfg.MonitorSecrets,
	})
	return nil
}

// newGuard returns the node's guard. It must not be used before s has its router and its services.
func (s *Server) newGuard() *guard.Guard {
	return guard.New(guard.Config{
		Node: s.node, Catalog: s.catalog, Log: s.log,
		TLS: s.cfg.GRPCTLS, AcceptsPlaintext: s.cfg.AcceptsPlaintext, Callers: s.cfg.Callers, Lenient: s.cfg.Lenient,
		FleetSecrets: s.cfg.FleetSecrets, MonitorSecrets: s.cfg.MonitorSecrets, TrustsRemoteCallers: s.cfg.TrustsRemoteCallers,
		Limits: s.cfg.Limits, MaxQueueDelay: s.cfg.MaxQueueDelay,
		IsReady:      func() bool { return s.router.RecentHealth().IsReady() },
		IsBacklogged: func(p admission.Priority) bool { return s.router.IsBacklogged(p) },
		Denied:       func(ctx context.Context, method, why string) { s.services.Auditor().RecordDenied(ctx, method, why) },
		Refused:      s.metrics.observeRefused, Queued: s.metrics.observeQueued, Observe: s.metrics.observeCall, Traces: s.traces,
	})
}

func (s *Server) newRouter(parent route.Parent) *route.Router {
	cfg := route.Config{
		Node: s.node, Catalog: s.catalog, Gate: s.guard.Gate(), Waiters: s.guard.Pools().Waiters, Parent: parent,
		TLS: s.cfg.GRPCTLS, Callers: s.cfg.Callers, Lenient: s.cfg.Lenient, FailsOpen: s.cfg.Fail == service.FailOpen,
		Undecided: s.metrics.observeUndecided, KeyChanged: s.metrics.observeKeyChange, Waited: s.metrics.observeWait,
		Traces: s.traces, Log: s.log,
	}
	if s.cfg.Network != nil {
		cfg.Dial = s.cfg.Network.Dial
	}
	return route.New(cfg)
}

func (s *Server) openRPC() error {
	s.rpc = rpc.NewServer(rpc.Config{
		Listener: s.listeners.grpc, Node: s.node, Catalog: s.catalog, Guard: s.guard, Services: s.services, Router: s.router, Log: s.log,
		Listeners: s.describeListeners(), Hub: s.hub, Recorder: s.recorder, Traces: s.traces,
		RateLimitService: s.envoy.ServiceForEdges(s.guard.AuthorizeEdgeProcess),
	})
	return nil
}

// serveCalls runs the gRPC server and the background work of the core until ctx ends and the calls in flight have finished.
func (s *Server) serveCalls(ctx context.Context) error {
	background, stop := context.WithCancel(ctx)
	var tasks sync.WaitGroup
	tasks.Go(func() { s.catalog.Run(background) })
	tasks.Go(func() { s.router.Run(background) })
	tasks.Go(func() { s.services.Run(background) })
	err := s.rpc.Run(ctx, DrainTimeout)
	stop()
	tasks.Wait()
	return errors.Join(err, s.router.Close())
}

func (s *Server) openAPI() error {
	if s.listeners.api != nil {
		s.api = httpapi.NewServer(httpapi.Config{
			Guard: s.guard, Backend: s.services, Services: s.services, Clock: s.node.ClusterTime, Console: s.newConsole(), Log: s.log,
			Batches: &batch.Server{Guard: s.guard, Decider: s.services.Decider(), Traces: s.traces, Log: s.log},
			Hosts:   append([]string{s.cfg.AdvertiseHost}, s.cfg.API.Hosts...),
		})
	}
	return nil
}

func (s *Server) newConsole() *console.Console {
	cfg := console.Config{Guard: s.guard, Services: s.services, Log: s.log, Node: func() console.Node {
		_, hasLeader := s.node.Leader()
		return console.Node{
			Name: s.node.ID(), Cluster: s.node.Cluster(), HasLeader: hasLeader, IsStandalone: s.node.IsStandalone(),
			ClockMs: int64(s.node.ClusterTime()),
		}
	}}
	if s.cfg.Callers != nil {
		cfg.SessionSecret = s.cfg.Callers.NodeToken
	}
	return console.New(cfg)
}
