package service

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"math"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/fair"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/capacity"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
	"github.com/tkcoord/tkcoord/server/monitor"
	"github.com/tkcoord/tkcoord/transport"
)

// Monitor serves throttlekit.v1.Monitor, aggregating the data of all nodes of the cluster. Its
// responses reveal request keys, so callers are authorized before its methods run, by its
// secret; see package guard.
type Monitor struct {
	throttlekitv1.UnimplementedMonitorServer
	// streams bounds the streams of Watch.
	streams *capacity.Pool
	node    *transport.Node
	scans   *scanner
	hub     *monitor.Hub
	peers   *clusterObserver
	// failMode is the node's FailMode: "open" or "closed".
	failMode string
	log      *slog.Logger
	// drain is closed when the node begins to shut down.
	drain <-chan struct{}
}

// GetSnapshot returns the decisions of all nodes in the current monitoring window. Nodes that do
// not respond within reportTimeout are listed in raw_json and in reason.MissingNodesHeader.
func (m *Monitor) GetSnapshot(ctx context.Context, _ *throttlekitv1.GetSnapshotRequest) (*throttlekitv1.GetSnapshotResponse, error) {
	out, err := m.collectSnapshot(ctx, func([]*tkcoordv1.ReportResponse) (monitor.View, error) { return m.view(ctx) })
	if err != nil {
		return nil, err
	}
	return &throttlekitv1.GetSnapshotResponse{Snapshot: out}, nil
}

// collectSnapshot collects the reports of all nodes, and then adds the result of view. The error is
// a status error.
func (m *Monitor) collectSnapshot(
	ctx context.Context,
	view func(ofOtherNodes []*tkcoordv1.ReportResponse) (monitor.View, error),
) (*throttlekitv1.Snapshot, error) {
	responses, missing := m.peers.fetchAll(ctx, &tkcoordv1.ReportRequest{})
	reports := append(reportsFromWire(responses), m.hub.Report(m.node.ID()))
	for _, x := range missing {
		incoming.SetHeader(ctx, reason.MissingNodesHeader, x.Node) // raw_json lists the node too.
	}
	v, err := view(responses)
	if err != nil {
		return nil, err
	}
	v.Missing = missing
	s := monitor.NewSnapshot(v, reports)
	out, err := wireSnapshot(&s)
	if err != nil {
		return nil, rpcerr.Status(fmt.Errorf("snapshot: %w", err), "", m.log)
	}
	return out, nil
}

// view returns the parts of a snapshot that come from this node's replica and not from the nodes'
// reports. The error is a status error.
func (m *Monitor) view(ctx context.Context) (monitor.View, error) {
	c := readMonitorConfig(m.node.Replica())
	var stats []monitor.Stat
	if c.hasFair {
		release, err := m.scans.admit(ctx, m.scans.reads)
		if err != nil {
			return monitor.View{}, err
		}
		defer release()
		err = m.scans.scan(ctx, m.scans.reads, func(v *fsm.View) error {
			stats = fairStats(v)
			return nil
		})
		if err != nil {
			return monitor.View{}, rpcerr.Status(err, "", m.log)
		}
	}
	reachable := m.node.CheckJoined() == nil
	now := m.node.ClusterTime()
	var slots int64
	for _, l := range c.concurrencyLimits {
		slots += l.Inflight
	}
	return monitor.View{
		At: int64(now), Node: m.node.ID(), Policies: c.policies, ConcurrencyLimits: c.concurrencyLimits, Stats: stats,
		Health:     &monitor.Health{Backend: "raft", FailMode: m.failMode, Reachable: &reachable, LeaseTableSize: &slots},
		Forecast:   func(policy, key string) (strategy.Forecast, bool) { return m.forecast(policy, key, now) },
		WouldLease: func(policy, key string, perSecond int64) bool { return m.wouldLease(policy, key, perSecond, now) },
	}, nil
}

// forecast returns the forecast for a key from this node's replica, which may lag behind the
// leader's.
func (m *Monitor) forecast(name, key string, now clock.Millis) (f strategy.Forecast, ok bool) {
	m.node.Replica().Query(func(machine *fsm.Machine) {
		var err error
		f, err = machine.Forecast(name, key, 1, policy.Requested{}, now)
		ok = err == nil
	})
	return f, ok
}

// wouldLease implements monitor.View.WouldLease. The key must have enough units left for a lease, and must not prefer its home. A region
// does not know the units of a key that it forwards, and assumes that there are enough.
func (m *Monitor) wouldLease(name, key string, perSecond int64, now clock.Millis) bool {
	var staysAtHome bool
	m.node.Replica().Query(func(machine *fsm.Machine) { staysAtHome = machine.StaysAtHome(name, key, perSecond) })
	f, isKnown := m.forecast(name, key, now)
	return !staysAtHome && (!isKnown || escrow.CanLease(f.SpendableNow, f.SpendableNow, 1, 0))
}

// A monitorConfig describes the current policies in the form that Monitor shows.
type monitorConfig struct {
	// policies omits meters, fair shares and Envoy domains, which Monitor does not list as
	// policies.
	policies          []monitor.ConfiguredPolicy
	concurrencyLimits []monitor.ConcurrencyLimit
	// hasFair is true if at least one policy is of kind policy.FairShare.
	hasFair bool
}

// These constants bound the statistics that Monitor shows for fair shares.
const (
	maxStatPolicies = 20
	// maxStatTenants applies to each policy, as in the ThrottleKit contract.
	maxStatTenants = 12
)

// fairStats returns, for at most maxStatPolicies policies that are fair shares, how the budget of
// each is divided among its tenants.
func fairStats(view *fsm.View) (all []monitor.Stat) {
	shares := view.AllTenantUsage(maxStatTenants)
	for _, s := range shares[:min(len(shares), maxStatPolicies)] {
		v := monitor.TenantUsage{
			WindowStart: int64(s.Window.Start), Limit: int64(s.Limit), EffectiveLimit: int64(s.Limit),
			Pool: int64(max(0, s.Limit-s.Granted)), TotalUsed: int64(s.Granted),
			HeldBack: int64(s.HeldBack), Expected: int64(s.Expected), ActiveTenants: int64(s.Tenants),
			Tenants: []monitor.TenantFairShare{},
		}
		for i := range s.List {
			x := &s.List[i]
			v.Tenants = append(v.Tenants, monitor.TenantFairShare{
				Tenant: x.Tenant, Weight: float64(x.Weight) / float64(fair.One), Used: int64(x.Credits), Guaranteed: int64(x.Share),
				Borrowed: int64(max(0, x.Credits-x.Share)), Refused: int64(x.Refused), RefusedForOthers: int64(x.Refused - x.Exhausted),
			})
		}
		all = append(all, monitor.Stat{Name: s.Policy, Kind: "wfe", Value: v})
	}
	return all
}

// readMonitorConfig builds a monitorConfig from the policies in a replica.
func readMonitorConfig(r *transport.Replica) (c monitorConfig) {
	var all []fsm.PolicyStatus
	r.Query(func(m *fsm.Machine) { _, all = m.Policies() })
	for i := range all {
		p := &all[i]
		c.hasFair = c.hasFair || p.Kind == policy.FairShare
		configured := monitor.ConfiguredPolicy{
			Name: p.Name, Strategy: string(p.ContractStrategy()), Kind: monitor.Limiter, Shadow: p.Shadow,
			NeedsLeasingBlock: p.NeedsLeasingBlock(), Inherited: p.Inherited,
		}
		switch {
		case p.Kind == policy.Limit && p.Serves(policy.Check):
			c.policies = append(c.policies, configured)
		case p.Kind == policy.Concurrency:
			configured.Kind = monitor.Admitter
			c.policies = append(c.policies, configured)
			l := monitor.ConcurrencyLimit{
				Name: p.Name, Limit: monitor.Number(p.Concurrency.Limit), Inflight: p.Concurrency.InFlight,
				RTTNoload: monitor.Number(math.Inf(1)), LastRTT: monitor.Number(p.Concurrency.LastRTT),
			}
			if p.Concurrency.Sampled {
				l.RTTNoload = monitor.Number(p.Concurrency.LowestRTT)
			}
			c.concurrencyLimits = append(c.concurrencyLimits, l)
		}
	}
	return c
}

// Watch streams the future denials of all nodes. It drops denials beyond monitor.EventsPerSecond,
// and those that the client reads too slowly. It sends the response header once it is subscribed to
// every reachable node.
func (m *Monitor) Watch(req *throttlekitv1.WatchRequest, stream grpc.ServerStreamingServer[throttlekitv1.WatchResponse]) error {
	release, err := incoming.Occupy(stream.Context(), m.streams)
	if err != nil {
		return err
	}
	defer release()
	w := m.hub.Watch(req.Policy)
	defer w.Close()
	ctx, cancel := context.WithCancel(stream.Context())
	remote, listening, ended := make(chan monitor.Denial, 64), make(chan struct{}), make(chan struct{})
	go func() {
		defer close(ended)
		m.peers.watch(ctx, req.Policy, remote, func() { close(listening) })
	}()
	defer func() { cancel(); <-ended }()
	return m.sendDenials(ctx, stream, w.C, remote, listening)
}

// sendDenials sends the denials from this node (local) and from other nodes (remote) to the client,
// at a limited rate, until ctx ends or the node shuts down. listening is closed when the response
// header may be sent.
func (m *Monitor) sendDenials(
	ctx context.Context,
	stream grpc.ServerStreamingServer[throttlekitv1.WatchResponse],
	local, remote <-chan monitor.Denial,
	listening <-chan struct{},
) error {
	start := time.Now()
	gate := monitor.NewGate(0)
	for {
		var d monitor.Denial
		select {
		case <-listening:
			listening = nil
			if err := stream.SendHeader(nil); err != nil {
				return err
			}
			continue
		case d = <-local:
		case d = <-remote:
		case <-ctx.Done():
			return nil
		case <-m.drain:
			return status.Error(codes.Unavailable, rpcerr.ErrNotServing.Error())
		}
		if !gate.Allow(time.Since(start).Milliseconds()) {
			continue
		}
		if listening != nil {
			// Sending a message also sends the header, so wait for the subscriptions first.
			<-listening
			listening = nil
		}
		if err := stream.Send(&throttlekitv1.WatchResponse{Denial: denialEvent(d)}); err != nil {
			return err
		}
	}
}

func denialEvent(d monitor.Denial) *throttlekitv1.DenialEvent {
	return &throttlekitv1.DenialEvent{
		At: d.At, Policy: d.Policy, Key: d.Key, Axis: d.Lane.String(), Reason: throttlekitv1.Reason(d.Decision.Reason),
		Limit: d.Decision.Limit, Remaining: d.Decision.Remaining, RetryAfterMs: d.Decision.RetryAfter,
	}
}

// PolicyNames returns the names of the policies that Monitor lists.
func (s *Services) PolicyNames() (names []string) {
	for _, c := range readMonitorConfig(s.node.Replica()).policies {
		names = append(names, c.Name)
	}
	return names
}

// WriteMetrics writes the Prometheus series that the ThrottleKit contract defines. The series
// contain no request keys. WriteMetrics writes nothing if Config.Hub is nil.
func (s *Services) WriteMetrics(w io.Writer) error {
	if s.cfg.Hub == nil {
		return nil
	}
	c := readMonitorConfig(s.node.Replica())
	return s.cfg.Hub.WriteProm(w, c.policies, c.concurrencyLimits)
}
