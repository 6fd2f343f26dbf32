package server

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/prometheus/client_golang/prometheus"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/metric"
	sdkmetric "go.opentelemetry.io/otel/sdk/metric"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/server/catalog"
	"github.com/tkcoord/tkcoord/server/decide"
)

// edgeMetrics holds the instruments of an edge process. No series contains a request key.
type edgeMetrics struct {
	registry *prometheus.Registry
	provider meterProvider
	// byPolicy maps the name of a policy to its *requestCounts. policies is the number of its entries.
	byPolicy sync.Map
	policies atomic.Int64
}

// These are the places that answer a request. They index requestCounts and placeNames.
const (
	atEdge = iota
	atCluster
	// nowhere means that the fail mode has answered the request, or that it has failed.
	nowhere
)

// These are the results of a request. They index requestCounts and resultNames.
const (
	allowed = iota
	denied
	failed
)

var (
	placeNames  = [...]string{atEdge: "edge", atCluster: "cluster", nowhere: "nobody"}
	resultNames = [...]string{allowed: "allowed", denied: "denied", failed: "error"}
)

// requestCounts has the number of requests under one policy, by place and result.
type requestCounts [len(placeNames)][len(resultNames)]atomic.Int64

// partialSDKInstruments are the SDK's instruments that would miss most of the requests of an edge process, which decides them outside
// the SDK. tkcoord.edge.requests replaces them.
var partialSDKInstruments = []string{
	"tkcoord.edge.spent", "tkcoord.edge.denied", "tkcoord.edge.shadowed", "tkcoord.edge.failed", "tkcoord.edge.concurrency.*",
}

func newEdgeMetrics(isReady func() bool) (*edgeMetrics, error) {
	m := &edgeMetrics{registry: newRegistry()}
	var options []sdkmetric.Option
	for _, name := range partialSDKInstruments {
		drop := sdkmetric.NewView(sdkmetric.Instrument{Name: name}, sdkmetric.Stream{Aggregation: sdkmetric.AggregationDrop{}})
		options = append(options, sdkmetric.WithView(drop))
	}
	var err error
	m.provider, err = newMeterProvider(m.registry, options)
	if err != nil {
		return nil, err
	}
	if err := m.createInstruments(m.meter(), isReady); err != nil {
		return nil, fmt.Errorf("make instruments: %w", err)
	}
	return m, nil
}

func (m *edgeMetrics) meter() metric.Meter { return m.provider.Meter(meterScope) }

func (m *edgeMetrics) createInstruments(meter metric.Meter, isReady func() bool) error {
	_, err := meter.Int64ObservableCounter("tkcoord.edge.requests", metric.WithUnit("{request}"),
		metric.WithDescription("Checks, debits, reservations and calls of Envoy, by the policy that has decided them, by `result`, "+
			"and by `decided_by`: `edge`, `cluster`, or `nobody` after an error or under the fail mode. "+
			"A call of Envoy that the edge passes on as a whole counts under its domain."),
		metric.WithInt64Callback(m.observeRequests))
	if err != nil {
		return err
	}
	_, err = meter.Int64ObservableGauge("tkcoord.edge.ready", metric.WithDescription("1 while /readyz reports the edge as ready."),
		metric.WithInt64Callback(func(_ context.Context, o metric.Int64Observer) error {
			var ready int64
			if isReady() {
				ready = 1
			}
			o.Observe(ready)
			return nil
		}))
	return err
}

func (m *edgeMetrics) observeRequests(_ context.Context, o metric.Int64Observer) error {
	for name, value := range m.byPolicy.Range {
		counts := value.(*requestCounts)
		for place := range counts {
			for result := range counts[place] {
				if result != failed || place == nowhere {
					o.Observe(counts[place][result].Load(), metric.WithAttributes(attribute.String("policy", name.(string)),
						attribute.String("decided_by", placeNames[place]), attribute.String("result", resultNames[result])))
				}
			}
		}
	}
	return nil
}

// countsOf returns the counts of the named policy. Unknown policies, and those beyond maxPolicySeries, share the name "other".
func (m *edgeMetrics) countsOf(policies *catalog.Catalog, name string) *requestCounts {
	counts, ok := m.byPolicy.Load(name)
	if ok {
		return counts.(*requestCounts)
	}
	if policies.Lookup(name) == nil || m.policies.Load() >= maxPolicySeries {
		name = "other"
	}
	counts, ok = m.byPolicy.LoadOrStore(name, new(requestCounts))
	if !ok {
		m.policies.Add(1)
	}
	return counts.(*requestCounts)
}

// countCharge counts r, for which the Decider has returned res and err, unless it is a test or still waits for its turn.
func (m *edgeMetrics) countCharge(policies *catalog.Catalog, r *decide.Request, res *decide.Result, err error) {
	if r.Mode == fsm.ModeTest || res.Turn.IsQueued {
		return
	}
	if err != nil {
		m.countsOf(policies, r.Parts[0].Policy)[nowhere][failed].Add(1)
		return
	}
	binding, place, result := 0, atCluster, denied
	if len(r.Parts) > 1 && r.Mode == fsm.ModeAll {
		binding = r.Join(res.Decisions).Binding
	}
	if res.Failure != nil {
		place = nowhere
	} else if res.IsLocal {
		place = atEdge
	}
	if decide.Admits(&r.Charge, res.Decisions) {
		result = allowed
	}
	m.countsOf(policies, r.Parts[binding].Policy)[place][result].Add(1)
}

// countPassedOn counts a call of Envoy that the edge has passed on, under the name of its domain. res is nil after an error.
func (m *edgeMetrics) countPassedOn(policies *catalog.Catalog, req *envoyv1.RateLimitRequest, res *envoyv1.RateLimitResponse) {
	place, result := atCluster, denied
	if res == nil {
		place, result = nowhere, failed
	} else if res.OverallCode == envoyv1.Code_CODE_OK {
		result = allowed
	}
	m.countsOf(policies, policy.DomainName(req.Domain))[place][result].Add(1)
}
