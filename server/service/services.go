package service

import (
	"cmp"
	"context"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/capacity"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/security/pki"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/backup"
	"github.com/tkcoord/tkcoord/server/catalog"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/journal"
	"github.com/tkcoord/tkcoord/server/monitor"
	"github.com/tkcoord/tkcoord/server/route"
	"github.com/tkcoord/tkcoord/transport"
)

// Config configures the Services of a node. All fields are required unless their comments say otherwise.
type Config struct {
	Node    *transport.Node
	Catalog *catalog.Catalog
	Router  *route.Router
	// Parent is the link to this cluster's parent. It is nil in a root cluster.
	Parent route.Parent
	Log    *slog.Logger

	// Gate is the node's admission gate. Waiters, Scans and MonitorStreams are the fields of guard.Pools.
	Gate                           *admission.Gate
	Waiters, Scans, MonitorStreams *capacity.Pool
	// Fail determines the response to checks that the cluster cannot decide. The zero value means FailClosed.
	Fail FailMode

	// TLS secures the gRPC listener, and Callers assigns roles. Either may be nil.
	TLS     *pki.TLS
	Callers *access.Callers
	// IsAuthDisabled and DrainReplaced stand for those methods of guard.Guard.
	IsAuthDisabled bool
	DrainReplaced  func(node, fingerprint string, askedAt time.Time)
	// ListRefusals is guard.Guard.RefusalsOfApplications. It may be nil.
	ListRefusals func() []*tkcoordv1.Refusal
	// Files lists the reloaded files that no other field stands for. It may be empty.
	Files []ReloadedFile
	// PolicyFile is the only source of the policies, unless it is nil.
	PolicyFile *PolicyFile
	// Journal and Backups are nil if the node has none. JournalRecord exists in any case.
	Journal       *journal.Writer
	JournalRecord *journal.Record
	Backups       *backup.Writer

	// Hub holds this node's monitoring data, and Recorder records every decision. Either may be nil.
	Hub      *monitor.Hub
	Recorder *monitor.Recorder
	// Monitor enables the Monitor service, which exposes the data that Hub has recorded.
	Monitor bool
	// MonitorSecrets returns the shared secrets of that service. The first one is presented to other nodes. It may be nil.
	MonitorSecrets func() []string
}

// Services has the operations of one node. It is safe for concurrent use.
type Services struct {
	Admin   *Admin
	Keys    *Keys
	Regions *Regions
	Edges   *Edges
	// Monitor is nil unless Config.Monitor is true. Observe exists in any case, because other nodes may serve Monitor.
	Monitor *Monitor
	Observe *Observe

	cfg     Config
	node    *transport.Node
	catalog *catalog.Catalog
	router  *route.Router
	decider *decide.Decider
	audit   *Auditor
	// localities has the requests that the regions of this cluster have reported.
	localities regionLocalities
	// roles is the snapshot of Config.Callers that New took.
	roles access.Snapshot
	// files is the result of listFiles.
	files []ReloadedFile
	// differingFiles is health.Facts.DifferingFiles. It is nil before the first comparison.
	differingFiles atomic.Pointer[map[string][]string]
	// drain is closed when the node begins to shut down.
	drain chan struct{}
}

// New returns the services of a node, and makes them the observer of cfg.Router. Call Run for their background work.
func New(cfg Config) *Services {
	cfg.Fail = cmp.Or(cfg.Fail, FailClosed)
	if cfg.MonitorSecrets == nil {
		cfg.MonitorSecrets = func() []string { return nil }
	}
	node, router := cfg.Node, cfg.Router
	s := &Services{
		cfg: cfg, node: node, catalog: cfg.Catalog, router: router, drain: make(chan struct{}),
		audit: newAuditor(node, router.Forwarder(), cfg.Log),
		decider: decide.New(decide.Config{
			Catalog: cfg.Catalog, View: router, Cluster: router, Node: router, Recorder: cfg.Recorder, FailsOpen: cfg.Fail == FailOpen,
		}),
	}
	if cfg.Callers != nil {
		s.roles = cfg.Callers.Snapshot()
	}
	s.files = s.listFiles()
	router.UseObserver(exchangeObserver{s})

	scans := newScanner(node, cfg.Scans)
	peers := &clusterObserver{node: node, forwarder: router.Forwarder(), secrets: cfg.MonitorSecrets, log: cfg.Log}
	denials := denialReader{cfg.Hub, node, time.Now()}
	if cfg.Monitor {
		s.Monitor = &Monitor{
			node: node, hub: cfg.Hub, peers: peers, scans: scans, streams: cfg.MonitorStreams, failMode: string(cfg.Fail),
			log: cfg.Log, drain: s.drain,
		}
	}
	s.Observe = &Observe{node: node.ID(), hub: cfg.Hub, denials: denials, refusals: cfg.ListRefusals, drain: s.drain}
	s.Admin = &Admin{
		node: node, catalog: cfg.Catalog, router: router, parent: cfg.Parent, audit: s.audit, scans: scans, waiters: cfg.Waiters,
		saving: make(chan struct{}, 1), policyFile: cfg.PolicyFile, journalRecord: cfg.JournalRecord, isAuthDisabled: cfg.IsAuthDisabled,
		deriveHealth: s.Health, checkSafeToStop: s.CheckSafeToStop, monitor: s.Monitor, hub: cfg.Hub, peers: peers,
		refusals: cfg.ListRefusals, log: cfg.Log, drain: s.drain,
	}
	s.Keys = &Keys{catalog: cfg.Catalog, router: router, gate: cfg.Gate, admin: s.Admin, denials: denials, log: cfg.Log}
	s.Regions = &Regions{admin: s.Admin, localities: &s.localities}
	s.Edges = &Edges{
		node: node, catalog: cfg.Catalog, router: router, parent: cfg.Parent, hub: cfg.Hub, waiters: cfg.Waiters,
		drain: s.drain, renewals: make(chan *ticketRenewal, fsm.MaxRenewedTickets),
	}
	return s
}

// Run does the background work of the services until ctx ends. The streams and the calls that wait then end too.
func (s *Services) Run(ctx context.Context) {
	var tasks sync.WaitGroup
	tasks.Go(func() { s.reportLocality(ctx) })
	tasks.Go(func() { s.compareWithPeers(ctx) })
	tasks.Go(func() { s.settleCoveredGaps(ctx) })
	tasks.Go(func() { s.Edges.runRenewals(ctx) })
	tasks.Go(func() { logHolds(ctx, s.node, s.cfg.Log) })
	tasks.Go(func() { s.audit.logRecords(ctx) })
	tasks.Go(func() { s.audit.watchRoles(ctx, s.cfg.Callers, s.roles) })
	<-ctx.Done()
	close(s.drain)
	s.router.Drain()
	tasks.Wait()
}

// Decider returns the node's Decider. A caller that does not go through package guard makes requests with
// the node's own permissions, and must name envoyv1.ShouldRateLimit as their method.
func (s *Services) Decider() *decide.Decider { return s.decider }

// Auditor returns the writer of the node's audit records.
func (s *Services) Auditor() *Auditor { return s.audit }

// Catalog returns the node's view of the policies.
func (s *Services) Catalog() *catalog.Catalog { return s.catalog }

// SessionEpoch returns fsm.Machine.SessionEpoch for a caller, from this node's replica.
func (s *Services) SessionEpoch(c *incoming.Caller) (epoch [2]uint64) {
	s.node.Replica().Query(func(m *fsm.Machine) { epoch = m.SessionEpoch(c.Owner()) })
	return epoch
}

// SignOut changes the SessionEpoch of an authenticated caller, and waits until the reachable nodes know it. The error is a
// status error.
func (s *Services) SignOut(ctx context.Context, caller *incoming.Caller) error {
	req := &tkcoordv1.SignOutRequest{Caller: string(caller.Owner())}
	_, err := route.Change(incoming.WithCaller(ctx, nil), s.router, route.SignOut, req, route.KeyChange{})
	return err
}
