package server_test

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

const windowsAndBlocks = `
version: 2
policies:
  api:
    limit: 1000
    period: day
    windows: {minute: {strategy: slidingWindowLog, limit: 400, period: 1m}}
  login: {strategy: fixedWindow, limit: 300, period: 1m, blockFor: 15m}
domains: {shop: {api: {policy: api}, login: {policy: login}}}
`

// entrancesOf returns one function for each way to make a request in a cluster. Each reports whether the
// request was allowed.
func entrancesOf(t *testing.T, c *testcluster.Cluster) []func(policy, key string) bool {
	t.Helper()
	client, envoy, e := throttlekitv1.NewRateLimiterClient(c.Conn()), c.EnvoyConn(), c.NewEdge()
	return []func(policy, key string) bool{
		func(policy, key string) bool {
			res, err := client.Check(t.Context(), &throttlekitv1.CheckRequest{Policy: policy, Key: key})
			if err != nil {
				t.Fatal(err)
			}
			return res.Decision.Allowed
		},
		func(policy, key string) bool {
			d, err := e.Limiter(policy).Check(t.Context(), key, 1)
			if err != nil {
				t.Fatal(err)
			}
			return d.Allowed
		},
		func(policy, key string) bool {
			entries := []*envoyv1.Entry{{Key: policy, Value: []byte(key)}}
			req := &envoyv1.RateLimitRequest{Domain: "shop", Descriptors: []*envoyv1.Descriptor{{Entries: entries}}}
			var res envoyv1.RateLimitResponse
			if err := envoy.Invoke(t.Context(), envoyv1.ShouldRateLimit, req, &res); err != nil {
				t.Fatal(err)
			}
			return res.OverallCode == envoyv1.Code_CODE_OK
		},
	}
}

// The limits are large enough for a key to earn a lease, with which a holder would bypass the other window
// and the block.
func TestWindowsAndBlocksHoldAtEveryEntrance(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		root := testcluster.NewCluster(t, windowsAndBlocks)
		region := root.NewRegion("eu")
		entrances := append(entrancesOf(t, root), entrancesOf(t, region)...)
		expect := func(policy string, requests, want int) {
			t.Helper()
			allowed := 0
			for i := range requests {
				if entrances[i%len(entrances)](policy, "ann") {
					allowed++
				}
			}
			if allowed != want {
				t.Fatalf("%d of %d requests under %s were allowed, want %d", allowed, requests, policy, want)
			}
		}
		keys, inRegion := root.NewEdge().Keys(), region.NewEdge().Keys()
		describe := func(policy string) edge.KeyStatus {
			t.Helper()
			s, err := inRegion.Get(t.Context(), policy, "ann")
			if err != nil {
				t.Fatal(err)
			}
			return s
		}
		change := func(err error) {
			t.Helper()
			if err != nil {
				t.Fatal(err)
			}
			time.Sleep(time.Second) // Cached denials end.
		}

		expect("api", 430, 400)
		if s := describe("api"); s.Used != 400 || s.Windows["minute"].Used != 400 || !strings.Contains(s.Explanation, "minute decides") {
			t.Errorf("the status of a key that a window denies is %+v", s)
		}
		change(keys.Set(t.Context(), "api", "ann", edge.KeyRecord{Windows: map[string]edge.WindowException{"minute": {Limit: 410}}}))
		expect("api", 20, 10)
		change(keys.Set(t.Context(), "api", "ann", edge.KeyRecord{Limit: 415}))
		time.Sleep(time.Minute)
		expect("api", 20, 5)
		if s := describe("api").Windows["minute"]; s.Used != 5 {
			t.Errorf("the window has counted %d requests, want only the 5 that were allowed", s.Used)
		}

		time.Sleep(time.Until(time.Now().Truncate(time.Minute).Add(time.Minute + time.Second)))
		expect("login", 301, 300)
		time.Sleep(2 * time.Minute)
		expect("login", 12, 0)
		// NB: in some runs the region is the key's home. A home counts from the earliest time that the root's
		// clock can show, which falls behind by a millisecond for each second without a response from the root.
		const left, maxLag = 13 * time.Minute, 50 * time.Millisecond
		s := describe("login")
		if s.Reason != strategy.ReasonBlocked || time.Until(s.BlockedUntil) != left || s.RetryAfter < left || s.RetryAfter > left+maxLag {
			t.Errorf("the status of a blocked key is %+v", s)
		}
		setAccess(t, root, "eu", new(true))
		change(inRegion.Reset(t.Context(), "login", "ann"))
		expect("login", 12, 12)
	})
}

// A change of a pattern keeps the count, and reaches an edge that has leased credits under the higher limit.
func TestLoweredPatternReachesLeases(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		withLimit := func(n string) string {
			return `{"policies": {"api": {"strategy": "fixedWindow", "limit": 10, "period": "1h",
				"patterns": {"pro:*": {"limit": ` + n + `}}}}}`
		}
		c := testcluster.NewCluster(t, withLimit("100000"))
		l := c.NewEdge().Limiter("api")
		if err := l.SetBatch(edge.Batch{Size: 5000}); err != nil {
			t.Fatal(err)
		}
		expect := func(requests, want int) {
			t.Helper()
			allowed := 0
			for range requests {
				if l.Allow(t.Context(), "pro:ann", 1) {
					allowed++
				}
			}
			if allowed != want {
				t.Fatalf("%d of %d requests were allowed, want %d", allowed, requests, want)
			}
		}
		expect(100, 100)
		c.ApplyPolicies(withLimit("120"))
		time.Sleep(100 * time.Millisecond)
		expect(100, 20)
		c.ApplyPolicies(withLimit("125"))
		time.Sleep(100 * time.Millisecond)
		expect(100, 5)
	})
}
