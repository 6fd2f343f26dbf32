package bench

import (
	"context"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"time"

	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/internal/ports"
)

// envoyDomain has one descriptor, whose key is strictPolicy. ratelimitFile defines it for envoyproxy/ratelimit, and
// domainPolicies for tkcoord.
const envoyDomain = "bench"

var (
	ratelimitFile = fmt.Sprintf("domain: %s\ndescriptors: [{key: %s, rate_limit: {unit: hour, requests_per_unit: %d}}]\n",
		envoyDomain, strictPolicy, strictLimit)
	domainPolicies = fmt.Sprintf("domains:\n  %s:\n    %s: { policy: %[2]s, prepaid: true }\n", envoyDomain, strictPolicy)
)

// enterEnvoyService adds the contenders that call Envoy's rate limit service at the given addresses.
func (t *contest) enterEnvoyService(name string, cpu func() time.Duration, addresses []string) error {
	var conns []*grpc.ClientConn
	for _, address := range slices.Repeat(addresses, connsPerNode) {
		conn, err := dial(address)
		if err != nil {
			return err
		}
		t.onClose(func() { _ = conn.Close() }) // No call is in flight by then.
		conns = append(conns, conn)
	}
	t.addTwice(name, cpu, func(ctx context.Context, route int, key string) error {
		return shouldRateLimit(ctx, conns[route%len(conns)], key)
	})
	return nil
}

// shouldRateLimit sends one request as Envoy does. It must be allowed, and must have matched a limit.
func shouldRateLimit(ctx context.Context, conn *grpc.ClientConn, key string) error {
	req := &envoyv1.RateLimitRequest{
		Domain: envoyDomain, Descriptors: []*envoyv1.Descriptor{{Entries: []*envoyv1.Entry{{Key: strictPolicy, Value: []byte(key)}}}},
	}
	var res envoyv1.RateLimitResponse
	if err := conn.Invoke(ctx, envoyv1.ShouldRateLimit, req, &res); err != nil {
		return err
	}
	if res.OverallCode != envoyv1.Code_CODE_OK || len(res.Statuses) != 1 || res.Statuses[0].LimitRemaining == 0 {
		return fmt.Errorf("%w: %v", errDenied, &res)
	}
	return nil
}

// enterRatelimit adds one process of envoyproxy/ratelimit, whose Redis writes nothing to disk.
func (t *contest) enterRatelimit(ctx context.Context, c *Config, r *Report) error {
	if c.Ratelimit == "" || c.Redis == "" {
		r.Skipped = append(r.Skipped, noRatelimit)
		return nil
	}
	store, err := startRedis(ctx, c, "ratelimit-redis", false)
	if err != nil {
		return err
	}
	t.onClose(store.stop)
	service := &baseline{name: "ratelimit"}
	t.onClose(service.stop)
	if err := startRatelimit(service, c, store.clients[0]); err != nil {
		return err
	}
	if err := service.waitReady(ctx, func(ctx context.Context, conn *grpc.ClientConn) error {
		return shouldRateLimit(ctx, conn, "ready")
	}); err != nil {
		return err
	}
	cpu := func() time.Duration { return service.cpu() + store.cpu() }
	return t.enterEnvoyService(ratelimitChecks, cpu, slices.Repeat(service.clients, c.Nodes))
}

// startRatelimit starts envoyproxy/ratelimit as a process of service. redis is the address of its store.
func startRatelimit(service *baseline, c *Config, redis string) error {
	dir := filepath.Join(c.Dir, "ratelimit", "config")
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	if err := os.WriteFile(filepath.Join(dir, "bench.yaml"), []byte(ratelimitFile), 0o600); err != nil {
		return err
	}
	port, err := ports.ReserveRange(3)
	if err != nil {
		return err
	}
	const host = "127.0.0.1"
	return service.start(c.Dir, "service", net.JoinHostPort(host, fmt.Sprint(port)), []string{c.Ratelimit}, []string{
		"RUNTIME_ROOT=" + c.Dir, "RUNTIME_SUBDIRECTORY=ratelimit", "RUNTIME_WATCH_ROOT=false", "DISABLE_STATS=true",
		"REDIS_SOCKET_TYPE=tcp", "REDIS_URL=" + redis, "HOST=" + host, "GRPC_HOST=" + host, "DEBUG_HOST=" + host,
		fmt.Sprint("GRPC_PORT=", port), fmt.Sprint("PORT=", port+1), fmt.Sprint("DEBUG_PORT=", port+2),
	})
}
