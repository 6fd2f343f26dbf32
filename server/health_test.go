package server_test

import (
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/health"
	"github.com/tkcoord/tkcoord/internal/testing/memnet"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/server/service"
	"github.com/tkcoord/tkcoord/transport/store"
)

const healthPolicies = `version: 2
policies:
  daily: {limit: 3, period: day}
  trial: {limit: 3, period: day, shadow: true}
  leased: {limit: 1000000, period: day, leasing: {batch: 1000}}
domains: {shop: {daily: {policy: daily}}}
`

// metricsPort is the port at which withProbes makes the nodes serve /readyz.
const metricsPort = "7703"

func withProbes() testcluster.Option {
	return testcluster.WithServerConfig(func(cfg *server.Config) {
		cfg.HTTPAddress = strings.Replace(cfg.GRPCAddress, grpcPort, metricsPort, 1)
	})
}

// askHTTP sends a request with a JSON body, or a GET if body is empty, and returns the response with its text.
func askHTTP(t *testing.T, c *testcluster.Cluster, url, body string) (*http.Response, string) {
	t.Helper()
	method := map[bool]string{true: http.MethodGet, false: http.MethodPost}[body == ""]
	req, err := http.NewRequestWithContext(t.Context(), method, url, strings.NewReader(body))
	if err != nil {
		t.Fatal(err)
	}
	req.Header.Set("X-Forwarded-For", "203.0.113.1")
	res, err := c.HTTPClient().Do(req)
	if err != nil {
		t.Fatal(err)
	}
	defer res.Body.Close()
	text, err := io.ReadAll(res.Body)
	if err != nil {
		t.Fatal(err)
	}
	return res, string(text)
}

// isReady returns whether a node is ready, and the text of /readyz. It fails the test unless the gRPC
// health service, the status and the metric behind the dashboard's "Ready nodes" say the same.
func isReady(t *testing.T, c *testcluster.Cluster, n *testcluster.Node) (bool, string) {
	t.Helper()
	res, text := askHTTP(t, c, strings.Replace(n.APIURL(), "7705", metricsPort, 1)+"/readyz", "")
	ready := res.StatusCode == http.StatusOK
	conn := n.Conn()
	probed, err := grpc_health_v1.NewHealthClient(conn).Check(t.Context(), &grpc_health_v1.HealthCheckRequest{})
	if err != nil || (probed.Status == grpc_health_v1.HealthCheckResponse_SERVING) != ready {
		t.Errorf("%s: /readyz says %q, and gRPC %v, %v", n.Name, text, probed, err)
	}
	s, err := tkcoordv1.NewAdminClient(conn).Status(t.Context(), &tkcoordv1.StatusRequest{})
	if err != nil || s.Ready != ready {
		t.Errorf("%s: /readyz says %q, and the status %v, %v", n.Name, text, s, err)
	}
	if gauge := metricOf(t, n, "tkcoord_node_ready"); (gauge == 1) != ready {
		t.Errorf("%s: /readyz says %q, and the metric %v", n.Name, text, gauge)
	}
	return ready, text
}

// metricOf returns the value of a node's gauge or counter that has no labels.
func metricOf(t *testing.T, n *testcluster.Node, name string) float64 {
	t.Helper()
	families, err := n.Server().Gatherer().Gather()
	for _, f := range families {
		if f.GetName() == name {
			return f.Metric[0].GetGauge().GetValue() + f.Metric[0].GetCounter().GetValue()
		}
	}
	t.Fatalf("%s has no metric %s: %v", n.Name, name, err)
	return 0
}

// wantAlwaysReady checks for ten seconds that the nodes are ready.
func wantAlwaysReady(t *testing.T, nodes ...*testcluster.Node) {
	t.Helper()
	for range 200 {
		for _, n := range nodes {
			if report := n.Server().Services().ServiceHealth(); !report.IsReady() {
				t.Fatalf("%s is not ready: %s", n.Name, report.Explain())
			}
		}
		time.Sleep(50 * time.Millisecond)
	}
}

func TestNodeThatIsCutOffIsNotReady(t *testing.T) {
	t.Parallel()
	roles := map[string]func(*testcluster.Cluster) *testcluster.Node{"leader": (*testcluster.Cluster).Leader, "follower": followerOf}
	for role, pick := range roles {
		t.Run(role, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := testcluster.NewCluster(t, healthPolicies, testcluster.WithNodes(3), withProbes())
				n := pick(c)
				n.Isolate()
				// The others may have to elect a leader, which must not make them unready.
				wantAlwaysReady(t, slices.DeleteFunc(slices.Clone(c.Nodes), func(other *testcluster.Node) bool { return other == n })...)
				if ready, text := isReady(t, c, n); ready || !strings.Contains(text, "it has had no leader for") {
					t.Errorf("after ten seconds, /readyz says %q", text)
				}
				envoy, err := grpc_health_v1.NewHealthClient(n.EnvoyConn()).Check(t.Context(), &grpc_health_v1.HealthCheckRequest{})
				if err != nil || envoy.Status != grpc_health_v1.HealthCheckResponse_NOT_SERVING {
					t.Errorf("the health service for Envoy says %v, %v", envoy, err)
				}
				c.Heal()
				time.Sleep(20 * time.Second)
				if ready, text := isReady(t, c, n); !ready {
					t.Errorf("after the partition, /readyz says %q", text)
				}
			})
		})
	}
}

func TestRegionWithoutRootStaysReady(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		root := testcluster.NewCluster(t, healthPolicies, testcluster.WithNodes(1))
		region := root.NewRegion("eu", testcluster.WithNodes(3))
		root.Partition()
		askHTTP(t, region, region.Nodes[0].APIURL()+"/v1/check", `{"policy": "daily", "key": "k"}`)
		for range 3 {
			wantAlwaysReady(t, region.Nodes...)
		}
		if report := region.Leader().Server().Services().Health(); !report.Has(health.ParentUnreachable) {
			t.Errorf("the region reports %v", report)
		}
	})
}

// A node without a leader says at once that it cannot decide, but still uses its credits and shadow mode.
func TestUndecidedRequestIsNoDenial(t *testing.T) {
	t.Parallel()
	for _, mode := range []service.FailMode{service.FailClosed, service.FailOpen} {
		t.Run(string(mode), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := testcluster.NewCluster(t, healthPolicies, testcluster.WithNodes(3),
					testcluster.WithServerConfig(func(cfg *server.Config) { cfg.Fail = mode }))
				n := followerOf(c)
				for range 5 {
					askHTTP(t, c, n.APIURL()+"/v1/check", `{"policy": "leased", "key": "k"}`)
					time.Sleep(100 * time.Millisecond)
				}
				n.Isolate()
				undecided := map[service.FailMode]int{
					service.FailClosed: http.StatusServiceUnavailable, service.FailOpen: http.StatusOK,
				}[mode]
				patience := 4 * time.Second
				want := func(path, body string, status int) {
					t.Helper()
					begin := time.Now()
					res, text := askHTTP(t, c, n.APIURL()+path, body)
					if res.StatusCode != status || (res.Header.Get("Retry-After") == "1") != (status != http.StatusOK) ||
						strings.Contains(text, `"allowed":false`) {
						t.Errorf("%s %s: got %d %v %s, want %d", path, body, res.StatusCode, res.Header, text, status)
					}
					if took := time.Since(begin); took > patience {
						t.Errorf("%s %s: the response took %v", path, body, took)
					}
				}
				want("/v1/check", `{"policy": "daily", "key": "k"}`, undecided)
				// Raft notices the loss of the leader after up to three heartbeat timeouts, and the node's patience begins then.
				time.Sleep(9 * time.Second)
				patience = 200 * time.Millisecond
				want("/v1/check", `{"policy": "daily", "key": "k"}`, undecided)
				want("/v1/check", `{"policy": "daily", "key": "k", "also": [{"policy": "trial", "key": "k"}]}`, undecided)
				want("/v1/auth/daily/ip,deny=403", "", undecided)
				want("/v1/debit", `{"policy": "daily", "key": "k", "cost": 1}`, http.StatusServiceUnavailable)
				want("/v1/check", `{"policy": "trial", "key": "k"}`, http.StatusOK)
				want("/v1/check", `{"policy": "leased", "key": "k"}`, http.StatusOK)
				res, err := throttlekitv1.NewRateLimiterClient(n.Conn()).Check(t.Context(), &throttlekitv1.CheckRequest{Policy: "daily"})
				if err != nil || res.Decision.Allowed != (mode == service.FailOpen) {
					t.Errorf("throttlekit.v1 says %v, %v; want the decision of the fail mode", res, err)
				}
			})
		})
	}
}

// A check that fails after it was proposed may be charged later, and the response must say so. Other errors name the cause.
func TestErrorsOfNodeThatIsCutOff(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := testcluster.NewCluster(t, healthPolicies, testcluster.WithNodes(3))
		leader := c.Leader()
		leader.Isolate()
		for _, want := range []string{`"reason":"OUTCOME_UNKNOWN"`, "has had no leader"} {
			res, text := askHTTP(t, c, leader.APIURL()+"/v1/check", `{"policy": "daily", "key": "k"}`)
			if res.StatusCode != http.StatusServiceUnavailable || !strings.Contains(text, want) {
				t.Errorf("got %d %s, want 503 with %s", res.StatusCode, text, want)
			}
			time.Sleep(10 * time.Second)
		}
		_, err := tkcoordv1.NewKeysClient(leader.Conn()).ListKeys(t.Context(), &tkcoordv1.ListKeysRequest{Policy: "daily"})
		if !strings.Contains(status.Convert(err).Message(), "has had no leader") {
			t.Errorf("ListKeys has failed with %v, want the cause", err)
		}
	})
}

// All nodes are down across midnight. The first requests afterwards must count in the new day.
func TestRequestsWaitForClockAfterOutage(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := testcluster.NewCluster(t, healthPolicies, testcluster.WithNodes(3))
		c.Nodes[1].Kill() // It misses the next entries, so the first node will be the leader after the outage.
		time.Sleep(10 * time.Second)
		for range 3 {
			askHTTP(t, c, c.Nodes[0].APIURL()+"/v1/check", `{"policy": "daily", "key": "spent"}`)
		}
		for _, n := range c.Nodes {
			n.Kill()
		}
		time.Sleep(25 * time.Hour)
		c.Nodes[0].Start()
		conn := c.Nodes[0].Conn()
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		var calls sync.WaitGroup
		calls.Go(func() {
			res, err := throttlekitv1.NewRateLimiterClient(conn).Check(ctx, &throttlekitv1.CheckRequest{Policy: "daily", Key: "spent"})
			if err != nil || !res.Decision.Allowed {
				t.Errorf("a key that was exhausted yesterday gets %v, %v", res, err)
			}
		})
		keys := tkcoordv1.NewKeysClient(conn)
		calls.Go(func() {
			topUp := &tkcoordv1.TopUpKeyRequest{Policy: "daily", Key: "paid", Amount: 500, Reference: rand.Text()}
			if _, err := keys.TopUpKey(ctx, topUp); err != nil {
				t.Error(err)
			}
		})
		calls.Go(func() { // A follower may ask the new leader for an entry before that leader has looked at its clock.
			first := c.Nodes[0].Server().Node()
			for changed := first.LeaderChanged(); first.Status().RaftState != "Leader"; changed = first.LeaderChanged() {
				<-changed
			}
			first.AwaitLeading(ctx)
			if err := first.AwaitClock(ctx); err != nil || time.Since(time.UnixMilli(int64(first.ClusterTime()))) > 2*time.Second {
				t.Errorf("AwaitClock has returned %v while the clock lags", err)
			}
		})
		c.Nodes[1].Start()
		if lag := time.Since(c.Now()); lag > 2*time.Second {
			t.Errorf("the nodes are ready with a clock that lags by %v", lag)
		}
		calls.Wait()
		time.Sleep(10 * time.Second)
		if res, err := keys.GetKey(ctx, &tkcoordv1.GetKeyRequest{Policy: "daily", Key: "paid"}); err != nil || res.Status.Remaining != 503 {
			t.Errorf("after the top-up, the key has %v, %v", res, err)
		}
	})
}

// grpcPort is the port to which the nodes of package testcluster forward requests.
const grpcPort = "7700"

// hostOf restarts a node, and returns its place in the simulated network.
func hostOf(n *testcluster.Node) (host *memnet.Host) {
	n.Restart(func(cfg *server.Config) { host = cfg.Network.(*memnet.Host) })
	return host
}

// A follower whose Raft port works, but that cannot forward requests, must not attract them.
func TestNodeThatCannotForwardIsNotReady(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := testcluster.NewCluster(t, healthPolicies, testcluster.WithNodes(3), withProbes())
		n := followerOf(c)
		hostOf(n).BlockPort(grpcPort)
		askHTTP(t, c, n.APIURL()+"/v1/check", `{"policy": "daily", "key": "k"}`)
		time.Sleep(10 * time.Second)
		if ready, text := isReady(t, c, n); ready || !strings.Contains(text, "its calls to the leader have failed") {
			t.Errorf("/readyz says %q", text)
		}
		c.Heal()
		time.Sleep(20 * time.Second)
		if ready, text := isReady(t, c, n); !ready {
			t.Errorf("after the repair, /readyz says %q", text)
		}
	})
}

// After an outage, a leader that cannot read the others' wall clocks decides requests after ten seconds, but holds
// back an adjustment, which the step of the clock would erase.
func TestOnlyAdjustmentsWaitLongForClock(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := testcluster.NewCluster(t, healthPolicies, testcluster.WithNodes(3))
		var hosts []*memnet.Host
		for _, n := range c.Nodes {
			hosts = append(hosts, hostOf(n))
		}
		for i, n := range c.Nodes {
			n.Kill()
			hosts[i].BlockPort(grpcPort)
		}
		time.Sleep(25 * time.Hour)
		conns := []*grpc.ClientConn{c.Nodes[0].Conn(), c.Nodes[1].Conn()}
		topUp := func(conn *grpc.ClientConn) error {
			_, err := tkcoordv1.NewKeysClient(conn).TopUpKey(t.Context(), &tkcoordv1.TopUpKeyRequest{
				Policy: "daily", Key: "k", Amount: 5, Reference: rand.Text(),
			})
			return err
		}
		var admitted atomic.Int32
		var calls sync.WaitGroup
		for _, conn := range conns { // Only the leader can answer.
			calls.Go(func() {
				time.Sleep(20 * time.Second)
				check := &throttlekitv1.CheckRequest{Policy: "daily", Key: "k"}
				if res, err := throttlekitv1.NewRateLimiterClient(conn).Check(t.Context(), check); err == nil && res.Decision.Allowed {
					admitted.Add(1)
				}
				if err := topUp(conn); status.Code(err) != codes.Unavailable {
					t.Errorf("a top-up gets the error %v, want UNAVAILABLE", err)
				}
			})
		}
		go func() {
			calls.Wait()
			c.Heal()
		}()
		c.Nodes[0].Start()
		c.Nodes[1].Start()
		calls.Wait()
		if admitted.Load() != 1 {
			t.Errorf("%d nodes have admitted a check, want the leader", admitted.Load())
		}
		time.Sleep(20 * time.Second)
		if err := topUp(conns[0]); err != nil {
			t.Errorf("after the clock has caught up: %v", err)
		}
	})
}

// With full disks the leader can still read a key, whose status must not promise an admission.
func TestFullDisksAreNamedAsTheCause(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var free atomic.Int64
		free.Store(1 << 40)
		c := testcluster.NewCluster(t, healthPolicies, testcluster.WithNodes(3), testcluster.WithServerConfig(func(cfg *server.Config) {
			open := cfg.Node.OpenDisk
			cfg.Node.OpenDisk = func(c store.Config) (store.Disk, error) {
				disk, err := open(c)
				disk.Usage = func() (store.Usage, error) {
					usage := store.Usage{Free: free.Load(), Size: 1 << 40}
					if reserve, err := os.Stat(filepath.Join(c.Dir, store.ReserveFileName)); err == nil {
						usage.Free = max(0, usage.Free-reserve.Size())
					}
					return usage, nil
				}
				return disk, err
			}
		}))
		free.Store(24 << 20) // That is less than a node needs, but enough to keep the cluster together.
		time.Sleep(time.Minute)
		for _, n := range c.Nodes {
			res, err := tkcoordv1.NewKeysClient(n.Conn()).GetKey(t.Context(), &tkcoordv1.GetKeyRequest{Policy: "daily", Key: "k"})
			if err != nil || res.Status.Allowed || !strings.Contains(res.Status.Explanation, "too little disk space") {
				t.Errorf("%s: the key has the status %v, %v", n.Name, res, err)
			}
			if report := n.Server().Services().Health(); !report.Has(health.DisksFull) {
				t.Errorf("%s reports %v", n.Name, report)
			}
		}
	})
}

// A restored cluster has the backup from which it was made.
func TestRestoreCountsAsBackup(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := testcluster.NewCluster(t, healthPolicies)
		c.Restore(c.Backup())
		res, err := tkcoordv1.NewAccessClient(c.Conn()).Diagnostics(t.Context(), &tkcoordv1.DiagnosticsRequest{})
		if err != nil || res.LastBackupMs == 0 {
			t.Errorf("the diagnostics are %v, %v", res, err)
		}
	})
}

// An idle leader continues the work that one entry has left, without waiting for its periodic entries.
func TestIdleLeaderFinishesBacklog(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := testcluster.NewCluster(t, "version: 2\npolicies:\n  p: {strategy: gcra, limit: 2, period: 1d}\n")
		keys := make([]string, 4000)
		check := func(round int) *throttlekitv1.CheckManyResponse {
			for i := range keys {
				keys[i] = fmt.Sprint(round, "-", i)
			}
			req := &throttlekitv1.CheckManyRequest{Policy: "p", Keys: keys}
			res, err := throttlekitv1.NewRateLimiterClient(c.Conn()).CheckMany(t.Context(), req)
			if err != nil {
				t.Fatal(err)
			}
			return res
		}
		for round := range 5 {
			check(round)
		}
		c.Restore(c.Backup())
		begin := time.Now()
		res, err := tkcoordv1.NewAdminClient(c.Conn()).ReopenPolicies(t.Context(), &tkcoordv1.ReopenPoliciesRequest{All: true})
		if took := time.Since(begin); err != nil || len(res.Holds) > 0 || took > time.Second {
			t.Fatalf("ReopenPolicies has returned %v, %v after %v", res, err, took)
		}
		for i, d := range check(0).Decisions {
			if !d.Allowed {
				t.Fatalf("key %d is still on hold: %v", i, d)
			}
		}
	})
}

// balancedChecks returns a function for each protocol that makes a check and reports whether it was allowed. Like
// the clients of a load balancer that passes TCP through, they keep their connection, and each new connection
// leads to the node that pick returns.
func balancedChecks(t *testing.T, c *testcluster.Cluster, pick func() *testcluster.Node) map[string]func() bool {
	time.Sleep(time.Second) // The Envoy listener opens shortly after the node is ready.
	client := c.HTTPClient()
	transport := client.Transport.(*http.Transport)
	dial := transport.DialContext
	dialPort := func(ctx context.Context, port string) (net.Conn, error) {
		return dial(ctx, "tcp", strings.Replace(strings.TrimPrefix(pick().APIURL(), "http://"), "7705", port, 1))
	}
	transport.DialContext = func(ctx context.Context, _, _ string) (net.Conn, error) { return dialPort(ctx, "7705") }
	connect := func(port string) *grpc.ClientConn {
		conn, err := grpc.NewClient("passthrough:///balancer", grpc.WithTransportCredentials(insecure.NewCredentials()),
			grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return dialPort(ctx, port) }))
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { conn.Close() })
		return conn
	}
	conn, envoyConn := connect("7700"), connect("7704")
	var keys atomic.Int64
	return map[string]func() bool{
		"HTTP": func() bool {
			body := fmt.Sprintf(`{"policy": "daily", "key": "%d"}`, keys.Add(1))
			res, err := client.Post(c.Nodes[0].APIURL()+"/v1/check", "application/json", strings.NewReader(body))
			if err != nil {
				return false
			}
			defer res.Body.Close()
			text, err := io.ReadAll(res.Body)
			return err == nil && strings.Contains(string(text), `"allowed":true`)
		},
		"Envoy": func() bool {
			entries := []*envoyv1.Entry{{Key: "daily", Value: fmt.Append(nil, keys.Add(1))}}
			req := &envoyv1.RateLimitRequest{Domain: "shop", Descriptors: []*envoyv1.Descriptor{{Entries: entries}}}
			var res envoyv1.RateLimitResponse
			return envoyConn.Invoke(t.Context(), envoyv1.ShouldRateLimit, req, &res) == nil && res.OverallCode == envoyv1.Code_CODE_OK
		},
		"gRPC": func() bool {
			req := &throttlekitv1.CheckRequest{Policy: "daily", Key: fmt.Sprint(keys.Add(1))}
			res, err := throttlekitv1.NewRateLimiterClient(conn).Check(t.Context(), req)
			return err == nil && res.Decision.Allowed
		},
	}
}

// Clients with open connections leave a node that is cut off. If they are sent back to it, they do not
// reconnect for every request.
func TestClientsLeaveUnreadyNode(t *testing.T) {
	t.Parallel()
	for _, protocol := range []string{"HTTP", "gRPC", "Envoy"} {
		t.Run(protocol, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				insecureEnvoy := testcluster.WithServerConfig(func(cfg *server.Config) { cfg.Envoy.Insecure = true })
				c := testcluster.NewCluster(t, healthPolicies, testcluster.WithNodes(3), insecureEnvoy)
				var target atomic.Pointer[testcluster.Node]
				var connections atomic.Int64
				target.Store(followerOf(c))
				check := balancedChecks(t, c, func() *testcluster.Node {
					connections.Add(1)
					return target.Load()
				})[protocol]
				checkFor := func(d time.Duration) (lastAllowed bool) {
					for end := time.Now().Add(d); time.Now().Before(end); time.Sleep(100 * time.Millisecond) {
						lastAllowed = check()
					}
					return lastAllowed
				}
				if !checkFor(10*time.Second) || connections.Load() != 1 {
					t.Fatalf("a ready node has denied a check, or has needed %d connections", connections.Load())
				}
				target.Load().Isolate()
				if checkFor(20*time.Second) || connections.Load() > 5 {
					t.Errorf("a node that is cut off has allowed a check, or has needed %d connections", connections.Load())
				}
				target.Store(c.Leader())
				if !checkFor(6 * time.Second) {
					t.Error("the client has stayed with the node that is cut off")
				}
			})
		})
	}
}

// During ShutdownDelay a node is not ready but decides, and its clients move to another node.
func TestShutdownDelay(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := testcluster.NewCluster(t, healthPolicies, testcluster.WithNodes(3), withProbes(),
			testcluster.WithServerConfig(func(cfg *server.Config) { cfg.ShutdownDelay = 3 * time.Second }))
		stopping, other := followerOf(c), c.Leader()
		var target atomic.Pointer[testcluster.Node]
		var moved atomic.Int64
		target.Store(stopping)
		checks := balancedChecks(t, c, func() *testcluster.Node {
			n := target.Load()
			if n == other {
				moved.Add(1)
			}
			return n
		})
		checkTenTimes := func() {
			for range 10 {
				for protocol, check := range checks {
					if !check() {
						t.Errorf("a check through %s has failed", protocol)
					}
				}
				time.Sleep(100 * time.Millisecond)
			}
		}
		checkTenTimes()
		var stop sync.WaitGroup
		defer stop.Wait()
		stop.Go(stopping.Stop)
		checkTenTimes() // The load balancer has not noticed anything yet.
		if ready, text := isReady(t, c, stopping); ready || !strings.Contains(text, "about to stop") {
			t.Errorf("/readyz says %q", text)
		}
		if err := other.Server().Node().CheckSafeToStop(t.Context(), ""); err == nil || !strings.Contains(err.Error(), "is stopping") {
			t.Errorf("the check whether a second node may stop has the result %v", err)
		}
		target.Store(other)
		checkTenTimes()
		if moved.Load() != int64(len(checks)) {
			t.Errorf("%d of %d clients have moved before the end of the delay", moved.Load(), len(checks))
		}
	})
}

// The dashboard shows the rate of this counter. The log's index would not do, because it jumps when a
// node installs a snapshot or is restored from one.
func TestEntriesAppliedIgnoresSnapshots(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := testcluster.NewCluster(t, healthPolicies)
		check := func(count int) {
			for i := range count {
				askHTTP(t, c, c.Nodes[0].APIURL()+"/v1/check", fmt.Sprintf(`{"policy": "daily", "key": "%d"}`, i))
			}
		}
		check(200)
		c.RestoreForService(c.Backup())
		check(20)
		applied := metricOf(t, c.Nodes[0], "tkcoord_raft_entries_applied_total")
		if applied < 20 || applied >= 200 {
			t.Errorf("20 checks after a restore, the node counts %v entries", applied)
		}
	})
}
