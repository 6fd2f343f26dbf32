//go:build !race

package server_test

import (
	"fmt"
	"io"
	"net/http"
	"runtime"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

// allocationMargin is by how much a path may exceed its recorded cost. The costs vary by less than half of that between runs.
const allocationMargin = 1.02

// TestAllocationsOfChecks keeps the cost of a check from creeping up. Unlike a time, the number and the size of allocations do not depend
// on the machine. They include those of the client and of the network in memory. If a change needs more, raise the figure knowingly.
// The race detector allocates more, and so is left out.
func TestAllocationsOfChecks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := testcluster.NewCluster(t, batchPolicies+"domains: {d: {exact: {policy: exact}}}", testcluster.WithNodes(1))
		ctx, url, web := t.Context(), c.Leader().APIURL(), c.HTTPClient()
		post := func(path, body string) error {
			res, err := web.Post(url+path, "application/json", strings.NewReader(body))
			if err != nil {
				return err
			}
			defer res.Body.Close()
			if _, err := io.Copy(io.Discard, res.Body); err != nil || res.StatusCode != http.StatusOK {
				return fmt.Errorf("got %s, %w", res.Status, err)
			}
			return nil
		}
		contract, limiter, envoy := throttlekitv1.NewRateLimiterClient(c.Conn()), c.NewEdge().Limiter("exact"), c.EnvoyConn()
		sender := &batchSender{T: t, url: url, web: web}
		sender.decide(checkBody("exact", "k"))
		batch := strings.Join(slices.Repeat([]string{checkBody("exact", "k")}, 32), ",")

		for _, path := range []struct {
			name               string
			allocations, bytes float64
			check              func() error
		}{
			{"gRPC", 234, 22_250, func() error {
				_, err := contract.Check(ctx, &throttlekitv1.CheckRequest{Policy: "exact", Key: "k"})
				return err
			}},
			{"SDK", 152, 17_660, func() error {
				_, err := limiter.Check(ctx, "k", 1)
				return err
			}},
			{"Envoy", 253, 23_290, func() error {
				descriptor := &envoyv1.Descriptor{Entries: []*envoyv1.Entry{{Key: "exact", Value: []byte("k")}}}
				req := &envoyv1.RateLimitRequest{Domain: "d", Descriptors: []*envoyv1.Descriptor{descriptor}}
				return envoy.Invoke(ctx, envoyv1.ShouldRateLimit, req, new(envoyv1.RateLimitResponse))
			}},
			{"HTTP", 217, 24_010, func() error { return post("/v1/check", checkBody("exact", "k")) }},
			{"HTTP, from a lease", 166, 14_210, func() error { return post("/v1/check", checkBody("busy", "k")) }},
			{"HTTP, batch of 32", 1414, 231_930, func() error {
				sender.number++
				const format = `{"sequence": "%s", "epochs": [%q], "number": %d, "nonce": 7, "first_attempt": true, "checks": [%s]}`
				return post("/v1/checks", fmt.Sprintf(format, strings.Repeat("ab", 16), sender.epochs[0], sender.number, batch))
			}},
		} {
			allocations, bytes := measureAllocations(t, path.check)
			t.Logf("%s: %.0f allocations with %.0f bytes", path.name, allocations, bytes)
			if allocations > allocationMargin*path.allocations || bytes > allocationMargin*path.bytes {
				t.Errorf("%s: the recorded cost is %v allocations with %v bytes", path.name, path.allocations, path.bytes)
			}
		}
	})
}

// measureAllocations returns the number and the bytes of the allocations of the whole process for one call of check. It takes the
// lowest of several rounds, because caches that the garbage collector has emptied and work in the background only add to them.
func measureAllocations(t *testing.T, check func() error) (allocations, bytes float64) {
	const rounds, calls = 6, 200
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1)) // Each processor has caches of its own.
	var counts, sizes []uint64
	for range rounds {
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		for range calls {
			if err := check(); err != nil {
				t.Fatal(err)
			}
			time.Sleep(time.Millisecond)
		}
		runtime.ReadMemStats(&after)
		counts, sizes = append(counts, after.Mallocs-before.Mallocs), append(sizes, after.TotalAlloc-before.TotalAlloc)
	}
	return float64(slices.Min(counts)) / calls, float64(slices.Min(sizes)) / calls
}
