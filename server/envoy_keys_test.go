package server_test

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

// A gateway sends RLS requests for the domain d to the nodes of a cluster in turn.
type gateway struct {
	t     *testing.T
	conns []*grpc.ClientConn
	sent  int
}

func newGateway(t *testing.T, cluster *testcluster.Cluster) *gateway {
	g := &gateway{t: t}
	for _, n := range cluster.Nodes {
		g.conns = append(g.conns, n.EnvoyConn())
	}
	return g
}

// ask sends a descriptor with the entry KEY=VALUE. If ownLimit is not 0, it brings that limit per day.
func (g *gateway) ask(entry string, ownLimit uint32) *envoyv1.RateLimitResponse {
	g.t.Helper()
	key, value, _ := strings.Cut(entry, "=")
	d, res := &envoyv1.Descriptor{Entries: []*envoyv1.Entry{{Key: key, Value: []byte(value)}}}, new(envoyv1.RateLimitResponse)
	if ownLimit != 0 {
		d.Limit = &envoyv1.Override{RequestsPerUnit: ownLimit, Unit: envoyv1.Unit_UNIT_DAY}
	}
	ctx, cancel := context.WithTimeout(g.t.Context(), 2*time.Second)
	defer cancel()
	g.sent++
	req := &envoyv1.RateLimitRequest{Domain: "d", Descriptors: []*envoyv1.Descriptor{d}}
	if err := g.conns[g.sent%len(g.conns)].Invoke(ctx, envoyv1.ShouldRateLimit, req, res); err != nil {
		g.t.Fatal(err)
	}
	return res
}

// use sends n requests that must pass.
func (g *gateway) use(entry string, n int) {
	g.t.Helper()
	for i := range n {
		if res := g.ask(entry, 0); res.OverallCode != envoyv1.Code_CODE_OK {
			g.t.Fatalf("%s: request %d got %v", entry, i+1, res)
		}
	}
}

// exhaust sends requests until every node denies one. It checks their number, and the limit and reason of
// the last response, against want.
func (g *gateway) exhaust(entry string, ownLimit uint32, want string) {
	g.t.Helper()
	var res *envoyv1.RateLimitResponse
	allowed := 0
	for denied := 0; denied < len(g.conns) && allowed < 1000; {
		res = g.ask(entry, ownLimit)
		if res.OverallCode == envoyv1.Code_CODE_OK {
			allowed++
		} else {
			denied++
		}
	}
	limit := res.Statuses[0].CurrentLimit
	got := fmt.Sprintf("%d more of %d per %s, %s", allowed, limit.GetRequestsPerUnit(),
		strings.TrimPrefix(limit.GetUnit().String(), "UNIT_"), res.DynamicMetadata.GetFields()["reason"].GetStringValue())
	if got != want {
		g.t.Errorf("%s: got %s, want %s", entry, got, want)
	}
}

// dailyRules returns an envoyproxy/ratelimit configuration with daily limits, each given as KEY=VALUE:LIMIT.
func dailyRules(rules ...string) string {
	file := "domain: d\ndescriptors:\n"
	for _, rule := range rules {
		entry, limit, _ := strings.Cut(rule, ":")
		key, value, _ := strings.Cut(entry, "=")
		file += fmt.Sprintf("- {key: %s, value: %q, rate_limit: {unit: day, requests_per_unit: %s}}\n", key, value, limit)
	}
	return file
}

func TestEnvoyRulesShareCounts(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		general := dailyRules("user:10", "org:1000")
		cluster := testcluster.NewCluster(t, general, testcluster.WithNodes(3))
		g := newGateway(t, cluster)
		apply := func(file string) {
			cluster.ApplyPolicies(file)
			synctest.Wait()
		}
		g.exhaust("user=ann", 0, "10 more of 10 per DAY, LIMIT")
		g.use("user=bob", 8)
		g.exhaust("user=cy", 0, "10 more of 10 per DAY, LIMIT")
		g.use("org=busy", 200) // The nodes lease this key.
		apply(dailyRules("user:10", "user=ann:15", "user=bob:5", "org:1000", "org=busy:150"))
		g.exhaust("user=ann", 0, "5 more of 15 per DAY, LIMIT")
		g.exhaust("user=bob", 0, "0 more of 5 per DAY, LIMIT")
		g.exhaust("user=cy", 15, "5 more of 15 per DAY, LIMIT")
		g.exhaust("user=cy", 0, "0 more of 10 per DAY, LIMIT")
		g.exhaust("user=cy", 16, "1 more of 16 per DAY, LIMIT")
		time.Sleep(100 * time.Millisecond)
		g.exhaust("org=busy", 0, "0 more of 150 per DAY, LIMIT")
		apply(general)
		g.exhaust("user=ann", 0, "0 more of 10 per DAY, LIMIT")
		g.exhaust("user=bob", 0, "2 more of 10 per DAY, LIMIT")
		g.use("org=busy", 100)
		g.exhaust("org=busy", 310, "10 more of 310 per DAY, LIMIT")
	})
}

// refund sends a descriptor with the entry KEY=VALUE and n negative hits, which must get OK.
func (g *gateway) refund(entry string, n uint64) {
	g.t.Helper()
	key, value, _ := strings.Cut(entry, "=")
	d := &envoyv1.Descriptor{Entries: []*envoyv1.Entry{{Key: key, Value: []byte(value)}}}
	d.HitsAddend, d.IsNegativeHits = wrapperspb.UInt64(n), true
	req, res := &envoyv1.RateLimitRequest{Domain: "d", Descriptors: []*envoyv1.Descriptor{d}}, new(envoyv1.RateLimitResponse)
	ctx, cancel := context.WithTimeout(g.t.Context(), 2*time.Second)
	defer cancel()
	g.sent++
	err := g.conns[g.sent%len(g.conns)].Invoke(ctx, envoyv1.ShouldRateLimit, req, res)
	if err != nil || res.OverallCode != envoyv1.Code_CODE_OK {
		g.t.Fatal(res, err)
	}
}

func TestEnvoyRefunds(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cluster := testcluster.NewCluster(t, dailyRules("user:10", "user=ann:15", "org:1000"), testcluster.WithNodes(3))
		for i, g := range []*gateway{newGateway(t, cluster), newGateway(t, cluster.NewRegion("east"))} {
			user := fmt.Sprint("user=", i)
			g.exhaust(user, 0, "10 more of 10 per DAY, LIMIT")
			g.refund(user, 4)
			g.exhaust(user, 0, "4 more of 10 per DAY, LIMIT")
			g.refund(user, 99)
			g.exhaust(user, 0, "10 more of 10 per DAY, LIMIT")
			g.refund("user=ann", 99)
			g.exhaust("user=ann", 0, "15 more of 15 per DAY, LIMIT")
			org := fmt.Sprint("org=", i)
			g.use(org, 300) // The nodes lease this key.
			g.refund(org, 200)
			g.exhaust(org, 0, "900 more of 1000 per DAY, LIMIT")
		}

		cluster.ApplyPolicies(`
version: 2
policies:
  daily: { strategy: fixedWindow, limit: 3, period: 24h }
  credits: { limit: 100, period: never, windows: { daily: { limit: 3, period: 24h } } }
domains:
  d:
    "credits": { policy: credits, prepaid: true, refunds: true }
    "opted": { policy: daily, refunds: true }
    "plain": { policy: daily }
`)
		synctest.Wait()
		g := newGateway(t, cluster)
		g.use("plain=k", 3)
		g.refund("plain=k", 2)
		g.exhaust("plain=k", 0, "0 more of 3 per DAY, LIMIT")
		g.refund("opted=k", 2)
		g.exhaust("opted=k", 0, "2 more of 3 per DAY, LIMIT")

		g.use("credits=k", 3)
		for range cluster.Nodes { // Each node gets one refund.
			g.refund("credits=k", 1)
		}
		g.use("credits=k", 3)
	})
}

func TestEnvoyKeyRecords(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cluster := testcluster.NewCluster(t, dailyRules("user:10", "user=ann:12"), testcluster.WithNodes(3))
		g, keys, ctx := newGateway(t, cluster), cluster.NewEdge().Keys(), t.Context()
		must := func(err error) {
			t.Helper()
			if err != nil {
				t.Fatal(err)
			}
		}
		g.exhaust("user=ann", 0, "12 more of 12 per DAY, LIMIT")
		must(keys.Set(ctx, "d/user", "ann", edge.KeyRecord{Limit: 15}))
		g.exhaust("user=ann", 0, "3 more of 15 per DAY, LIMIT")
		g.exhaust("user=ann", 99, "0 more of 15 per DAY, LIMIT")
		must(keys.TopUp(ctx, "d/user", "ann", 2, "payment"))
		g.exhaust("user=ann", 0, "2 more of 15 per DAY, LIMIT")
		must(keys.Reset(ctx, "d/user", "ann"))
		g.use("user=ann", 15)

		must(keys.Set(ctx, "d/user", "bob", edge.KeyRecord{Unlimited: true}))
		g.use("user=bob", 50)
		if status := g.ask("user=bob", 0).Statuses[0]; status.CurrentLimit != nil {
			t.Errorf("an unlimited key has the status %v", status)
		}
		must(keys.Block(ctx, "d/user", "bob", time.Hour))
		time.Sleep(100 * time.Millisecond)
		if res := g.ask("user=bob", 0); res.Statuses[0].DurationUntilReset.GetSeconds() != 3600 {
			t.Errorf("a key that is blocked for an hour gets %v", res)
		}

		must(keys.Set(ctx, "d/user", "cy", edge.KeyRecord{Blocked: true}))
		g.exhaust("user=cy", 0, "0 more of 10 per DAY, BLOCKED")
		g.exhaust("user=cy", 99, "0 more of 99 per DAY, BLOCKED")
		if res := g.ask("user=cy", 0); res.Statuses[0].DurationUntilReset != nil {
			t.Errorf("a key that is blocked without an end gets %v", res)
		}
		must(keys.Unblock(ctx, "d/user", "cy"))
		g.exhaust("user=cy", 0, "10 more of 10 per DAY, LIMIT")
	})
}

func TestEnvoySeveralWindows(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		g := newGateway(t, testcluster.NewCluster(t, `version: 2
policies:
  api: {strategy: fixedWindow, limit: 5, period: 1d, windows: {minute: {strategy: gcra, limit: 3, period: 1m}}}
domains: {d: {user: {policy: api}}}
`))
		g.exhaust("user=ann", 0, "3 more of 3 per MINUTE, LIMIT")
		time.Sleep(time.Minute)
		g.exhaust("user=ann", 0, "2 more of 5 per DAY, LIMIT")
	})
}

// A response reports the limit that a pattern gives to the key. The rule's own limit does not hide the pattern from a window.
func TestEnvoyPatterns(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		g := newGateway(t, testcluster.NewCluster(t, `
policies:
  fixed: {limit: 10, period: 1d, patterns: {"bad*": {limit: 0}}}
  smooth: {strategy: gcra, limit: 10, period: 1d, patterns: {"bad*": {limit: 0}}}
  both: {limit: 10, period: 1d, windows: {w: {limit: 9, period: 1h}}, patterns: {"*free*": {windows: {w: {limit: 2}}}}}
domains:
  d: {fixed: {policy: fixed}, smooth: {policy: smooth}, both: {policy: both, limit: 20}}
`))
		g.exhaust("fixed=bad", 0, "0 more of 0 per DAY, TOO_LARGE")
		g.exhaust("smooth=bad", 0, "0 more of 0 per DAY, TOO_LARGE")
		padding := strings.Repeat("x", 100)
		g.exhaust("both="+padding+"free"+padding, 0, "2 more of 2 per HOUR, LIMIT")
	})
}
