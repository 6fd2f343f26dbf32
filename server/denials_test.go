package server_test

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

// limitsOfTen has a policy of each kind that goes through the log. Each allows 10 units at once.
// The token bucket refills by a power of two each millisecond, so that its arithmetic is exact.
var limitsOfTen = map[string]string{
	"gcra":             "strategy: gcra, limit: 10, period: 1h",
	"tokenBucket":      "strategy: tokenBucket, burst: 10, limit: 0.0019073486328125, period: 1s",
	"fixedWindow":      "strategy: fixedWindow, limit: 10, period: 1h",
	"slidingWindow":    "strategy: slidingWindow, limit: 10, period: 1h",
	"slidingWindowLog": "strategy: slidingWindowLog, limit: 10, period: 1h",
	"fairEscrow":       "limit: 10, period: 1h, fairShare: true",
	"tokenBudget":      "limit: 10, period: 1h, overdraft: true",
}

// denialPolicies returns a file with the policy "cached", the same policy without the cache as
// "uncached", a generous policy "wide", and the Envoy domain "shop".
func denialPolicies(spec string) string {
	return fmt.Sprintf(`version: 2
policies:
  cached: {%s}
  uncached: {%[1]s, cacheDenials: false}
  wide: {strategy: gcra, limit: 1000000, period: 1s}
domains: {shop: {cached: {policy: cached}, uncached: {policy: uncached}}}
`, spec)
}

// A spender charges cost to the key "k" of a policy, through one of the methods of the public API.
type spender func(ctx context.Context, c throttlekitv1.RateLimiterClient, policy string, cost int64) (*throttlekitv1.Decision, error)

func spendByCheck(ctx context.Context, c throttlekitv1.RateLimiterClient, policy string, cost int64) (*throttlekitv1.Decision, error) {
	res, err := c.Check(ctx, &throttlekitv1.CheckRequest{Policy: policy, Key: "k", Cost: cost})
	return res.GetDecision(), err
}

func spendByStack(ctx context.Context, c throttlekitv1.RateLimiterClient, policy string, cost int64) (*throttlekitv1.Decision, error) {
	also := []*throttlekitv1.Part{{Policy: policy, Key: "k", Cost: cost}}
	res, err := c.Check(ctx, &throttlekitv1.CheckRequest{Policy: "wide", Key: "k", Also: also})
	return res.GetDecision(), err
}

func spendByCheckMany(ctx context.Context, c throttlekitv1.RateLimiterClient, policy string, cost int64) (*throttlekitv1.Decision, error) {
	res, err := c.CheckMany(ctx, &throttlekitv1.CheckManyRequest{Policy: policy, Keys: []string{"k"}, Cost: cost})
	if err != nil {
		return nil, err
	}
	return res.Decisions[0], nil
}

func spendByDebit(ctx context.Context, c throttlekitv1.RateLimiterClient, policy string, cost int64) (*throttlekitv1.Decision, error) {
	res, err := c.Debit(ctx, &throttlekitv1.DebitRequest{Policy: policy, Key: "k", Tokens: cost})
	return res.GetDecision(), err
}

// A denialTest is a cluster on virtual time, and a client of one of its followers.
type denialTest struct {
	*testing.T
	cluster *testcluster.Cluster
	client  throttlekitv1.RateLimiterClient
	spender spender
}

func runDenialTest(t *testing.T, spec string, spend spender, test func(*denialTest), opts ...testcluster.Option) {
	synctest.Test(t, func(t *testing.T) {
		cluster := testcluster.NewCluster(t, denialPolicies(spec), append(opts, testcluster.WithNodes(3))...)
		follower := cluster.Nodes[0]
		if follower == cluster.Leader() {
			follower = cluster.Nodes[1]
		}
		test(&denialTest{T: t, cluster: cluster, client: throttlekitv1.NewRateLimiterClient(follower.Conn()), spender: spend})
	})
}

func (t *denialTest) spend(policy string, cost int64) *throttlekitv1.Decision {
	t.Helper()
	d, err := t.spender(t.Context(), t.client, policy, cost)
	if err != nil {
		t.Fatal(err)
	}
	return d
}

// entriesDuring returns the number of log entries that were written while f ran.
func (t *denialTest) entriesDuring(f func()) uint64 {
	node := t.cluster.Leader().Server().Node()
	before := node.Status().LastIndex
	f()
	return node.Status().LastIndex - before
}

// A cached denial costs no log entry, and is the response that the log would have given.
func TestRepeatedDenials(t *testing.T) {
	t.Parallel()
	for name, spec := range limitsOfTen {
		spenders := map[string]spender{"Check": spendByCheck, "stack": spendByStack, "CheckMany": spendByCheckMany}
		if name == "tokenBudget" {
			spenders = map[string]spender{"Debit": spendByDebit}
		}
		for method, spend := range spenders {
			t.Run(name+"/"+method, func(t *testing.T) { runDenialTest(t, spec, spend, testRepeatedDenials) })
		}
	}
}

func testRepeatedDenials(t *denialTest) {
	// The costs include a smaller one that must pass after a denial, repetitions of denials whose
	// Remaining has changed in between, and larger costs, whose RetryAfter may be longer.
	for i, cost := range []int64{7, 5, 5, 1, 5, 6, 5, 2, 1, 1, 3, 1, 3} {
		got, want := t.spend("cached", cost), t.spend("uncached", cost)
		// The third request repeats a denial, and later ones may. Other nodes could have lowered its Remaining since.
		want.RemainingIsEstimate = (i == 2 || i > 2 && got.RemainingIsEstimate) && !want.Allowed && want.Remaining > 0
		if !proto.Equal(got, want) {
			t.Fatalf("request %d with the cost %d: got %v, and without the cache %v", i, cost, got, want)
		}
		time.Sleep(20 * time.Millisecond)
	}
	const repeats = 20
	repeat := func(policy string) uint64 {
		return t.entriesDuring(func() {
			for range repeats {
				if d := t.spend(policy, 1); d.Allowed {
					t.Fatalf("an exhausted key was allowed: %v", d)
				}
			}
		})
	}
	if n := repeat("cached"); n != 0 {
		t.Errorf("%d repeated denials wrote %d entries, want none", repeats, n)
	}
	if n := repeat("uncached"); n < repeats {
		t.Errorf("%d denials with cacheDenials: false wrote %d entries, want one each", repeats, n)
	}
	time.Sleep(time.Second)
	if n := repeat("cached"); n == 0 || n > 2 {
		t.Errorf("after a second, %d denials wrote %d entries, want one for the first of them", repeats, n)
	}
}

// The cache holds nobody back beyond the RetryAfter of a denial.
func TestCachedDenialEndsAtRetryAfter(t *testing.T) {
	t.Parallel()
	runDenialTest(t, "strategy: gcra, limit: 4, period: 1s", spendByCheck, func(t *denialTest) {
		t.spend("cached", 4)
		t.spend("cached", 1)
		time.Sleep(100 * time.Millisecond)
		wait := time.Duration(t.spend("cached", 1).RetryAfterMs) * time.Millisecond
		if wait != 150*time.Millisecond {
			t.Fatalf("the repeated denial says to retry after %v, want 150ms", wait)
		}
		time.Sleep(wait)
		if d := t.spend("cached", 1); !d.Allowed {
			t.Errorf("the retry at the stated time was denied: %v", d)
		}
	})
}

// An edge of the SDK repeats denials too, unless the policy switches that off.
func TestRepeatedDenialsAtEdges(t *testing.T) {
	t.Parallel()
	runDenialTest(t, limitsOfTen["gcra"], nil, func(t *denialTest) {
		e := t.cluster.NewEdge()
		const repeats = 20
		repeat := func(policy string) uint64 {
			limiter := e.Limiter(policy)
			if !limiter.Allow(t.Context(), "k", 10) || limiter.Allow(t.Context(), "k", 1) {
				t.Fatalf("%s does not allow exactly 10 units", policy)
			}
			return t.entriesDuring(func() {
				for range repeats {
					limiter.Allow(t.Context(), "k", 1)
				}
			})
		}
		if n := repeat("cached"); n != 0 {
			t.Errorf("%d repeated denials wrote %d entries, want none", repeats, n)
		}
		if n := repeat("uncached"); n < repeats {
			t.Errorf("%d denials with cacheDenials: false wrote %d entries, want one each", repeats, n)
		}
	})
}

// Envoy's requests reach the log as stacks or, under a token budget, as costs to consume.
func TestRepeatedDenialsForEnvoy(t *testing.T) {
	t.Parallel()
	for _, name := range []string{"gcra", "tokenBudget"} {
		t.Run(name, func(t *testing.T) { runDenialTest(t, limitsOfTen[name], nil, testRepeatedDenialsForEnvoy) })
	}
}

func testRepeatedDenialsForEnvoy(t *denialTest) {
	conn := t.cluster.EnvoyConn()
	const requests = 20
	send := func(policy string) (allowed int) {
		entries := []*envoyv1.Entry{{Key: policy, Value: []byte("k")}}
		req := &envoyv1.RateLimitRequest{Domain: "shop", Descriptors: []*envoyv1.Descriptor{{Entries: entries}}}
		for range requests {
			var res envoyv1.RateLimitResponse
			if err := conn.Invoke(t.Context(), envoyv1.ShouldRateLimit, req, &res); err != nil {
				t.Fatal(err)
			}
			if res.OverallCode == envoyv1.Code_CODE_OK {
				allowed++
			}
		}
		return allowed
	}
	for policy, want := range map[string]uint64{"cached": 0, "uncached": requests} {
		if allowed := send(policy); allowed != 10 {
			t.Fatalf("%s allowed %d requests, want 10", policy, allowed)
		}
		if n := t.entriesDuring(func() { send(policy) }); n != want {
			t.Errorf("%d repeated denials under %s wrote %d entries, want %d", requests, policy, n, want)
		}
	}
}

// A request for the index of its log entry bypasses the caches of both a region and its parent.
func TestIndexHeaderBypassesCachedDenials(t *testing.T) {
	t.Parallel()
	runDenialTest(t, limitsOfTen["gcra"], spendByCheck, func(t *denialTest) {
		t.client = throttlekitv1.NewRateLimiterClient(t.cluster.NewRegion("eu").Conn())
		t.spend("cached", 10)
		t.spend("cached", 1)
		ctx := metadata.AppendToOutgoingContext(t.Context(), reason.IndexHeader, "1")
		var header metadata.MD
		if _, err := t.client.Check(ctx, &throttlekitv1.CheckRequest{Policy: "cached", Key: "k"}, grpc.Header(&header)); err != nil {
			t.Fatal(err)
		}
		if len(header.Get(reason.IndexHeader)) != 1 {
			t.Errorf("the response has the headers %v, want the index of an entry", header)
		}
	})
}

func TestPolicyChangeDropsCachedDenials(t *testing.T) {
	t.Parallel()
	runDenialTest(t, limitsOfTen["fixedWindow"], spendByCheck, func(t *denialTest) {
		t.spend("cached", 10)
		t.spend("cached", 1)
		t.cluster.ApplyPolicies(denialPolicies("strategy: fixedWindow, limit: 11, period: 1h"))
		if d := t.spend("cached", 1); !d.Allowed {
			t.Errorf("a request within the raised limit was denied: %v", d)
		}
	})
}

// The repetition of an allowed call gets its first response, although the key has been denied since.
func TestIdempotentCallsBypassCachedDenials(t *testing.T) {
	t.Parallel()
	runDenialTest(t, limitsOfTen["fixedWindow"], spendByCheck, func(t *denialTest) {
		for range 2 {
			res, err := t.client.Check(t.Context(), &throttlekitv1.CheckRequest{Policy: "cached", Key: "k", Cost: 10, IdempotencyKey: "a"})
			if err != nil || !res.Decision.Allowed {
				t.Fatalf("got %v, %v, want the first response", res, err)
			}
			t.spend("cached", 1)
		}
	})
}

// A CheckMany sends only the keys without a cached denial to the log, and keeps the order of all.
func TestCheckManyWithCachedDenials(t *testing.T) {
	t.Parallel()
	runDenialTest(t, limitsOfTen["gcra"], spendByCheck, func(t *denialTest) {
		t.spend("cached", 10)
		t.spend("cached", 6)
		keys := []string{"a", "k", "a", "b", "k"}
		res, err := t.client.CheckMany(t.Context(), &throttlekitv1.CheckManyRequest{Policy: "cached", Keys: keys, Cost: 6})
		if err != nil {
			t.Fatal(err)
		}
		var got string
		for _, d := range res.Decisions {
			got += fmt.Sprintf("%t:%d ", d.Allowed, d.Remaining)
		}
		if want := "true:4 false:0 false:4 true:4 false:0 "; got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	})
}
