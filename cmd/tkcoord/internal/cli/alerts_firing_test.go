//go:build faults

package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	otelprom "go.opentelemetry.io/otel/exporters/prometheus"
	sdkmetric "go.opentelemetry.io/otel/sdk/metric"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/security/ca"
	"github.com/tkcoord/tkcoord/internal/security/pki"
	"github.com/tkcoord/tkcoord/internal/testing/faulthook"
)

const watchedPolicies = `version: 2
policies:
  api: {limit: 100000000, period: 365d}
  tight: {strategy: gcra, limit: 1, period: 1h}
  few: {limit: 100, period: 365d, maxKeys: 4}
  trial: {strategy: gcra, limit: 1, period: 1h, shadow: true}
  tenants: {limit: 100, period: 1m, fairShare: true}
  jobs: {concurrency: {limit: 4}}
  credits: {limit: 0, period: never}
`

// A real Prometheus scrapes a cluster whose nodes are restarted one by one. No alert may fire.
// Then faults are injected one after the other, and each must trigger its alert. In the end, every
// panel of the dashboard must have had data.
func TestWatched(t *testing.T) {
	if !*long {
		t.Skip("takes about a minute: run with -long")
	}
	root := installPrometheus(t)
	c := startChildren(t, []string{"a", "b", "c"}, watchedPolicies, "--max-lease-ttl", "2m")
	faults := make(map[*child]*faulthook.File)
	var at []string
	for _, n := range c.nodes {
		faults[n] = faulthook.NewFile(filepath.Join(c.dir, n.name+".faults"))
		// The flags take effect at the restart.
		n.args = append(n.args, "--fault-file", faults[n].Path(), "--envoy", "127.0.0.1:0", "--max-monitor-streams", "5")
		at = append(at, n.at["http"])
	}
	// The first node reads the deny list through a link, so that the test can give it a different list.
	denyList, ownDenyList := filepath.Join(c.dir, pki.DenyListFile), filepath.Join(t.TempDir(), pki.DenyListFile)
	useSharedDenyList := func() {
		link := filepath.Join(t.TempDir(), "link")
		if err := errors.Join(os.Symlink(denyList, link), os.Rename(link, ownDenyList)); err != nil {
			t.Fatal(err)
		}
	}
	replaceFile(t, denyList)
	useSharedDenyList()
	c.nodes[0].args = append(c.nodes[0].args, "--tls-deny-list", ownDenyList)
	admin := newAdmins(t, c)
	edges := useCluster(t, c)
	w := startPrometheus(t, root, at, edges)

	for _, n := range c.nodes {
		n.signal(syscall.SIGTERM)
		n.wait()
		n.start()
		within(t, n.name+" is ready again", n.ready)
	}
	within(t, "no alert waits to fire", func() bool {
		return len(w.query(`tkcoord_node_ready == 1`)) == len(c.nodes) && len(w.query(`ALERTS{alertstate="pending"}`)) == 0
	})
	if fired := w.fired(); len(fired) > 0 {
		t.Errorf("%v fired while nodes were restarted one by one", fired)
	}

	setMaxStateSize(t, admin.clients["c"], 16<<40)
	replaceFile(t, ownDenyList, fileOf(t, "eve", "name eve\n"))
	w.expect("TkcoordMemoryLow", "TkcoordFileDiffers")
	useSharedDenyList()

	a, b := c.nodes[0], c.nodes[1]
	// Two of the three clocks are late, so their median is late too.
	change(t, faults[a], func(f *faulthook.Faults) { f.WallOffsetMS = -10_000 })
	change(t, faults[b], func(f *faulthook.Faults) { f.WallOffsetMS, f.StoreDelayMS = -10_000, 150 })
	r := ca.Request{Dir: c.dir, Cluster: "e2e", Name: "c", Validity: time.Hour}
	if _, err := ca.IssueNode(r); err != nil {
		t.Fatal(err)
	}
	overreportUsage(t, c)
	saveSnapshot(t, admin.clients["c"]) // the only backup, which then ages
	sendForbiddenCalls(t, c)
	stopMistakes := sendMistakenRequests(t, c)
	stopPlaintext := sendPlaintext(t, a.at["grpc"], a.at["envoy"])
	exhaustBounds(t, c, admin.clients["c"])
	replaceFile(t, denyList, fileOf(t, "malformed", "nmae eve\n"))
	w.expect("TkcoordWallClock", "TkcoordAlarm", "TkcoordSlowDisk", "TkcoordCertificateExpiring", "TkcoordLimitExceeded",
		"TkcoordBackupOld", "TkcoordStateFull", "TkcoordAccessRefused", "TkcoordNearlySpent", "TkcoordKeysNearlyFull",
		"TkcoordFileInvalid", "TkcoordBoundNearlyFull", "TkcoordBoundReached", "TkcoordEnvoyRefused", "TkcoordHandshakesFailing",
		"TkcoordEnvoyNotLimited", "TkcoordUnexpectedDenials", "TkcoordShadowDenials", "TkcoordCallerCertificateExpiring")
	stopPlaintext()
	stopMistakes()
	replaceFile(t, denyList) // empty, so that nodes can start again
	region := addRegion(t, c, w)
	region.kill()
	w.expect("TkcoordRegionSilent", "TkcoordClusterDown") // The first is the root's alert, and the second the region's.
	for _, f := range faults {
		change(t, f, func(f *faulthook.Faults) { f.StoreDelayMS = 150 })
	}
	stopFlood := floodWithChecks(t, c)
	w.expect("TkcoordOverloaded")
	stopFlood()
	for _, f := range faults {
		change(t, f, func(f *faulthook.Faults) { *f = faulthook.Faults{} })
	}

	var dead *child
	for round := range 4 { // the last one stays dead
		if dead != nil {
			dead.args = append(dead.args, "--parent", "127.0.0.1:1") // superfluous, because the cluster is a root
			dead.args = append(dead.args, "--journal", "/dev/full")
			dead.start()
			c.waitReady(t)
			if round == 1 {
				w.expect("TkcoordParentMismatch", "TkcoordJournalIncomplete")
			}
		}
		dead = c.named(t, admin.leader(t))
		dead.kill()
		within(t, "another node leads", func() bool {
			return slices.ContainsFunc(c.nodes, func(n *child) bool { return n != dead && n.leads() })
		})
	}
	work, stop := context.WithCancel(t.Context())
	var running sync.WaitGroup
	running.Go(func() { admin.swap(work) })
	w.expect("TkcoordLeaderChanges")
	stop()
	running.Wait()
	w.expect("TkcoordVoterMissing")

	dead.args = append(dead.args, "--disk-reserve", "1000TiB") // more than its disk has
	// NB: the node may take longer to become ready than the shortened alerts wait.
	dead.start()
	tkcoord(t, "operator", "member", "remove", dead.name, "--yes", "--addr", strings.Join(c.addresses(), ","),
		"--tls-ca", c.tls.CA, "--tls-cert", c.tls.Cert, "--tls-key", c.tls.Key).wants(t, exitDone, "")
	w.expect("TkcoordNodeUnhealthy", "TkcoordDiskSpaceLow")
	killed := c.nodes[slices.IndexFunc(c.nodes, func(n *child) bool { return n != dead })] // Two nodes were left.
	killed.kill()
	region.start() // Its parent has no quorum now.
	w.expect("TkcoordParentUnreachable")
	within(t, "the root is reported as down", func() bool {
		return len(w.query(`ALERTS{alertname="TkcoordClusterDown", job="tkcoord", alertstate="firing"}`)) > 0
	})
	last := c.nodes[slices.IndexFunc(c.nodes, func(n *child) bool { return n != dead && n != killed })]
	last.kill()
	tkcoord(t, "operator", "recover", "--data", filepath.Join(c.dir, last.name), "--choose", "safety", "--force",
		"--replaces-generation", "1", "--yes").wants(t, exitDone, "(?s).*")
	denied := []string{"name edge"} // The edge must stay away from a cluster that works.
	replaceFile(t, denyList, fileOf(t, "edge", denied[0]+"\n"))
	last.start()
	w.expect("TkcoordRecoveryHold", "TkcoordEdgeDisconnected")
	breakPolicyFile(t, w)
	w.expect("TkcoordPolicyFileRefused")
	for _, a := range readAlerts(t) {
		if !slices.Contains(w.fired(), a.Alert) {
			t.Errorf("no fault makes %s fire", a.Alert)
		}
	}
	w.checkPanels()
}

// breakPolicyFile starts a standalone node, which Prometheus scrapes in place of the region, and puts a typo into its policy file.
func breakPolicyFile(t *testing.T, w *watcher) {
	t.Helper()
	n := newStandalone(t, "policies: {api: {limit: 1, period: 1m}}", "--insecure") // Prometheus has no token.
	n.startReady()
	n.reload("policies: {api: {limt: 1, period: 1m}}", "limt")
	replaceFile(t, filepath.Join(w.dir, "region.json"), fileOf(t, "targets", `[{"targets": ["`+n.at["http"]+`"]}]`))
}

// sendPlaintext keeps sending plaintext to listeners with TLS, until the returned function is called.
func sendPlaintext(t *testing.T, addresses ...string) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	for _, address := range addresses {
		running.Go(func() {
			for ctx.Err() == nil {
				if conn, err := net.Dial("tcp", address); err == nil {
					_, _ = io.WriteString(conn, "PRI * HTTP/2.0\r\n")
					_ = conn.Close()
				}
				time.Sleep(200 * time.Millisecond)
			}
		})
	}
	return func() {
		cancel()
		running.Wait()
	}
}

// floodWithChecks keeps more large checks in flight than a cluster with slow disks can serve, until
// the returned function is called.
func floodWithChecks(t *testing.T, c *children) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	client := throttlekitv1.NewRateLimiterClient(c.dial(t)[0])
	req := &throttlekitv1.CheckManyRequest{Policy: "api", Keys: make([]string, 4096)}
	var running sync.WaitGroup
	for range 64 {
		running.Go(func() {
			for ctx.Err() == nil {
				if _, err := client.CheckMany(ctx, req); err != nil {
					time.Sleep(100 * time.Millisecond)
				}
			}
		})
	}
	return func() {
		cancel()
		running.Wait()
	}
}

// expect waits until the named alerts fire. They must not have fired before the previous call
// returned, because their faults were injected after that.
func (w *watcher) expect(names ...string) {
	w.t.Helper()
	begin := time.Now()
	for _, n := range names {
		if slices.Contains(w.before, n) {
			w.t.Errorf("%s fired before its fault was there", n)
		}
		within(w.t, n+" fires", func() bool { return slices.Contains(w.fired(), n) })
		w.t.Logf("%s after %v", n, time.Since(begin).Round(time.Second))
	}
	w.before = w.fired()
}

func change(t testing.TB, f *faulthook.File, edit func(*faulthook.Faults)) {
	t.Helper()
	if err := f.Change(edit); err != nil {
		t.Fatal(err)
	}
}

// leads reports whether the node considers itself the leader.
func (c *child) leads() bool {
	_, body := httpGet(c.t, c.at["http"], "/metrics")
	return strings.Contains(body, "\ntkcoord_raft_leading 1\n")
}

// swap transfers leadership between the nodes until ctx is done.
func (a *admins) swap(ctx context.Context) {
	for ctx.Err() == nil {
		for _, c := range a.clients {
			call, cancel := context.WithTimeout(ctx, time.Second)
			// succeeds only at the leader
			_, _ = c.TransferLeadership(call, &tkcoordv1.TransferLeadershipRequest{})
			cancel()
		}
		time.Sleep(300 * time.Millisecond) // so that Prometheus sees each change
	}
}

// useCluster sends traffic from an edge and directly to each node until the test ends. It returns
// the address of the edge's metrics.
func useCluster(t *testing.T, c *children) string {
	t.Helper()
	reg := prometheus.NewRegistry()
	exporter, err := otelprom.New(otelprom.WithRegisterer(reg), otelprom.WithoutScopeInfo(), otelprom.WithoutTargetInfo())
	if err != nil {
		t.Fatal(err)
	}
	shown := httptest.NewServer(promhttp.HandlerFor(reg, promhttp.HandlerOpts{}))
	t.Cleanup(shown.Close)
	cfg := edge.DefaultConfig()
	cfg.Meter = sdkmetric.NewMeterProvider(sdkmetric.WithReader(exporter)).Meter("edge")
	e := openEdge(t, c, "edge", newAdmissions(), cfg)
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	t.Cleanup(func() {
		cancel()
		running.Wait()
	})
	running.Go(func() {
		for ctx.Err() == nil {
			e.Limiter("api").TryAllow("k", 1)
			time.Sleep(5 * time.Millisecond)
		}
	})
	for _, conn := range c.dial(t) {
		client := throttlekitv1.NewRateLimiterClient(conn)
		running.Go(func() {
			for ctx.Err() == nil { // NB: errors are expected, because nodes are killed.
				call, cancel := context.WithTimeout(ctx, time.Second)
				_, _ = client.Check(call, &throttlekitv1.CheckRequest{Policy: "tight", Key: "k", Cost: 1})
				_, _ = client.Check(call, &throttlekitv1.CheckRequest{Policy: "nobody", Key: "k", Cost: 1})
				_, _ = client.Admit(call, &throttlekitv1.AdmitRequest{Policy: "jobs"})
				cancel()
				time.Sleep(50 * time.Millisecond)
			}
		})
	}
	return strings.TrimPrefix(shown.URL, "http://")
}

// sendForbiddenCalls makes a caller with the reader role try to remove a node until the test ends.
func sendForbiddenCalls(t *testing.T, c *children) {
	t.Helper()
	reader, err := ca.IssueClient(ca.Request{Dir: c.dir, Cluster: "e2e", Name: "reader", Role: access.Reader, Validity: time.Hour})
	if err != nil {
		t.Fatal(err)
	}
	client := tkcoordv1.NewAdminClient(dialTLS(t, c.nodes[2].at["grpc"], clientTLS(t, reader)))
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	running.Go(func() {
		for ctx.Err() == nil {
			if _, err := client.RemoveMember(ctx, &tkcoordv1.RemoveMemberRequest{NodeId: "a"}); err == nil {
				t.Error("a reader removed a node")
			}
			time.Sleep(100 * time.Millisecond)
		}
	})
	t.Cleanup(func() {
		cancel()
		running.Wait()
	})
}

func setMaxStateSize(t *testing.T, admin tkcoordv1.AdminClient, bytes int64) {
	t.Helper()
	var err error
	within(t, "a leader responds to the change of the maximum state size", func() bool {
		_, err = admin.SetBounds(t.Context(), &tkcoordv1.SetBoundsRequest{MaxStateBytes: bytes})
		return !isLeaderMissed(err)
	})
	if err != nil {
		t.Fatal(err)
	}
}

// exhaustBounds opens as many streams that watch denials as a caller may. It also lowers the maximum state size, and takes tickets until
// one is refused.
func exhaustBounds(t *testing.T, c *children, admin tkcoordv1.AdminClient) {
	t.Helper()
	monitor := throttlekitv1.NewMonitorClient(c.dial(t)[2])
	for range 4 {
		if _, err := monitor.Watch(t.Context(), &throttlekitv1.WatchRequest{}); err != nil {
			t.Fatal(err)
		}
	}
	setMaxStateSize(t, admin, 1<<20)
	client := tkcoordv1.NewEdgeClient(c.dial(t)[2])
	req := &tkcoordv1.AcquireRequest{EdgeId: "greedy", Policy: "jobs", Ticket: make([]byte, 16), N: 1, TtlMs: 30_000, Wait: true}
	within(t, "a ticket is refused", func() bool {
		req.Ticket[0]++
		_, err := client.Acquire(t.Context(), req)
		return reason.Of(err) == reason.Exhausted
	})
}

// overreportUsage makes an edge report more usage than it was granted, and lease every credit of the maximum
// number of keys of a policy.
func overreportUsage(t testing.TB, c *children) {
	t.Helper()
	client := tkcoordv1.NewEdgeClient(c.dial(t)[2])
	req := &tkcoordv1.ExchangeRequest{
		EdgeId: "liar", Incarnation: 1, LeaseRequests: []*tkcoordv1.LeaseRequest{{Policy: "api", Key: "lie", Need: 1, Want: 1}},
	}
	for i := range 4 {
		req.LeaseRequests = append(req.LeaseRequests, &tkcoordv1.LeaseRequest{Policy: "few", Key: fmt.Sprint(i), Need: 100, Want: 100})
	}
	for req.Seq = 1; req.Seq <= 2; req.Seq++ {
		within(t, "an edge is answered", func() bool {
			res, err := client.Exchange(t.Context(), req)
			if err != nil {
				return false
			}
			req.Session = res.Session
			for i, a := range res.LeaseResponses {
				req.LeaseRequests[i].WindowStartMs = a.WindowStartMs
			}
			for _, r := range req.LeaseRequests {
				r.Used = r.Want
			}
			req.LeaseRequests[0].Used = 200_000_000
			return true
		})
	}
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
