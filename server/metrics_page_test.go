package server_test

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.opentelemetry.io/otel/metric"
	"go.opentelemetry.io/otel/metric/noop"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/security/ca"
	"github.com/tkcoord/tkcoord/internal/security/pki"
	"github.com/tkcoord/tkcoord/internal/testing/docpage"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/envoy"
	"github.com/tkcoord/tkcoord/server/guard"
	"github.com/tkcoord/tkcoord/server/monitor"
	"github.com/tkcoord/tkcoord/transport/store"
)

const metricsPage = "../docs/reference/metrics.md"

var update = flag.Bool("update", false, "rewrite the tables of "+metricsPage)

const observedPolicies = `version: 2
policies:
  api: {strategy: fixedWindow, limit: 4, maxKeys: 100, period: 720h, fallback: {limit: 2, period: 1m}}
  global: {strategy: fixedWindow, limit: 9, period: 1m, leasing: {}, fleetLeases: true, failOpen: false}
  jobs:
    concurrency: {limit: 1}
  tokens:
    limit: 1000
    period: 1h
    overdraft: true
  tenants:
    limit: 10
    period: 1h
    fairShare: true
`

// docs/reference/metrics.md lists exactly the metrics that the code creates, with the type, unit and
// description of each instrument, and with the name and labels that Prometheus sees.
func TestMetricsPage(t *testing.T) {
	t.Parallel()
	node := newInstruments(noop.Meter{})
	rec, err := monitor.NewRecorder(nil, node)
	if err != nil || rec == nil {
		t.Fatal(err)
	}
	if err := server.CreateInstruments(node); err != nil {
		t.Fatal(err)
	}
	reg := prometheus.NewRegistry()
	meters, err := server.NewMeterProvider(reg)
	if err != nil {
		t.Fatal(err)
	}
	edges := newInstruments(meters.Meter("edge"))
	envoys := newInstruments(meters.Meter("envoy"))
	forEnvoys, err := envoy.NewServer(envoy.Config{Tap: new(guard.Guard).Tap, Registrar: new(guard.Guard).Registrar, Meter: envoys})
	if err != nil {
		t.Fatal(err)
	}
	defer forEnvoys.Drain()
	processes := newInstruments(meters.Meter("edge process"))
	if err := server.CreateEdgeInstruments(processes); err != nil {
		t.Fatal(err)
	}
	authority := newAuthority(t)
	c := testcluster.NewCluster(t, observedPolicies, testcluster.WithServerConfig(func(cfg *server.Config) {
		cfg.Node.TLS = nodeTLS(t, authority, cfg.Node.ID, cfg.Node.Cluster)
		cfg.Node.OpenDisk = store.OpenFiles // a log in memory has no disk metrics
	}), testcluster.WithJournal())
	generateTraffic(t, c, edges)
	waitForAdmission(t, c.Nodes[0].Server().Guard().Gate())
	certifiedEdge(t, authority, edges)
	ofRegion := labelsOfRegion(t, c.NewRegion("eu"))
	seen, seenByEdges := labelsOf(t, c.Nodes[0].Server().Gatherer()), labelsOf(t, reg)
	maps.Copy(ofRegion, labelsOfExpiringCaller(t, authority))
	for name, s := range ofRegion {
		if _, has := seen[name]; !has {
			seen[name] = s
		}
	}
	docpage.CheckParts(t, metricsPage, map[string]string{
		"contract":        node.table(t, "throttlekit.", seen),
		"contract-series": seriesTable(monitor.AllSeries),
		"node":            node.table(t, "tkcoord.", seen),
		"envoy":           envoys.table(t, "tkcoord.envoy.", seenByEdges),
		"edge":            edges.table(t, "tkcoord.edge.", seenByEdges),
		"edge-process":    processes.table(t, "tkcoord.edge.", seenByEdges),
	}, *update)
	for name := range node.made {
		if !strings.HasPrefix(name, "throttlekit.") && !strings.HasPrefix(name, "tkcoord.") {
			t.Errorf("%s is in neither namespace", name)
		}
	}
}

// labelsOfRegion is like labelsOf for the only node of a region, once that node has exchanged with its parent.
func labelsOfRegion(t *testing.T, region *testcluster.Cluster) (all map[string]shown) {
	t.Helper()
	for tick := time.Tick(100 * time.Millisecond); all["tkcoord_parent_round_trip_milliseconds"].name == ""; {
		<-tick
		all = labelsOf(t, region.Nodes[0].Server().Gatherer())
	}
	return all
}

// generateTraffic exercises a node and an edge, so that each of their metrics has a value.
func generateTraffic(t *testing.T, c *testcluster.Cluster, m metric.Meter) {
	t.Helper()
	conn := c.Conn()
	limiter := throttlekitv1.NewRateLimiterClient(conn)
	for range 5 {
		if _, err := limiter.Check(t.Context(), &throttlekitv1.CheckRequest{Policy: "api", Key: "k"}); err != nil {
			t.Fatal(err)
		}
	}
	for range 2 {
		res, err := limiter.Admit(t.Context(), &throttlekitv1.AdmitRequest{Policy: "jobs"})
		if err != nil {
			t.Fatal(err)
		}
		if res.LeaseId == "" {
			continue
		}
		defer func() { // Releasing a slot produces the first round-trip sample.
			if _, err := limiter.Release(t.Context(), &throttlekitv1.ReleaseRequest{LeaseId: res.LeaseId}); err != nil {
				t.Fatal(err)
			}
		}()
	}
	// This request joins the queue of the exhausted key, and is then withdrawn.
	waiting := &tkcoordv1.ChargeRequest{Parts: []*tkcoordv1.ChargePart{{Policy: "api", Key: "k", Cost: 1}}, PollMs: new(int64)}
	for range 5 { // On a busy machine, its place may expire first.
		for _, wait := range []time.Duration{1000 * time.Hour, 0} {
			waiting.WaitMs = new(wait.Milliseconds())
			res, err := tkcoordv1.NewChargesClient(conn).Charge(t.Context(), waiting)
			if err != nil {
				t.Fatal(err)
			}
			waiting.ArrivalUs = res.Wait.GetArrivalUs()
		}
	}
	saveSnapshot(t, tkcoordv1.NewAdminClient(conn))
	cfg := c.EdgeConfig()
	cfg.Meter = m
	cfg.AttemptTimeout, cfg.UnavailableAfter = time.Minute, time.Minute // The test runs on real time, perhaps on a busy machine.
	e, err := edge.Open(t.Context(), cfg)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = e.Close() })
	if _, err := e.ConcurrencyLimiter("jobs", edge.ConcurrencyOptions{}); err != nil {
		t.Fatal(err)
	}
	if _, err := e.Limiter("api").Check(t.Context(), "edge's", 1); err != nil {
		t.Fatal(err)
	}
}

// newAuthority creates a certificate authority and returns its directory.
func newAuthority(t testing.TB) string {
	t.Helper()
	dir := t.TempDir()
	if err := ca.Create(dir, time.Hour); err != nil {
		t.Fatal(err)
	}
	return dir
}

// nodeTLS issues and loads the certificate of a node.
func nodeTLS(t testing.TB, authority, id, cluster string) *pki.TLS {
	t.Helper()
	files, err := ca.IssueNode(ca.Request{Dir: authority, Cluster: cluster, Name: id, Validity: time.Hour})
	if err != nil {
		t.Fatal(err)
	}
	tls, err := files.OpenNode(access.NodeName(id, cluster), slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	return tls
}

// labelsOfExpiringCaller returns the labels of the certificate metrics of a node that has a caller whose
// certificate ends soon. The callers of the test's cluster have no certificates.
func labelsOfExpiringCaller(t *testing.T, authority string) map[string]shown {
	reg := prometheus.NewRegistry()
	meters, err := server.NewMeterProvider(reg)
	if err == nil {
		err = server.WatchCertificates(meters.Meter("node"), nodeTLS(t, authority, "other", "test"), func() []*tkcoordv1.ExpiringCaller {
			return []*tkcoordv1.ExpiringCaller{{Name: "shop", Role: "client"}}
		})
	}
	if err != nil {
		t.Fatal(err)
	}
	return labelsOf(t, reg)
}

// certifiedEdge opens an edge with a certificate, so that the edge's certificate metrics have
// values.
func certifiedEdge(t testing.TB, authority string, m metric.Meter) {
	t.Helper()
	files, err := ca.IssueClient(ca.Request{Dir: authority, Cluster: "test", Name: "edge", Validity: time.Hour})
	if err != nil {
		t.Fatal(err)
	}
	cfg := edge.DefaultConfig()
	cfg.Addresses, cfg.Meter, cfg.TLSFiles = []string{"127.0.0.1:1"}, m, edge.TLSFiles(files)
	cfg.Logger = slog.New(slog.DiscardHandler)
	e, err := edge.Open(t.Context(), cfg)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = e.Close() })
}

// saveSnapshot reads a snapshot to its end.
func saveSnapshot(t testing.TB, admin tkcoordv1.AdminClient) {
	t.Helper()
	stream, err := admin.SaveSnapshot(t.Context(), &tkcoordv1.SaveSnapshotRequest{})
	for err == nil {
		_, err = stream.Recv()
	}
	if !errors.Is(err, io.EOF) {
		t.Fatal(err)
	}
}

// instruments is a meter that records which instruments are created with it.
type instruments struct {
	metric.Meter
	made map[string]instrument
}

type instrument struct{ kind, unit, text string }

func newInstruments(m metric.Meter) *instruments {
	return &instruments{Meter: m, made: make(map[string]instrument)}
}

func (r *instruments) note(name, kind, unit, text string) {
	r.made[name] = instrument{kind, unit, text}
}

func (r *instruments) Int64Counter(name string, o ...metric.Int64CounterOption) (metric.Int64Counter, error) {
	c := metric.NewInt64CounterConfig(o...)
	r.note(name, "counter", c.Unit(), c.Description())
	return r.Meter.Int64Counter(name, o...)
}

func (r *instruments) Int64Histogram(name string, o ...metric.Int64HistogramOption) (metric.Int64Histogram, error) {
	c := metric.NewInt64HistogramConfig(o...)
	r.note(name, "histogram", c.Unit(), c.Description())
	return r.Meter.Int64Histogram(name, o...)
}

func (r *instruments) Float64Histogram(name string, o ...metric.Float64HistogramOption) (metric.Float64Histogram, error) {
	c := metric.NewFloat64HistogramConfig(o...)
	r.note(name, "histogram", c.Unit(), c.Description())
	return r.Meter.Float64Histogram(name, o...)
}

func (r *instruments) Int64ObservableCounter(name string, o ...metric.Int64ObservableCounterOption) (metric.Int64ObservableCounter, error) {
	c := metric.NewInt64ObservableCounterConfig(o...)
	r.note(name, "counter", c.Unit(), c.Description())
	return r.Meter.Int64ObservableCounter(name, o...)
}

func (r *instruments) Int64ObservableGauge(name string, o ...metric.Int64ObservableGaugeOption) (metric.Int64ObservableGauge, error) {
	c := metric.NewInt64ObservableGaugeConfig(o...)
	r.note(name, "gauge", c.Unit(), c.Description())
	return r.Meter.Int64ObservableGauge(name, o...)
}

// A shown is the name and the labels of a metric in Prometheus.
type shown struct {
	name   string
	labels []string
}

// labelsOf returns the metrics that g gathers, by their Prometheus names.
func labelsOf(t *testing.T, g prometheus.Gatherer) map[string]shown {
	t.Helper()
	families, err := g.Gather()
	if err != nil {
		t.Fatal(err)
	}
	all := make(map[string]shown)
	for _, f := range families {
		s := shown{name: f.GetName()}
		for _, m := range f.Metric {
			for _, l := range m.Label {
				s.labels = append(s.labels, "`"+l.GetName()+"`")
			}
		}
		slices.Sort(s.labels)
		s.labels = slices.Compact(s.labels)
		all[s.name] = s
	}
	return all
}

// table lists the instruments of a namespace as the page does.
func (r *instruments) table(t *testing.T, prefix string, seen map[string]shown) string {
	t.Helper()
	var names []string
	for n := range r.made {
		if strings.HasPrefix(n, prefix) {
			names = append(names, n)
		}
	}
	slices.Sort(names)
	var b strings.Builder
	b.WriteString("| metric | in Prometheus | type | unit | labels | meaning |\n|---|---|---|---|---|---|\n")
	for _, n := range names {
		i := r.made[n]
		base := strings.ReplaceAll(n, ".", "_")
		var s shown
		for _, suffix := range []string{"", "_total", "_seconds", "_milliseconds", "_bytes", "_ratio"} {
			if found, ok := seen[base+suffix]; ok {
				s = found
			}
		}
		if s.name == "" {
			t.Errorf("Prometheus shows nothing of %s", n)
		}
		fmt.Fprintf(&b, "| `%s` | `%s` | %s | %s | %s | %s |\n",
			n, s.name, i.kind, cmp.Or(i.unit, "-"), cmp.Or(strings.Join(s.labels, ", "), "-"), i.text)
	}
	return b.String()
}

func seriesTable(all []monitor.Series) string {
	var b strings.Builder
	b.WriteString("| series | type | labels | meaning |\n|---|---|---|---|\n")
	for _, s := range all {
		fmt.Fprintf(&b, "| `%s` | %s | `%s` | %s |\n", s.Name, s.Type, strings.Join(s.Labels, "`, `"), s.Help)
	}
	return b.String()
}

// waitForAdmission holds calls in a gate until one has to wait.
func waitForAdmission(t *testing.T, gate *admission.Gate) {
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	for {
		ticket, err := gate.Enqueue(ctx, admission.Request{Caller: "test", Weight: admission.CallWeight})
		if err != nil {
			t.Fatal(err)
		}
		defer ticket.Done()
		if ticket.Queued() {
			cancel()
			_ = ticket.Wait(ctx) // The wait is recorded whatever its result.
			return
		}
	}
}
