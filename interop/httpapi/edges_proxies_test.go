package httpapi

import (
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/metadata"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// This file has the tests of a real Envoy and a real nginx that share limits through edges.

const (
	// userLimit is the limit of the policies users and windows, and tenantLimit that of tenants.
	userLimit, tenantLimit = 2000, 1600
	// shortWindow is the period of windows and tenants, and longWindow that of users. From an hour on, edges get only small leases.
	shortWindow, longWindow = 10 * time.Second, 59 * time.Minute
	// warmUp is the number of admissions after which the edges have earned their leases.
	warmUp = userLimit / 5
	// loadWorkers is the number of concurrent requests.
	loadWorkers = 8
)

// edgePolicies has the domain of docs/operators/envoy.md. Its argument is the policy of the domain's descriptor user.
const edgePolicies = `version: 2
policies:
  users:   { limit: 2000, period: 59m }
  windows: { limit: 2000, period: 10s }
  tenants: { limit: 1600, period: 10s, fairShare: true, patterns: { gold: { weight: 5 }, silver: { weight: 2 }, bronze: { weight: 1 } } }
domains:
  edge:
    user: { policy: %s }
`

// A front is an Envoy with the configuration of docs/operators/envoy.md, and an nginx with that of docs/operators/proxies.md. Both
// charge a request's user under one policy.
type front struct {
	envoy, nginx *site
	client       http.Client
	// failed counts the responses that are neither an admission nor a denial. The cluster may have charged their requests.
	failed atomic.Int64
}

// startFront starts a front that asks all edges of c.
func (c *cluster) startFront(t *testing.T, policy string) *front {
	f := &front{envoy: c.startRateLimitedEnvoy(t, nil), nginx: proxies["nginx"].start(t, c, policy+"/header=X-Api-Key")}
	f.envoy.awaitAdmission(t)
	f.client = http.Client{Timeout: startTimeout, Transport: &http.Transport{MaxIdleConnsPerHost: loadWorkers}}
	t.Cleanup(f.client.CloseIdleConnections)
	return f
}

// useInEnvoy makes Envoy's users count under a policy.
func (c *cluster) useInEnvoy(t *testing.T, policy string) {
	check(t, c.Run(t.Context(), "policy", "apply", "--yes", "-f", write(t, c.dir, "edges.yaml", fmt.Sprintf(edgePolicies, policy))))
}

// startRateLimitedEnvoy starts an Envoy that uses the edges of c as its rate limit service. edit changes the page's configuration, and
// may be nil.
func (c *cluster) startRateLimitedEnvoy(t *testing.T, edit func(config string) string) *site {
	s, config := newSite(t, freeAddress(t)), blockIn(t, "docs/operators/envoy.md", "rls.yaml")
	if edit != nil {
		config = edit(config)
	}
	portOf := func(address string) string {
		_, port, _ := net.SplitHostPort(address)
		return port
	}
	ports := []string{"10000", portOf(s.address), "8080", portOf(s.app)}
	for i, documented := range []string{"7704", "7714", "7724"} {
		ports = append(ports, documented, portOf(c.edges[i%len(c.edges)].envoy))
	}
	dir := t.TempDir()
	serve(t, dir, s.address, nil, proxies["envoy"].command(t, dir, strings.NewReplacer(ports...).Replace(config), s.address)...)
	return s
}

// awaitAdmission waits until a request without a user passes, which shows that Envoy has found a healthy edge.
func (s *site) awaitAdmission(t *testing.T) {
	await(t, "Envoy has reached an edge", func() bool { return send(t, loopback, s.url, "").status == http.StatusOK })
	s.served.Store(0)
}

// ask sends a user's request to one of the proxies, and returns the status.
func (f *front) ask(t *testing.T, s *site, user string) int {
	req, _ := http.NewRequest(http.MethodGet, s.url, nil) // The URL is valid.
	req.Header = http.Header{"X-User": {user}, "X-Api-Key": {user}}
	res, err := f.client.Do(req)
	if err != nil {
		t.Error(err)
		return 0
	}
	defer res.Body.Close()
	_, _ = io.Copy(io.Discard, res.Body) // Only the status matters.
	if res.StatusCode != http.StatusOK && res.StatusCode != http.StatusTooManyRequests {
		f.failed.Add(1)
		time.Sleep(100 * time.Millisecond) // Fewer failures make the lower bounds tighter.
	}
	return res.StatusCode
}

// served returns the number of a user's requests that have reached the backends.
func (f *front) served(user string) int {
	return int(f.envoy.counterOf(user).Load() + f.nginx.counterOf(user).Load())
}

// load has each worker send the requests of the users in turns, through Envoy or nginx, until isDone returns true. The argument of
// isDone is the smallest number of denials that the worker has had for a user.
func (f *front) load(t *testing.T, isDone func(denials int) bool, users ...string) {
	var workers sync.WaitGroup
	end := time.Now().Add(startTimeout)
	for i := range loadWorkers {
		workers.Go(func() {
			denials := make([]int, len(users))
			for !t.Failed() && !isDone(slices.Min(denials)) {
				for j, user := range users {
					if f.ask(t, []*site{f.envoy, f.nginx}[i%2], user) == http.StatusTooManyRequests {
						denials[j]++
					}
				}
				if time.Now().After(end) {
					t.Errorf("timed out with %v denials of %q", denials, users)
				}
			}
		})
	}
	workers.Wait()
}

// exhaust sends the requests of the users until every worker has had several denials for each of them.
func (f *front) exhaust(t *testing.T, users ...string) {
	f.load(t, func(denials int) bool { return denials >= 20 }, users...)
}

// warm sends a user's requests until an edge has earned a lease and holds credits.
func (f *front) warm(t *testing.T, user string, e *edgeProcess) {
	for goal := warmUp; !t.Failed(); goal += warmUp / 4 {
		if goal > userLimit*3/4 {
			t.Fatal("the edge holds too few credits")
		}
		f.load(t, func(int) bool { return f.served(user) >= goal }, user)
		if e.sum(t, "tkcoord_edge_held") >= warmUp/10 {
			return
		}
	}
}

// wantAdmitted checks the number of admissions in a window. Too few is a failure, apart from the credits that are lost, and the
// requests that have failed.
func (f *front) wantAdmitted(t *testing.T, admitted, limit, lost int) {
	t.Helper()
	failed := int(f.failed.Swap(0))
	t.Logf("%d of %d requests have reached the backends, and %d others have failed", admitted, limit, failed)
	if least := limit - lost - failed; admitted < least || admitted > limit {
		t.Errorf("%d requests have reached the backends, want %d to %d", admitted, least, limit)
	}
}

// TestProxiesShareLimitsThroughEdges counts at the backends of an Envoy and an nginx, which both ask two edges.
func TestProxiesShareLimitsThroughEdges(t *testing.T) {
	needLong(t)
	c := startCluster(t, false)
	for _, scenario := range []struct {
		name, policy string
		run          func(*testing.T, *cluster)
	}{
		{"windows", "windows", testWindowsAtEdges},
		{"fair shares", "tenants", testFairSharesAtEdges},
		{"edge stopped", "users", testStoppedEdgeReturnsCredits},
		{"edge killed", "users", testKilledEdgeLosesOnlyCredits},
		{"cut, failing closed", "users", testCutEdgeFailsClosed},
		{"cut, failing open", "users", testCutEdgeFailsOpen},
		{"leader killed", "users", testEdgesOutlastLeader},
	} {
		t.Run(scenario.name, func(t *testing.T) {
			c.useInEnvoy(t, scenario.policy)
			if left := longWindow - time.Duration(c.readClock(t).UnixNano())%longWindow; left < startTimeout {
				time.Sleep(left + time.Second) // The scenario must fit into one window.
			}
			scenario.run(t, c)
		})
	}
}

// readClock returns the cluster clock, by which windows end.
func (c *cluster) readClock(t *testing.T) time.Time {
	status, err := tkcoordv1.NewAdminClient(c.Nodes[0].Conn).Status(
		metadata.AppendToOutgoingContext(t.Context(), "authorization", "Bearer "+operatorToken), new(tkcoordv1.StatusRequest))
	check(t, err)
	return time.UnixMilli(status.ClockMs)
}

// exhaustWindows exhausts the users' limits in consecutive short windows, and passes the admissions of each user in a window to judge.
// It leaves out the first window, in which the users are new, and any whose requests a slow machine has not finished before its end.
func (f *front) exhaustWindows(t *testing.T, c *cluster, judge func(admitted []int), users ...string) {
	const windows, maxAttempts, margin = 2, 10, 200 * time.Millisecond // The margin covers the error of an edge's clock.
	for attempt, judged := 0, 0; judged < windows && !t.Failed(); attempt++ {
		if attempt == maxAttempts {
			t.Fatalf("only %d of %d windows were long enough for their requests", judged, attempt)
		}
		begin := c.readClock(t).Truncate(shortWindow)
		if attempt > 0 {
			begin = begin.Add(shortWindow)
			await(t, "the next window has begun", func() bool { return c.readClock(t).After(begin.Add(margin)) })
		}
		admitted := make([]int, len(users))
		for i, user := range users {
			admitted[i] = -f.served(user)
		}
		f.failed.Store(0)
		f.exhaust(t, users...)
		for i, user := range users {
			admitted[i] += f.served(user)
		}
		if attempt > 0 && c.readClock(t).Before(begin.Add(shortWindow-margin)) {
			judge(admitted)
			judged++
		}
	}
}

func testWindowsAtEdges(t *testing.T, c *cluster) {
	c = c.withEdges(t, 2)
	f := c.startFront(t, "windows")
	f.exhaustWindows(t, c, func(admitted []int) { f.wantAdmitted(t, admitted[0], userLimit, 0) }, "ann")
	for _, e := range c.edges {
		wantMostlyLocal(t, warmUp, e)
	}
	if envoy, nginx := f.envoy.counterOf("ann").Load(), f.nginx.counterOf("ann").Load(); min(envoy, nginx) < warmUp {
		t.Errorf("Envoy has admitted %d requests and nginx %d, so they have not shared the limit", envoy, nginx)
	}
}

// All tenants send at the same rate until all are denied, so equal shares would result without their weights.
func testFairSharesAtEdges(t *testing.T, c *cluster) {
	c = c.withEdges(t, 2)
	f, tenants, weights := c.startFront(t, "tenants"), []string{"gold", "silver", "bronze"}, []int{5, 2, 1}
	f.exhaustWindows(t, c, func(admitted []int) {
		t.Logf("the tenants have got %v", admitted)
		for i, tenant := range tenants {
			share := tenantLimit * weights[i] / 8
			if tolerance := share/20 + int(f.failed.Load()); admitted[i] < share-tolerance || admitted[i] > share+tolerance {
				t.Errorf("%s has got %d requests, want %d ± %d", tenant, admitted[i], share, tolerance)
			}
		}
		f.wantAdmitted(t, admitted[0]+admitted[1]+admitted[2], tenantLimit, 0)
	}, tenants...)
	wantMostlyLocal(t, tenantLimit, c.edges...)
}

// exhaustThrough exhausts the limit of a new user, and checks the admissions. The fault begins as soon as the first edge holds
// credits, while the requests continue. It returns how many credits it may have lost, given the admissions until then.
func (c *cluster) exhaustThrough(t *testing.T, fault func(admitted func() int) (lost int)) {
	f, user := c.startFront(t, "users"), newUser()
	f.warm(t, user, c.edges[0])
	var load sync.WaitGroup
	defer load.Wait()
	load.Go(func() { f.exhaust(t, user) })
	lost := fault(func() int { return f.served(user) })
	load.Wait()
	f.wantAdmitted(t, f.served(user), userLimit, lost)
}

func testStoppedEdgeReturnsCredits(t *testing.T, c *cluster) {
	c = c.withEdges(t, 2)
	c.exhaustThrough(t, func(func() int) int {
		check(t, c.edges[0].Stop(t.Context()))
		return 0
	})
}

// An edge holds no more credits than it has admitted requests. A proxy repeats the requests that were in flight.
func testKilledEdgeLosesOnlyCredits(t *testing.T, c *cluster) {
	c = c.withEdges(t, 2)
	c.exhaustThrough(t, func(admitted func() int) int {
		check(t, c.edges[0].Kill())
		lost := admitted() + 2*loadWorkers
		check(t, c.edges[0].Start())
		return lost
	})
}

// An edge repeats its calls at the next leader, so nothing is lost.
func testEdgesOutlastLeader(t *testing.T, c *cluster) {
	leader := c.Nodes[c.leader(t)]
	c.withEdges(t, 2).exhaustThrough(t, func(func() int) int {
		check(t, leader.Kill())
		return 0
	})
	check(t, leader.Start())
}

// cutOff cuts an edge off, and waits until the edge has noticed that. Meanwhile the users stay active.
func (f *front) cutOff(t *testing.T, e *edgeProcess, users ...string) {
	e.setCut(true)
	await(t, "the edge has noticed the cut", func() bool {
		f.ask(t, f.envoy, newUser())
		for _, user := range users {
			f.ask(t, f.nginx, user)
		}
		return e.sum(t, "tkcoord_edge_cluster_unreachable_ratio") == 1
	})
	f.failed.Store(0) // The cluster has not seen those requests.
}

// One front has only the edge that is cut off. Another front also has an edge that stays connected.
func testCutEdgeFailsClosed(t *testing.T, c *cluster) {
	remote, user := c.startRemoteEdge(t), newUser()
	alone := c.withOnly(t, remote).startFront(t, "users")
	both := c.withOnly(t, remote, c.startEdge(t, nil)).startFront(t, "users")
	alone.warm(t, user, remote)
	failed := alone.failed.Load()
	alone.cutOff(t, remote, user)
	before, held := alone.served(user), remote.sum(t, "tkcoord_edge_held")
	for i := range held {
		alone.ask(t, []*site{alone.envoy, alone.nginx}[i%2], user)
	}
	failed += alone.failed.Load()
	if spent := alone.served(user) - before; held == 0 || spent < held-int(alone.failed.Load()) || 2*spent < held {
		t.Errorf("the edge has admitted %d requests in the cut, and had %d credits", spent, held)
	}
	await(t, "the credits are spent", func() bool { return alone.ask(t, alone.nginx, user) != http.StatusOK })
	for s, status := range map[*site]int{alone.nginx: http.StatusInternalServerError, alone.envoy: http.StatusServiceUnavailable} {
		if got := alone.ask(t, s, user); got != status {
			t.Errorf("got the status %d without credits, want %d", got, status)
		}
	}
	both.exhaust(t, user)
	remote.setCut(false)
	await(t, "the edge has reconnected", func() bool { return alone.ask(t, alone.nginx, newUser()) == http.StatusOK })
	// A grant may have been lost in the cut. Its credits are free again once the edge has reported.
	alone.exhaust(t, user)
	both.failed.Add(failed)
	both.wantAdmitted(t, alone.served(user)+both.served(user), userLimit, 0)
}

// As at a node, --fail does not apply to Envoy, whose failure_mode_deny decides.
func testCutEdgeFailsOpen(t *testing.T, c *cluster) {
	remote, user := c.startRemoteEdge(t, "--fail=open"), newUser()
	f := c.withOnly(t, remote).startFront(t, "users")
	f.cutOff(t, remote)
	for range userLimit + 1 {
		if f.ask(t, f.nginx, user) != http.StatusOK {
			break
		}
	}
	if got := f.ask(t, f.envoy, user); got != http.StatusServiceUnavailable || f.served(user) != userLimit+1 {
		t.Errorf("Envoy has responded with %d, and the backends have had %d requests, want 503 and %d", got, f.served(user), userLimit+1)
	}
}

// An edge identifies its callers only by a token, so Envoy's configuration with TLS needs one more line than it does for nodes.
func TestProxiesRateLimitServiceWithToken(t *testing.T) {
	needLong(t)
	for name, withTLS := range map[string]bool{"plaintext": false, "TLS": true} {
		t.Run(name, func(t *testing.T) {
			c := startCluster(t, withTLS)
			c.useInEnvoy(t, "login")
			c = c.withEdges(t, 1, c.protectEdges(t)...)
			start := func(token string) *site {
				return c.startRateLimitedEnvoy(t, func(config string) string {
					if withTLS {
						files := strings.NewReplacer("tls/client-envoy", c.tlsDir+"/proxy", "tls/ca", c.tlsDir+"/ca")
						config += files.Replace(blockIn(t, "docs/operators/envoy.md", "tls.yaml"))
					}
					const service = "envoy_grpc: { cluster_name: tkcoord }"
					header := "\n" + strings.Replace(blockIn(t, "docs/operators/edge.md", "token.yaml"), "TOKEN", token, 1)
					return strings.NewReplacer(service, service+header, "timeout: 0.25s", "timeout: 30s").Replace(config)
				})
			}
			s, stranger := start(clientToken), start("another-token")
			s.awaitAdmission(t)
			for range 6 {
				send(t, loopback, stranger.url, "", "X-User: ann").want(t, http.StatusServiceUnavailable)
				send(t, loopback, s.url, "", "X-User: ann")
			}
			s.wantServed(t, 5)
			stranger.wantServed(t, 0)
		})
	}
}
