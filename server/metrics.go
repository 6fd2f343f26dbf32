package server

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	dto "github.com/prometheus/client_model/go"
	"github.com/prometheus/otlptranslator"
	"go.opentelemetry.io/otel/attribute"
	otelprom "go.opentelemetry.io/otel/exporters/prometheus"
	"go.opentelemetry.io/otel/metric"
	sdkmetric "go.opentelemetry.io/otel/sdk/metric"
	"google.golang.org/grpc/codes"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/server/monitor"
	"github.com/tkcoord/tkcoord/server/service"
	"github.com/tkcoord/tkcoord/transport"
)

// metrics holds the OpenTelemetry instruments of one node. Their values are exposed to Prometheus
// and optionally exported by OTLP. No series contains a request key.
type metrics struct {
	// registry has all metrics but those of contract, and gatherer has all.
	registry *prometheus.Registry
	gatherer prometheus.Gatherer
	// own provides the tkcoord.* metrics.
	own meterProvider
	// contract provides the throttlekit.* metrics, whose Prometheus names have no unit suffix.
	contract meterProvider
	// These are the synchronous instruments; createInstruments describes them.
	store     metric.Float64Histogram
	calls     metric.Float64Histogram
	queued    metric.Float64Histogram
	waits     metric.Float64Histogram
	undecided metric.Int64Counter
	refused   metric.Int64Counter
	keys      metric.Int64Counter
	// labelCache caches the results of the method labels, keyed by its four arguments.
	labelCache sync.Map
}

// A meterProvider is a *sdkmetric.MeterProvider. The interface hides that type from the importers of this
// package, which would otherwise each compile the methods of the SDK's generic aggregators again.
type meterProvider interface {
	metric.MeterProvider
	Shutdown(context.Context) error
}

// maxPolicySeries bounds the number of policies that get their own series. The remaining policies
// are aggregated under the policy label "other".
const maxPolicySeries = 500

func newMetrics(t *telemetry) (*metrics, error) {
	own, contract := newRegistry(), prometheus.NewRegistry()
	m := &metrics{registry: own, gatherer: prometheus.Gatherers{own, withCounterSuffixes(contract)}}
	var err error
	m.own, err = newMeterProvider(own, t.readers())
	if err != nil {
		return nil, err
	}
	withoutSuffixes := otelprom.WithTranslationStrategy(otlptranslator.UnderscoreEscapingWithoutSuffixes)
	m.contract, err = newMeterProvider(contract, t.readers(), withoutSuffixes)
	if err != nil {
		return nil, err
	}
	if err := m.createInstruments(m.meter()); err != nil {
		return nil, fmt.Errorf("make instruments: %w", err)
	}
	return m, nil
}

// withCounterSuffixes appends _total to the names of the counters of g. The contract's names have that suffix but none for their
// units, and the exporter adds either both or neither.
func withCounterSuffixes(g prometheus.Gatherer) prometheus.Gatherer {
	return prometheus.GathererFunc(func() ([]*dto.MetricFamily, error) {
		families, err := g.Gather()
		for _, family := range families {
			if family.GetType() == dto.MetricType_COUNTER {
				family.Name = new(family.GetName() + "_total")
			}
		}
		return families, err
	})
}

// newRegistry returns a registry with the metrics of the Go runtime and of the process.
func newRegistry() *prometheus.Registry {
	reg := prometheus.NewRegistry()
	reg.MustRegister(collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	return reg
}

// newMeterProvider returns a provider with the given options, whose instruments are registered with reg.
func newMeterProvider(reg *prometheus.Registry, options []sdkmetric.Option, names ...otelprom.Option) (meterProvider, error) {
	exporter, err := otelprom.New(append(names, otelprom.WithRegisterer(reg), otelprom.WithoutScopeInfo(), otelprom.WithoutTargetInfo())...)
	if err != nil {
		return nil, fmt.Errorf("metrics: %w", err)
	}
	return sdkmetric.NewMeterProvider(append(options, sdkmetric.WithReader(exporter))...), nil
}

// meterScope is the OpenTelemetry instrumentation scope of the node's meters.
const meterScope = "github.com/tkcoord/tkcoord"

func (m *metrics) meter() metric.Meter { return m.own.Meter(meterScope) }

func (m *metrics) contractMeter() metric.Meter { return m.contract.Meter(meterScope) }

// Close flushes the remaining metrics to the OTLP exporter and shuts down the providers.
func (m *metrics) Close() error {
	ctx, cancel := context.WithTimeout(context.Background(), telemetryFlushTimeout)
	defer cancel()
	return errors.Join(m.own.Shutdown(ctx), m.contract.Shutdown(ctx))
}

// createInstruments creates the synchronous instruments, which are updated as events happen.
func (m *metrics) createInstruments(meter metric.Meter) (err error) {
	m.store, err = meter.Float64Histogram("tkcoord.log_store.write",
		metric.WithUnit("s"), metric.WithDescription("Duration of a write to the Raft log store, including the sync."),
		metric.WithExplicitBucketBoundaries(.0001, .0002, .0005, .001, .002, .005, .01, .025, .05, .1, .25, .5, 1, 2.5, 5))
	if err != nil {
		return err
	}
	m.calls, err = meter.Float64Histogram("tkcoord.rpc.server",
		metric.WithUnit("s"), metric.WithDescription("Duration of a unary gRPC call at this node. "+
			"Each check in a batch counts as a call."),
		metric.WithExplicitBucketBoundaries(.0002, .0005, .001, .002, .005, .01, .025, .05, .1, .25, .5, 1, 2.5))
	if err != nil {
		return err
	}
	m.queued, err = meter.Float64Histogram("tkcoord.admission.delay",
		metric.WithUnit("s"), metric.WithDescription("Time that a call waited for admission. Calls that did not wait are not counted."),
		metric.WithExplicitBucketBoundaries(.001, .01, .025, .05, .1, .25, .5, 1, 2.5))
	if err != nil {
		return err
	}
	m.waits, err = meter.Float64Histogram("tkcoord.wait",
		metric.WithUnit("s"), metric.WithDescription("Time that a request waited for its turn under a rate or a quota, until it was "+
			"admitted, denied or abandoned. The leader counts it. Requests that did not wait are not counted."),
		metric.WithExplicitBucketBoundaries(.05, .25, 1, 2.5, 10, 30, 60, 300, 1800))
	if err != nil {
		return err
	}
	m.undecided, err = meter.Int64Counter("tkcoord.undecided",
		metric.WithDescription("Checks that the cluster could not decide, so that the fail mode applied. "+
			"Each key of a batch counts as one check."))
	if err != nil {
		return err
	}
	m.refused, err = meter.Int64Counter("tkcoord.access.refused",
		metric.WithDescription("Calls that the caller's role does not allow. "+
			"The label enforced is false for calls that were let through because of --roles warn."))
	if err != nil {
		return err
	}
	m.keys, err = meter.Int64Counter("tkcoord.key.changes",
		metric.WithDescription("Calls that have changed keys while this node was the leader. The label action is set, topup, revoke, "+
			"reset or refund. The label audited is false for the resets and refunds of applications."))
	if err != nil {
		return err
	}
	for _, action := range []string{"reset", "refund"} {
		m.keys.Add(context.Background(), 0, m.labels("action", action, "audited", "false"))
	}
	m.refused.Add(context.Background(), 0, m.labels("enforced", "true", "", ""))
	m.refused.Add(context.Background(), 0, m.labels("enforced", "false", "", ""))
	m.observeUndecided(0) // Create the series before its first event.
	return nil
}

func (m *metrics) observeUndecided(keys int) { m.undecided.Add(context.Background(), int64(keys)) }

func (m *metrics) observeRefused(_ string, enforced bool) {
	m.refused.Add(context.Background(), 1, m.labels("enforced", strconv.FormatBool(enforced), "", ""))
}

func (m *metrics) observeKeyChange(action string, audited bool) {
	m.keys.Add(context.Background(), 1, m.labels("action", action, "audited", strconv.FormatBool(audited)))
}

func (m *metrics) observeWait(policy, outcome string, took time.Duration) {
	m.waits.Record(context.Background(), took.Seconds(), m.labels("policy", policy, "outcome", outcome))
}

func (m *metrics) observeStore(op string, took time.Duration) {
	m.store.Record(context.Background(), took.Seconds(), m.labels("op", op, "", ""))
}

func (m *metrics) observeCall(method string, code codes.Code, took time.Duration) {
	m.calls.Record(context.Background(), took.Seconds(), m.labels("method", method, "code", code.String()))
}

// labels returns the attributes k1=v1 and, unless k2 is empty, k2=v2. The result is cached, because
// there are few combinations and building an attribute set costs more than recording a measurement.
func (m *metrics) labels(k1, v1, k2, v2 string) metric.MeasurementOption {
	key := [4]string{k1, v1, k2, v2}
	if o, ok := m.labelCache.Load(key); ok {
		return o.(metric.MeasurementOption)
	}
	attrs := []attribute.KeyValue{attribute.String(k1, v1)}
	if k2 != "" {
		attrs = append(attrs, attribute.String(k2, v2))
	}
	o := metric.WithAttributeSet(attribute.NewSet(attrs...))
	m.labelCache.Store(key, o)
	return o
}

// registerObservers registers the metrics that are read from the components at each collection.
// The meter own gets the tkcoord.* metrics, and contract gets the throttlekit.* metrics.
func (s *Server) registerObservers(own, contract metric.Meter) error {
	return errors.Join(
		watchNode(own, s.node),
		watchHealth(own, s.services.Health),
		watchConcurrency(contract, s.node),
		watchHub(own, s.hub),
		watchAdmission(own, s.guard),
		watchBounds(own, s.node),
		watchDecider(own, s.services),
		watchRegions(own, s.node, s.services),
		watchParent(own, s.node, s.parent, s.services),
		watchCertificates(own, s.cfg.Node.TLS, s.guard.ExpiringCallers),
		s.watchHandshakes(own),
		watchJournal(own, s.journal),
	)
}

// watchDecider registers the counters of the checks that the node has decided without the log, or without remembering them.
func watchDecider(meter metric.Meter, s *service.Services) error {
	observe := func(name, description string, count func(*decide.Decider) int64) error {
		_, err := meter.Int64ObservableCounter(name, metric.WithDescription(description),
			metric.WithInt64Callback(func(_ context.Context, o metric.Int64Observer) error {
				o.Observe(count(s.Decider()))
				return nil
			}))
		return err
	}
	return errors.Join(
		observe("tkcoord.denials.cached", "Checks that this node denied from its cache of recent denials, without a log entry.",
			(*decide.Decider).CachedDenials),
		observe("tkcoord.checks.unremembered", "Checks that a retry would count again, because the cluster had no room to remember them.",
			(*decide.Decider).UnrememberedChecks),
	)
}

// watchNode registers the metrics for the state of the Raft node, and those of watchPolicies.
func watchNode(meter metric.Meter, n *transport.Node) error {
	r := registrar{meter: meter}
	index := r.gauge("tkcoord.raft.index", "", "Last, commit and applied index of this node's Raft log.")
	applied := r.counter("tkcoord.raft.entries_applied", "",
		"Log entries that this node has applied, without those that snapshots contain.")
	term := r.gauge("tkcoord.raft.term", "", "Current Raft term.")
	leads := r.gauge("tkcoord.raft.leading", "", "1 if this node is the leader, otherwise 0.")
	elections := r.counter("tkcoord.raft.leader_changes", "", "Leader changes that this node has observed.")
	missing := r.gauge("tkcoord.voters.missing", "",
		"Voters that are unreachable, lagging, or waiting for their replacement to become a voter. Only the leader reports it.")
	behind := r.gauge("tkcoord.clock.lag", "ms",
		"How far the cluster clock is behind the voters' median wall clock. Only the leader reports it.")
	offset := r.gauge("tkcoord.clock.wall_offset", "ms",
		"This node's wall clock minus the cluster clock. Absent while the node does not know the cluster clock.")
	saved := r.gauge("tkcoord.snapshot.saved", "s",
		"Unix time at which a snapshot was last saved from this node. Absent if none was saved since the node started.")
	unrestorable := r.counter("tkcoord.snapshot.unrestorable", "", "Snapshots that this node discarded because it could not restore them.")
	logSize := r.gauge("tkcoord.raft.log_size", "By", "Size of the entries in this node's Raft log.")
	diskSize := r.gauge("tkcoord.disk.size", "By", "Size of the file system that holds the data directory. "+
		"Like the other disk metrics, it is absent if the node cannot measure it.")
	diskAvailable := r.gauge("tkcoord.disk.available", "By", "Free space of that file system, including the node's reserve file.")
	diskNeeded := r.gauge("tkcoord.disk.needed", "By", "Available space below which the node raises the alarm disk-space.")
	budgets := r.gauge("tkcoord.budgets", "", "Number of budgets in the replicated state.")
	edges := r.gauge("tkcoord.edges", "", "Number of edge sessions.")
	alarms := r.gauge("tkcoord.alarms", "", "Active alarms, by kind.")
	held := r.gauge("tkcoord.recovery.held_policies", "",
		"Policies that are on hold after a recovery. A region includes those of the root.")
	holdLeft := r.gauge("tkcoord.recovery.hold_remaining", "s",
		"Time until the last recovery hold ends by itself, or 0 if none does. Some last until a policy is reopened.")
	if r.err != nil {
		return r.err
	}
	_, err := meter.RegisterCallback(func(_ context.Context, o metric.Observer) error {
		s := n.Status()
		for name, v := range map[string]uint64{"last": s.LastIndex, "commit": s.CommitIndex, "applied": s.AppliedIndex} {
			o.ObserveInt64(index, int64(v), metric.WithAttributes(attribute.String("kind", name)))
		}
		o.ObserveInt64(applied, int64(s.EntriesApplied))
		o.ObserveInt64(term, int64(s.Term))
		o.ObserveInt64(leads, boolToInt(s.Leading))
		o.ObserveInt64(elections, int64(s.Elections))
		o.ObserveInt64(unrestorable, int64(s.Unrestorable))
		o.ObserveInt64(logSize, s.LogBytes)
		if s.Disk.Size > 0 {
			o.ObserveInt64(diskSize, s.Disk.Size)
			o.ObserveInt64(diskAvailable, s.Disk.Available)
			o.ObserveInt64(diskNeeded, s.Disk.Needed)
		}
		if s.ClockValid {
			o.ObserveInt64(offset, int64(s.Wall-s.Clock))
		}
		if s.LastBackup > 0 {
			o.ObserveInt64(saved, int64(s.LastBackup/1000))
		}
		if s.Leading {
			o.ObserveInt64(behind, int64(s.MedianLag))
			o.ObserveInt64(missing, missingVoters(n.Members()))
		}
		n.Replica().Query(func(m *fsm.Machine) {
			b, e := m.Sizes()
			o.ObserveInt64(budgets, int64(b))
			o.ObserveInt64(edges, int64(e))
			policies, seconds := measureHolds(m, s.Clock)
			o.ObserveInt64(held, policies)
			o.ObserveInt64(holdLeft, seconds)
			kinds := map[string]int64{
				transport.AlarmDigest: 0, transport.AlarmClock: 0, transport.AlarmSnapshot: 0, transport.AlarmDiskSpace: 0,
				transport.AlarmClockJump: 0,
				fsm.AlarmReturned:        0, fsm.AlarmDestroyed: 0, fsm.AlarmPolicy: 0, fsm.AlarmUndeclared: 0,
			}
			for _, a := range m.Alarms() {
				kinds[a.Kind]++
			}
			for k, c := range kinds {
				o.ObserveInt64(alarms, c, metric.WithAttributes(attribute.String("kind", k)))
			}
		})
		return nil
	}, r.all...)
	if err != nil {
		return err
	}
	return watchPolicies(meter, n)
}

// measureHolds returns the number of policies that are on a recovery hold at now, on the cluster
// clock, and the time until the last of the holds that have an end is over.
func measureHolds(m *fsm.Machine, now clock.Millis) (policies, seconds int64) {
	for _, h := range m.Holds(now) {
		policies++
		if h.Until < escrow.NoEnd {
			seconds = max(seconds, int64(h.Until-max(now, m.Now())+999)/1000)
		}
	}
	return policies, seconds
}

// missingVoters returns the number of voters that are not healthy.
func missingVoters(all []transport.MemberStatus) (n int64) {
	for _, m := range all {
		if m.Voter && !m.Healthy {
			n++
		}
	}
	return n
}

// watchPolicies registers the per-policy metrics. They let an operator verify that no limit is
// exceeded, by comparing the capacity of the current windows with the outstanding and used credits.
func watchPolicies(meter metric.Meter, n *transport.Node) error {
	r := registrar{meter: meter}
	limit := r.gauge("tkcoord.policy.limit", "{credit}", "Limit of the policy, per key and window.")
	keys := r.gauge("tkcoord.policy.keys", "", "Keys with a current window.")
	maxKeys := r.gauge("tkcoord.policy.max_keys", "", "Maximum number of keys that the policy may have at once, if it sets maxKeys.")
	capacity := r.gauge("tkcoord.policy.capacity", "{credit}", "Sum of the limits of the current windows.")
	outstanding := r.gauge("tkcoord.policy.outstanding", "{credit}",
		"Credits granted minus credits returned in the current windows. This is an upper bound on the admitted cost.")
	used := r.gauge("tkcoord.policy.used", "{credit}", "Credits reported as spent in the current windows.")
	assumed := r.gauge("tkcoord.policy.assumed", "{credit}",
		"Credits that count in the current windows although nobody has reported them as spent, such as those of crashed holders.")
	granted := r.counter("tkcoord.policy.granted", "{credit}", "Total credits granted.")
	returned := r.counter("tkcoord.policy.returned", "{credit}", "Total credits returned.")
	spent := r.counter("tkcoord.policy.spent", "{credit}", "Total credits reported as spent.")
	refused := r.counter("tkcoord.policy.refused", "", "Lease requests of edges that were granted less than they needed.")
	over := r.gauge("tkcoord.policy.worst_overshoot", "{credit}",
		"Largest usage of any window minus that window's limit. A value above 0 means that the limit was exceeded.")
	overflowAllowed := r.counter("tkcoord.policy.overflow_allowed", "",
		"Requests that were allowed for keys without room, by the sketch or by onMaxKeys: allow.")
	overflowDenied := r.counter("tkcoord.policy.overflow_denied", "",
		"Requests that were denied for keys without room, by the sketch or by onMaxKeys: deny.")
	sketchSize := r.gauge("tkcoord.policy.sketch_size", "By", "Memory of the sketch that counts the keys for which the policy has no room.")
	openReservations := r.gauge("tkcoord.policy.open_reservations", "", "Reservations that are neither settled nor expired.")
	expiredReservations := r.counter("tkcoord.policy.expired_reservations", "",
		"Reservations, including those of Envoy, that have expired because nobody settled them in time.")
	excess := r.counter("tkcoord.policy.excess", "{credit}",
		"Credits by which settled costs have exceeded their estimates. They are charged even beyond the limit.")
	heldBack := r.gauge("tkcoord.policy.held_back", "{credit}",
		"Credits of a fair share that are held back for tenants that were active in recent windows and may return.")
	others := r.counter("tkcoord.policy.refused_for_others", "",
		"Requests of tenants that were denied to protect the shares of other tenants, and not because the budget was exhausted.")
	slots := r.gauge("tkcoord.concurrency.limit", "{slot}", "Concurrency limit, by policy.")
	held := r.gauge("tkcoord.concurrency.inflight", "{slot}",
		"Held slots and permits, plus the requests that edges last reported as in flight, by policy.")
	shared := r.gauge("tkcoord.concurrency.shared", "{slot}", "Sum of the shares of the concurrency limit that edges hold, by policy.")
	recalled := r.gauge("tkcoord.concurrency.recalled", "{slot}", "Slots in the shares of edges that have been recalled, by policy.")
	waiting := r.gauge("tkcoord.concurrency.waiting", "{slot}",
		"Requests that are waiting for a slot at an edge or for a permit, by policy.")
	reclaimed := r.counter("tkcoord.concurrency.reclaimed", "", "Shares that expired because their edge stopped reporting, by policy.")
	if r.err != nil {
		return r.err
	}
	_, err := meter.RegisterCallback(func(_ context.Context, o metric.Observer) error {
		var all []fsm.PolicyStatus
		n.Replica().Query(func(m *fsm.Machine) { _, all = m.Policies() })
		var rest fsm.PolicyStatus
		for i, p := range all {
			if i >= maxPolicySeries {
				rest = addPolicyStatus(rest, p)
				continue
			}
			observePolicy(o, p, limit, keys, capacity, outstanding, used, granted, returned, spent, refused, over,
				overflowAllowed, overflowDenied, sketchSize, openReservations, expiredReservations, excess, assumed)
			by := metric.WithAttributes(attribute.String("policy", p.Name))
			if p.MaxKeys > 0 {
				o.ObserveInt64(maxKeys, int64(p.MaxKeys), by)
			}
			if p.Kind == policy.FairShare {
				o.ObserveInt64(heldBack, int64(p.HeldBack), by)
				o.ObserveInt64(others, p.Counters.RefusedForOthers, by)
			}
			if p.Serves(policy.Admit) {
				o.ObserveInt64(slots, p.Concurrency.Limit, by)
				o.ObserveInt64(held, p.Concurrency.InFlight, by)
				o.ObserveInt64(shared, p.Concurrency.Shared, by)
				o.ObserveInt64(recalled, p.Concurrency.Recalled, by)
				o.ObserveInt64(waiting, p.Concurrency.Waiting, by)
				o.ObserveInt64(reclaimed, p.Concurrency.Reclaimed, by)
			}
		}
		if len(all) > maxPolicySeries {
			rest.Name = "other"
			observePolicy(o, rest, limit, keys, capacity, outstanding, used, granted, returned, spent, refused, over,
				overflowAllowed, overflowDenied, sketchSize, openReservations, expiredReservations, excess, assumed)
		}
		return nil
	}, r.all...)
	return err
}

// watchConcurrency registers the ThrottleKit contract's gauges for adaptive concurrency limits. The
// contract gives them no attributes, so they aggregate all such limits: slots are summed, and the
// round-trip time is the minimum. All nodes report the same values.
func watchConcurrency(contract metric.Meter, n *transport.Node) error {
	r := registrar{meter: contract}
	limit := r.gauge("throttlekit.concurrency.limit", "1", "Sum of the concurrency limits of all policies in the cluster.")
	inflight := r.gauge("throttlekit.concurrency.inflight", "1", "Sum of the in-flight counts of all concurrency limits in the cluster.")
	noload := r.gauge("throttlekit.concurrency.rtt_noload", "ms",
		"Lowest round-trip time in the sample window of any concurrency limit in the cluster.")
	if r.err != nil {
		return r.err
	}
	_, err := contract.RegisterCallback(func(_ context.Context, o metric.Observer) error {
		var all []fsm.PolicyStatus
		n.Replica().Query(func(m *fsm.Machine) { _, all = m.Policies() })
		var slots, held, lowest int64
		found, sampled := false, false
		for _, p := range all {
			if !p.Serves(policy.Admit) {
				continue
			}
			found = true
			slots += p.Concurrency.Limit
			held += p.Concurrency.InFlight
			low := int64(p.Concurrency.LowestRTT)
			if isLowest := !sampled || low < lowest; p.Concurrency.Sampled && isLowest {
				sampled, lowest = true, low
			}
		}
		if found {
			o.ObserveInt64(limit, slots)
			o.ObserveInt64(inflight, held)
		}
		if sampled {
			o.ObserveInt64(noload, lowest)
		}
		return nil
	}, r.all...)
	return err
}

// watchHub registers the per-policy counters of the monitoring hub.
func watchHub(meter metric.Meter, h *monitor.Hub) error {
	r := registrar{meter: meter}
	decisions := r.counter("tkcoord.decisions", "",
		"Checks and admissions that this node decided, and those that edges reported, by policy and outcome.")
	admitted := r.counter("tkcoord.admitted", "{credit}",
		"Cost of the requests that this node admitted, and of those that edges reported as admitted, by policy.")
	refusals := r.counter("tkcoord.refusals", "",
		"Requests that this node refused, and those that edges reported as refused, by policy and reason.")
	shadowed := r.counter("tkcoord.shadowed", "",
		"Requests that only shadow mode allowed, at this node or at edges that reported them, by policy and by the reason with "+
			"which they would have been refused.")
	if r.err != nil {
		return r.err
	}
	_, err := meter.RegisterCallback(func(_ context.Context, o metric.Observer) error {
		for _, t := range h.Totals() {
			by := attribute.String("policy", t.Policy)
			o.ObserveInt64(decisions, t.Allowed, metric.WithAttributes(by, attribute.Bool("allowed", true)))
			o.ObserveInt64(decisions, t.Denied, metric.WithAttributes(by, attribute.Bool("allowed", false)))
			o.ObserveInt64(admitted, t.Units, metric.WithAttributes(by))
			for reason, n := range t.Shadowed {
				if n > 0 || reason == int(strategy.ReasonLimit) {
					o.ObserveInt64(shadowed, n, metric.WithAttributes(by, attribute.Stringer("reason", strategy.Reason(reason))))
				}
			}
			for reason, n := range t.ByReason {
				if n > 0 || reason == int(strategy.ReasonLimit) {
					o.ObserveInt64(refusals, n, metric.WithAttributes(by, attribute.Stringer("reason", strategy.Reason(reason))))
				}
			}
		}
		return nil
	}, r.all...)
	return err
}

// observePolicy observes the counters of one policy. The instruments in to must be in the order of
// the values below.
func observePolicy(o metric.Observer, p fsm.PolicyStatus, to ...metric.Int64Observable) {
	c := p.Counters
	at := metric.WithAttributes(attribute.String("policy", p.Name))
	for i, v := range []int64{
		int64(p.Limit), c.LiveKeys, int64(c.LiveCapacity), int64(c.LiveOutstanding), int64(c.LiveUsed),
		int64(c.GrantedTotal), int64(c.ReturnedTotal), int64(c.Used), c.Refused, int64(c.WorstOvershoot),
		c.OverflowAllowed, c.OverflowDenied, p.SketchBytes, int64(p.OpenReservations), c.ExpiredReservations, int64(c.Excess),
		int64(c.LiveAssumed),
	} {
		o.ObserveInt64(to[i], v, at)
	}
}

// addPolicyStatus returns a with the counters of b added, for the aggregate policy "other".
// WorstOvershoot is the maximum and not the sum.
func addPolicyStatus(a, b fsm.PolicyStatus) fsm.PolicyStatus {
	x, y := &a.Counters, b.Counters
	x.LiveKeys += y.LiveKeys
	x.LiveCapacity += y.LiveCapacity
	x.LiveOutstanding += y.LiveOutstanding
	x.LiveUsed += y.LiveUsed
	x.LiveAssumed += y.LiveAssumed
	x.GrantedTotal += y.GrantedTotal
	x.ReturnedTotal += y.ReturnedTotal
	x.Used += y.Used
	x.Refused += y.Refused
	x.OverflowAllowed += y.OverflowAllowed
	x.OverflowDenied += y.OverflowDenied
	a.SketchBytes += b.SketchBytes
	a.OpenReservations += b.OpenReservations
	x.ExpiredReservations += y.ExpiredReservations
	x.Excess += y.Excess
	x.WorstOvershoot = max(x.WorstOvershoot, y.WorstOvershoot, escrow.Credits(0))
	return a
}

// A registrar creates observable instruments and remembers the first error. NB: Give a
// dimensionless instrument the unit "" and not "1", because the Prometheus exporter appends _ratio
// to the names of gauges with unit "1".
type registrar struct {
	meter metric.Meter
	all   []metric.Observable
	err   error
}

func (r *registrar) gauge(name, unit, text string) metric.Int64Observable {
	g, err := r.meter.Int64ObservableGauge(name, metric.WithUnit(unit), metric.WithDescription(text))
	return r.add(g, err)
}

func (r *registrar) counter(name, unit, text string) metric.Int64Observable {
	c, err := r.meter.Int64ObservableCounter(name, metric.WithUnit(unit), metric.WithDescription(text))
	return r.add(c, err)
}

func (r *registrar) add(i metric.Int64Observable, err error) metric.Int64Observable {
	if r.err == nil {
		r.err = err
	}
	r.all = append(r.all, i)
	return i
}

func boolToInt(b bool) int64 {
	if b {
		return 1
	}
	return 0
}
