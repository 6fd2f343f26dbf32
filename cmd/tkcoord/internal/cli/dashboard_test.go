//go:build faults

package cli

import (
	"context"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/security/ca"
)

// checkPanels checks that each query of the dashboard has had a result, for the cluster or its region.
func (w *watcher) checkPanels() {
	w.t.Helper()
	variables := strings.NewReplacer("$__rate_interval", "10s", `job="$job"`, `job=~"tkcoord|region"`, "$policy", ".*")
	for _, p := range allPanels(w.t) {
		for _, target := range p.Targets {
			if q := variables.Replace(target.Expr); len(w.query("count_over_time(("+q+")[15m:1s])")) == 0 {
				w.t.Errorf("panel %q has never had data: %s", p.Title, q)
			}
		}
	}
}

// addRegion starts a region of one node below c, and waits until Prometheus has scraped it a few times.
func addRegion(t *testing.T, c *children, w *watcher) *child {
	t.Helper()
	request := ca.Request{Dir: c.dir, Cluster: "eu", Name: "eu-1", Validity: validity}
	node, err := ca.IssueNode(request)
	if err != nil {
		t.Fatal(err)
	}
	request.Name, request.Role = "eva", access.Operator
	operator, err := ca.IssueClient(request)
	if err != nil {
		t.Fatal(err)
	}
	parent := strings.Join(c.addresses(), ",")
	tkcoord(t, "region", "add", "eu", "--addr", parent, "--tls-ca", c.tls.CA, "--tls-cert", c.tls.Cert, "--tls-key", c.tls.Key).
		wants(t, exitDone, "(?s).*")
	region := &child{t: t, name: "eu-1", args: []string{
		"--cluster", "eu", "--data", t.TempDir(), "--parent", parent, "--tls-ca", node.CA, "--tls-cert", node.Cert, "--tls-key", node.Key,
	}}
	region.start()
	t.Cleanup(region.kill)
	tkcoord(t, "init", region.at["grpc"], "--tls-ca", operator.CA, "--tls-cert", operator.Cert, "--tls-key", operator.Key).
		wants(t, exitDone, "")
	within(t, "the region is ready", region.ready)
	targets := `[{"targets": ["` + region.at["http"] + `"]}]`
	if err := os.WriteFile(filepath.Join(w.dir, "region.json"), []byte(targets), 0o644); err != nil {
		t.Fatal(err)
	}
	within(t, "Prometheus scrapes the region", func() bool {
		return len(w.query(`count_over_time(tkcoord_parent_round_trip_milliseconds{job="region"}[1m]) > 2`)) > 0
	})
	return region
}

// sendMistakenRequests keeps sending a cost that exceeds the limit, more requests than a policy in
// shadow mode would allow, and calls of Envoy for an unknown domain, until the returned function is called.
func sendMistakenRequests(t *testing.T, c *children) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	limiter := throttlekitv1.NewRateLimiterClient(c.dial(t)[2])
	envoy := dialTLS(t, c.nodes[2].at["envoy"], clientTLS(t, c.tls))
	typo := &envoyv1.RateLimitRequest{Domain: "typo", Descriptors: []*envoyv1.Descriptor{{Entries: []*envoyv1.Entry{{Key: "user"}}}}}
	var running sync.WaitGroup
	running.Go(func() {
		for ctx.Err() == nil { // The alerts tell whether the calls arrive.
			_, _ = limiter.Check(ctx, &throttlekitv1.CheckRequest{Policy: "tight", Key: "large", Cost: 5})
			_, _ = limiter.Check(ctx, &throttlekitv1.CheckRequest{Policy: "trial", Key: "k", Cost: 1})
			_ = envoy.Invoke(ctx, envoyv1.ShouldRateLimit, typo, &envoyv1.RateLimitResponse{})
			time.Sleep(100 * time.Millisecond)
		}
	})
	return func() {
		cancel()
		running.Wait()
	}
}
