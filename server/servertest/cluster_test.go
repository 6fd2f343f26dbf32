package servertest_test

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/server/servertest"
	"google.golang.org/grpc"
)

// withLimit returns a policy file that defines the policy "api". Its windows last a year, so that
// a test on real time does not straddle two of them.
func withLimit(limit int) string {
	return fmt.Sprintf("version: 2\npolicies:\n  api: {strategy: fixedWindow, limit: %d, period: 8760h}\n", limit)
}

// wantAllowed makes n checks of key under the policy "api", and compares how many are allowed.
func wantAllowed(t *testing.T, conn *grpc.ClientConn, key string, n, want int) {
	t.Helper()
	allowed := 0
	for range n {
		res, err := throttlekitv1.NewRateLimiterClient(conn).Check(t.Context(), &throttlekitv1.CheckRequest{Policy: "api", Key: key})
		if err != nil {
			t.Fatal(err)
		}
		if res.Decision.Allowed {
			allowed++
		}
	}
	if allowed != want {
		t.Errorf("%d of %d checks of %q were allowed, want %d", allowed, n, key, want)
	}
}

func TestEveryNodeServes(t *testing.T) {
	for _, nodes := range []int{1, 3, 5} {
		test := func(t *testing.T) {
			cluster := servertest.NewCluster(t, withLimit(nodes), servertest.WithNodes(nodes))
			for _, n := range cluster.Nodes {
				wantAllowed(t, n.Conn(), "k", 1, 1)
			}
			wantAllowed(t, cluster.Conn(), "k", 1, 0)
		}
		t.Run(fmt.Sprintf("nodes=%d/real time", nodes), test)
		t.Run(fmt.Sprintf("nodes=%d/virtual time", nodes), func(t *testing.T) { synctest.Test(t, test) })
	}
}

func TestClustersAreIsolated(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, b := servertest.NewCluster(t, withLimit(1)), servertest.NewCluster(t, withLimit(2))
		wantAllowed(t, a.Conn(), "k", 3, 1)
		wantAllowed(t, b.Conn(), "k", 3, 2)
	})
}

func TestApplyPolicies(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster := servertest.NewCluster(t, "", servertest.WithNodes(3))
		for _, limit := range []int{2, 5} {
			cluster.ApplyPolicies(withLimit(limit))
			for _, n := range cluster.Nodes {
				wantAllowed(t, n.Conn(), fmt.Sprint(n.Name, "/", limit), 10, limit)
			}
		}
	})
}

func TestStateSurvivesRestarts(t *testing.T) {
	for name, stop := range map[string]func(*servertest.Node){"Stop": (*servertest.Node).Stop, "Kill": (*servertest.Node).Kill} {
		for _, nodes := range []int{1, 3} {
			t.Run(fmt.Sprintf("%s/nodes=%d", name, nodes), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					cluster := servertest.NewCluster(t, withLimit(5), servertest.WithNodes(nodes))
					wantAllowed(t, cluster.Conn(), "k", 3, 3)
					for _, n := range cluster.Nodes {
						stop(n)
					}
					for _, n := range cluster.Nodes {
						n.Start()
					}
					wantAllowed(t, cluster.Conn(), "k", 3, 2)
				})
			})
		}
	}
}

func TestConnFailsOver(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster := servertest.NewCluster(t, withLimit(3), servertest.WithNodes(3))
		conn := cluster.Conn()
		for _, n := range cluster.Nodes {
			n.Kill()
			cluster.Leader()
			wantAllowed(t, conn, "k", 1, 1)
			n.Start()
		}
		wantAllowed(t, conn, "k", 1, 0)
	})
}

func TestPartitionAndHeal(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster := servertest.NewCluster(t, withLimit(5))
		limiter := cluster.NewEdge().Limiter("api")
		cluster.Partition()
		if d, err := limiter.Check(t.Context(), "k", 1); d.Allowed || !errors.Is(err, edge.ErrUnavailable) {
			t.Errorf("during the partition: got %+v, %v; want ErrUnavailable", d, err)
		}
		cluster.Heal()
		time.Sleep(15 * time.Second)
		if d, err := limiter.Check(t.Context(), "k", 1); !d.Allowed || err != nil {
			t.Errorf("after the partition: got %+v, %v; want an admission", d, err)
		}
	})
}

func TestRegion(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		root := servertest.NewCluster(t, withLimit(5))
		region := root.NewRegion("eu", servertest.WithNodes(3))
		wantAllowed(t, root.Conn(), "shared", 2, 2)
		wantAllowed(t, region.Conn(), "shared", 10, 3)

		root.ApplyPolicies(withLimit(7))
		wantAllowed(t, region.Conn(), "raised", 10, 7)

		root.Partition()
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		if region.NewEdge().Limiter("api").Allow(ctx, "new", 1) {
			t.Error("the region admitted a request for a new key without its parent")
		}
	})
}

func TestEnvoyConn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		conn := servertest.NewCluster(t, `
domain: shop
descriptors:
  - key: user
    rate_limit: {unit: hour, requests_per_unit: 1}
`).EnvoyConn()
		req := &envoyv1.RateLimitRequest{
			Domain:      "shop",
			Descriptors: []*envoyv1.Descriptor{{Entries: []*envoyv1.Entry{{Key: "user", Value: []byte("alice")}}}},
		}
		for _, want := range []envoyv1.Code{envoyv1.Code_CODE_OK, envoyv1.Code_CODE_OVER_LIMIT} {
			res := new(envoyv1.RateLimitResponse)
			if err := conn.Invoke(t.Context(), envoyv1.ShouldRateLimit, req, res); err != nil || res.OverallCode != want {
				t.Errorf("got %v, %v; want %v", res, err, want)
			}
		}
	})
}

// A fatalRecorder records a call of Fatalf instead of failing the test.
type fatalRecorder struct {
	testing.TB
	message string
}

func (r *fatalRecorder) Fatalf(format string, args ...any) {
	r.message = fmt.Sprintf(format, args...)
	runtime.Goexit()
}

func TestInvalidPoliciesFailTheTest(t *testing.T) {
	recorder := &fatalRecorder{TB: t}
	done := make(chan struct{})
	go func() {
		defer close(done)
		servertest.NewCluster(recorder, withLimit(-1))
	}()
	<-done
	if !strings.Contains(recorder.message, "policies:3") {
		t.Errorf("got the message %q, want one that names line 3", recorder.message)
	}
}
