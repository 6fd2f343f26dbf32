package envoy

import (
	"context"
	"fmt"
	"math"
	"net"
	"path/filepath"
	"strings"
	"testing"
	"time"

	common "github.com/envoyproxy/go-control-plane/envoy/extensions/common/ratelimit/v3"
	rls "github.com/envoyproxy/go-control-plane/envoy/service/ratelimit/v3"
	types "github.com/envoyproxy/go-control-plane/envoy/type/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/tkcoord/tkcoord/jepsen/host"
	"github.com/tkcoord/tkcoord/policy"
)

// dial returns Envoy's own client of a server, once that is healthy.
func dial(t *testing.T, at string) rls.RateLimitServiceClient {
	awaitListener(t, at)
	conn, err := grpc.NewClient(at, grpc.WithTransportCredentials(insecure.NewCredentials()))
	check(t, err)
	t.Cleanup(func() { conn.Close() })
	await(t, at+" is healthy", func() bool {
		res, _ := grpc_health_v1.NewHealthClient(conn).Check(t.Context(), &grpc_health_v1.HealthCheckRequest{Service: "ratelimit"})
		return res.GetStatus() == grpc_health_v1.HealthCheckResponse_SERVING
	})
	return rls.NewRateLimitServiceClient(conn)
}

// roundRobin sends each request to the next of its servers, as Envoy's load balancer does. It is not safe
// for concurrent use.
type roundRobin struct {
	servers []rls.RateLimitServiceClient
	sent    int
}

func (r *roundRobin) ShouldRateLimit(
	ctx context.Context, req *rls.RateLimitRequest, opts ...grpc.CallOption,
) (*rls.RateLimitResponse, error) {
	r.sent++
	return r.servers[r.sent%len(r.servers)].ShouldRateLimit(ctx, req, opts...)
}

// dialAll returns a client that uses all nodes in turn.
func (c *cluster) dialAll() *roundRobin {
	all := new(roundRobin)
	for _, n := range c.nodes {
		all.servers = append(all.servers, dial(c.t, n.envoy))
	}
	return all
}

func awaitListener(t *testing.T, at string) {
	await(t, at+" listens", func() bool {
		conn, err := net.Dial("tcp", at)
		return err == nil && conn.Close() == nil
	})
}

// startRatelimit starts envoyproxy/ratelimit, built with its own dependencies and without
// statistics, and a Redis that writes nothing to disk.
func startRatelimit(t *testing.T, files []string, settings ...string) (at string, both []*host.Process) {
	return startRatelimitIn(t, t.TempDir(), files, settings...)
}

// startRatelimitIn is like startRatelimit. ratelimit watches the files in dir/ratelimit/config.
func startRatelimitIn(t *testing.T, dir string, files []string, settings ...string) (at string, both []*host.Process) {
	version := strings.TrimSpace(run(t, ".", "go", "list", "-m", "-f", "{{.Version}}", ratelimitModule))
	program := installed(t, "ratelimit-"+version, func(dir string) []string {
		return []string{"env", "GOBIN=" + dir, "go", "install", ratelimitModule + "/src/service_cmd@" + version}
	}) + "/service_cmd"
	server, env := debian(t, "redis-server", "redis-tools", "redis-server", "libatomic1", "libjemalloc2", "liblzf1")
	store, at := address(t), address(t)
	redis := start(t, dir, env, server, "--bind", "127.0.0.1", "--port", port(store), "--save", "")
	awaitListener(t, store)
	for i, text := range files {
		write(t, dir, fmt.Sprintf("ratelimit/config/%d.yaml", i), text)
	}
	return at, []*host.Process{redis, start(t, dir, append(settings,
		"RUNTIME_ROOT="+dir, "RUNTIME_SUBDIRECTORY=ratelimit", "RUNTIME_WATCH_ROOT=false", "DISABLE_STATS=true", "REDIS_SOCKET_TYPE=tcp",
		"REDIS_URL="+store,
		"HOST=127.0.0.1", "GRPC_HOST=127.0.0.1", "DEBUG_HOST=127.0.0.1", "GRPC_PORT="+port(at), "PORT="+port(address(t)),
		"DEBUG_PORT="+port(address(t)),
	), program)}
}

// serviceRules are for what ratelimit's tests of its service do with mocks.
const serviceRules = `domain: service
descriptors:
  - { key: real, rate_limit: { unit: minute, requests_per_unit: 1, name: real } }
  - { key: shadow, shadow_mode: true, rate_limit: { unit: minute, requests_per_unit: 1 } }
  - { key: free, rate_limit: { unlimited: true } }
  - { key: none, rate_limit: { unit: day, requests_per_unit: 0 } }
  - { key: daily, rate_limit: { unit: day, requests_per_unit: 100 } }
  - { key: instead, rate_limit: { unit: week, requests_per_unit: 9, replaces: [ { name: real } ] } }
`

// The requests of ratelimit's tests of its service and of the whole program, with the responses that they expect. With
// -long ratelimit itself is asked, too, which shows that these are its responses.
func TestTheirRequests(t *testing.T) {
	paths, err := filepath.Glob(ratelimitDir(t) + "/test/integration/runtime/current/ratelimit/config/*.yaml")
	check(t, err)
	files := []string{serviceRules}
	for _, p := range paths {
		files = append(files, read(t, p))
	}
	t.Run("tkcoord", func(t *testing.T) {
		c := startCluster(t, false, strings.Join(files, "\n---\n"))
		replay(t, c.dialAll())
		for _, n := range c.nodes {
			check(t, n.Kill())
		}
		for _, n := range c.nodes {
			check(t, n.Start())
		}
		got := formatResponse(dial(t, c.nodes[2].envoy).ShouldRateLimit(t.Context(), request("share-threshold-test", "files=files/a")))
		if got != "OVER_LIMIT: OVER_LIMIT 0 10/HOUR" && time.Now().Minute() != 0 {
			t.Errorf("after all nodes were killed: %s", got)
		}
	})
	if *long {
		t.Run("ratelimit", func(t *testing.T) {
			at, _ := startRatelimit(t, files, "STOP_CACHE_KEY_INCREMENT_WHEN_OVERLIMIT=true")
			replay(t, dial(t, at))
		})
	}
}

func request(domain string, descriptors ...string) *rls.RateLimitRequest {
	req := &rls.RateLimitRequest{Domain: domain}
	for _, d := range descriptors {
		req.Descriptors = append(req.Descriptors, wire(policy.ParseDescriptor(d)))
	}
	return req
}

func formatResponse(res *rls.RateLimitResponse, err error) string {
	if err != nil {
		return status.Convert(err).Message()
	}
	s := res.OverallCode.String() + ":"
	for _, st := range res.Statuses {
		s += fmt.Sprint(" ", st.Code, " ", st.LimitRemaining)
		// A limit of 0 has no reset time at tkcoord, because waiting does not help.
		if l := st.CurrentLimit; l != nil && (st.DurationUntilReset.GetSeconds() > 0 || l.RequestsPerUnit == 0) {
			s += fmt.Sprint(" ", l.RequestsPerUnit, "/", l.Unit, l.Name)
		}
	}
	return s
}

func replay(t *testing.T, server rls.RateLimitServiceClient) {
	awaitRoom(t, time.Minute)
	expect := func(req *rls.RateLimitRequest, format string, args ...any) {
		t.Helper()
		if got, want := formatResponse(server.ShouldRateLimit(t.Context(), req)), fmt.Sprintf(format, args...); got != want {
			t.Errorf("%v: %q, want %q", req, got, want)
		}
	}
	code := map[bool]string{true: "OK", false: "OVER_LIMIT"}

	// testBasicBaseConfig
	expect(request("foo", "hello=world"), "OK: OK 0")
	expect(request("basic", "key1=foo"), "OK: OK 49 50/SECOND")
	for i := 1; i <= 25; i++ {
		expect(request("another", "key2=1"), "%s: %[1]s %d 20/MINUTE", code[i <= 20], max(0, 20-i))
	}
	for i := 1; i <= 15; i++ {
		expect(request("another", "key2=2", "key3=2"), "%s: OK %d 20/MINUTE %[1]s %[3]d 10/HOUR",
			code[i <= 10], max(10, 20-i), max(0, 10-i))
	}
	// TestShareThreshold
	for i := 1; i <= 11; i++ {
		expect(request("share-threshold-test", fmt.Sprint("files=files/", i)), "%s: %[1]s %d 10/HOUR", code[i <= 10], max(0, 10-i))
		expect(request("share-threshold-test", fmt.Sprint("files_no_share=files_no_share/", i)), "OK: OK 9 10/HOUR")
	}
	// A client that uses exactly its limit is never denied, and sees it count down.
	for i := 1; i <= 101; i++ {
		expect(request("service", "daily=1"), "%s: %[1]s %d 100/DAY", code[i <= 100], max(0, 100-i))
	}
	// TestEmptyDomain, TestEmptyDescriptors, TestUnlimited, TestService
	expect(request("", "hello=world"), "rate limit domain must not be empty")
	expect(request("service"), "rate limit descriptor list must not be empty")
	expect(request("service", "real=1", "hello=world", "free=1"), "OK: OK 0 1/MINUTEreal OK 0 OK %d", uint32(math.MaxUint32))
	expect(request("service", "hello=world", "real=1"), "OVER_LIMIT: OK 0 OVER_LIMIT 0 1/MINUTEreal")
	expect(request("service", "none=1"), "OVER_LIMIT: OVER_LIMIT 0 0/DAY")
	expect(request("service", "real=1", "instead=1"), "OK: OK 0 OK 8 9/WEEK")
	// TestRuleShadowMode, TestMixedRuleShadowMode
	expect(request("service", "shadow=1"), "OK: OK 0 1/MINUTE")
	expect(request("service", "shadow=1"), "OK: OK 0 1/MINUTE")
	expect(request("service", "shadow=1", "real=1"), "OVER_LIMIT: OK 0 1/MINUTE OVER_LIMIT 0 1/MINUTEreal")
	// TestConfigLimitOverride, and costs
	req := request("service", "real=1,more=2")
	req.HitsAddend, req.Descriptors[0].Limit = 3,
		&common.RateLimitDescriptor_RateLimitOverride{RequestsPerUnit: 10, Unit: types.RateLimitUnit_DAY}
	expect(req, "OK: OK 7 10/DAY")
	req.Descriptors[0].Limit.RequestsPerUnit = 42
	expect(req, "OK: OK 36 42/DAY")
	req.Descriptors[0].HitsAddend = wrapperspb.UInt64(0)
	expect(req, "OK: OK 36 42/DAY")
	req.Domain = "foo"
	expect(req, "OK: OK 0")
}
