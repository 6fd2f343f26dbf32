package server_test

import (
	"context"
	"encoding/json"
	"fmt"
	"math"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/edge/edgehttp"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// limitsOfSix has a policy for each strategy. Each allows 6 units at once.
var limitsOfSix = map[string]string{
	"gcra":    "strategy: gcra, limit: 6, period: 4s",
	"bucket":  "strategy: tokenBucket, burst: 6, limit: 1.3, period: 1s",
	"leaky":   "strategy: leakyBucket, limit: 2, period: 1s, maxDelay: 2500ms",
	"fixed":   "strategy: fixedWindow, limit: 6, period: 4s",
	"sliding": "strategy: slidingWindow, limit: 6, period: 5s, buckets: 7",
	"log":     "strategy: slidingWindowLog, limit: 6, period: 3s",
	"quota":   "limit: 6, period: 5s, anchor: 700",
	"rolling": "strategy: slidingWindow, limit: 6, period: 4s, buckets: 4",
	"fair":    "limit: 6, period: 4s, fairShare: true",
}

// A response is what a client learns from one of the APIs.
type response struct {
	allowed   bool
	reason    string
	remaining int64
	// retryAfter is 0 if the response has no retry time.
	retryAfter time.Duration
}

// An api sends a request with the same key and cost for each of the policies.
type api struct {
	name string
	// unit is the resolution of the API's retry time.
	unit   time.Duration
	stacks bool
	send   func(ctx context.Context, policies []string, key string, cost int64) (response, error)
}

func contractAPI(conn *grpc.ClientConn) api {
	client := throttlekitv1.NewRateLimiterClient(conn)
	return api{"v1", time.Millisecond, true, func(ctx context.Context, policies []string, key string, cost int64) (response, error) {
		req := &throttlekitv1.CheckRequest{Policy: policies[0], Key: key, Cost: cost, SelfPaced: true}
		for _, p := range policies[1:] {
			req.Also = append(req.Also, &throttlekitv1.Part{Policy: p, Key: key, Cost: cost})
		}
		res, err := client.Check(ctx, req)
		d := res.GetDecision()
		retryAfter := time.Duration(d.TrueRetryAfterMs()) * time.Millisecond
		return response{d.GetAllowed(), strategy.Reason(d.GetReason()).String(), d.TrueRemaining(), retryAfter}, err
	}}
}

func sdkAPI(e *edge.Edge) api {
	return api{"sdk", time.Millisecond, true, func(ctx context.Context, policies []string, key string, cost int64) (response, error) {
		if len(policies) == 1 {
			d, err := e.Limiter(policies[0]).Check(ctx, key, cost)
			return response{d.Allowed, d.Reason.String(), d.Remaining, d.RetryAfter}, err
		}
		var parts []edge.Part
		for _, p := range policies {
			parts = append(parts, edge.Part{Limiter: e.Limiter(p), Key: key, Cost: cost})
		}
		d, err := edge.CheckAll(ctx, parts...)
		return response{d.Allowed, d.Reason.String(), d.Remaining, d.RetryAfter}, err
	}}
}

func httpAPI(e *edge.Edge) api {
	return api{"http", time.Second, false, func(ctx context.Context, policies []string, key string, cost int64) (response, error) {
		o := edgehttp.DefaultOptions()
		o.Key, o.Cost = func(*http.Request) string { return key }, func(*http.Request) int64 { return cost }
		limit, err := edgehttp.New(e.Limiter(policies[0]), o)
		if err != nil {
			return response{}, err
		}
		w := httptest.NewRecorder()
		limit(http.NotFoundHandler()).ServeHTTP(w, httptest.NewRequestWithContext(ctx, "GET", "/", nil))
		r := response{allowed: w.Code == http.StatusNotFound}
		if _, err := fmt.Sscanf(w.Header().Get("RateLimit"), "%q;a=%d", new(string), &r.remaining); err != nil || r.allowed {
			return r, err
		}
		if field := w.Header().Get("Retry-After"); field != "" {
			seconds, _ := strconv.Atoi(field)
			r.retryAfter = time.Duration(max(1, seconds)) * time.Second
		}
		var body struct{ Reason string }
		err = json.Unmarshal(w.Body.Bytes(), &body)
		r.reason = body.Reason
		return r, err
	}}
}

// envoyAPI takes the remaining units and the retry time from the status with the fewest remaining
// units, as Envoy does for its headers.
func envoyAPI(conn *grpc.ClientConn) api {
	return api{"envoy", time.Second, true, func(ctx context.Context, policies []string, key string, cost int64) (response, error) {
		req, res := &envoyv1.RateLimitRequest{Domain: "shop", HitsAddend: uint32(cost)}, new(envoyv1.RateLimitResponse)
		for _, p := range policies {
			req.Descriptors = append(req.Descriptors, &envoyv1.Descriptor{Entries: []*envoyv1.Entry{{Key: p, Value: []byte(key)}}})
		}
		err := conn.Invoke(ctx, envoyv1.ShouldRateLimit, req, res)
		r := response{allowed: res.OverallCode == envoyv1.Code_CODE_OK, remaining: math.MaxInt64}
		r.reason = res.GetDynamicMetadata().GetFields()["reason"].GetStringValue()
		for _, st := range res.Statuses {
			if st.Code == res.OverallCode && int64(st.LimitRemaining) < r.remaining {
				r.remaining, r.retryAfter = int64(st.LimitRemaining), st.DurationUntilReset.AsDuration()
			}
		}
		return r, err
	}}
}

// Under every strategy and stack, and through every API: after a denial with the reason LIMIT, a retry
// at the stated time is admitted, and one that is a unit earlier is denied. A cost above the limit has
// the reason TOO_LARGE and no retry time. Exactly the remaining number of unit requests is admitted.
func TestResponsesAreTrue(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		requests := [][]string{{"fixed", "sliding"}, {"gcra", "log", "quota"}, {"rolling", "bucket"}, {"leaky", "fixed"}}
		var limiters, rules strings.Builder
		for name, spec := range limitsOfSix {
			requests = append(requests, []string{name})
			// All keys of a fair share draw on one budget, so each API has its own policies.
			for _, api := range []string{"v1", "sdk", "http", "envoy"} {
				fmt.Fprintf(&limiters, "  %s-%s: {%s}\n", name, api, spec)
			}
			fmt.Fprintf(&rules, "%s-envoy: {policy: %[1]s-envoy, prepaid: true}, ", name)
		}
		file := fmt.Sprintf("version: 2\npolicies:\n%sdomains: {shop: {%s}}\n", &limiters, &rules)
		cluster := testcluster.NewCluster(t, file, testcluster.WithNodes(3))
		follower := cluster.Nodes[0]
		if follower == cluster.Leader() {
			follower = cluster.Nodes[1]
		}
		var clients sync.WaitGroup
		for _, a := range []api{
			contractAPI(follower.Conn()), sdkAPI(cluster.NewEdge()), httpAPI(cluster.NewEdge()), envoyAPI(cluster.EnvoyConn()),
		} {
			for _, names := range requests {
				c := &truthClient{t: t, api: a, key: strings.Join(names, "+")}
				for _, name := range names {
					c.policies = append(c.policies, name+"-"+a.name)
				}
				if a.stacks || len(names) == 1 {
					clients.Go(c.run)
				}
			}
		}
		clients.Wait()
	})
}

// A truthClient is the only user of one key, and checks the responses of one API.
type truthClient struct {
	t        *testing.T
	api      api
	policies []string
	key      string
}

func (c *truthClient) errorf(format string, args ...any) {
	c.t.Helper()
	c.t.Errorf("%v: %s", c.policies, fmt.Sprintf(format, args...))
}

func (c *truthClient) request(cost int64) response {
	r, err := c.api.send(c.t.Context(), c.policies, c.key, cost)
	if err != nil {
		c.errorf("cost %d: %v", cost, err)
	}
	return r
}

func (c *truthClient) run() {
	random := rand.New(rand.NewPCG(uint64(len(c.key)), uint64(c.key[0])<<8|uint64(c.api.name[0])))
	if r := c.request(7); r.allowed || r.reason != "TOO_LARGE" || r.retryAfter != 0 || r.remaining != 6 {
		c.errorf("a cost above the limit: %+v", r)
	}
	for round := range 5 {
		time.Sleep(time.Duration(random.IntN(700)) * time.Millisecond)
		cost := 1 + random.Int64N(3)
		if round%2 == 0 {
			c.checkRemaining(cost)
		}
		c.checkRetry(cost)
		if r := c.request(7); r.allowed || r.reason != "TOO_LARGE" || r.retryAfter != 0 {
			c.errorf("a cost above the limit, on a key that is in use: %+v", r)
		}
	}
}

// burst sends n requests at the same instant. Under a leaky bucket, most APIs respond to an admitted
// request only when its turn has come, so burst returns a function that waits for the responses.
func (c *truthClient) burst(n, cost int64) (countAdmitted func() int64) {
	admitted := make(chan bool, n)
	for range n {
		go func() { admitted <- c.request(cost).allowed }()
	}
	return func() (count int64) {
		for range n {
			if <-admitted {
				count++
			}
		}
		return count
	}
}

func (c *truthClient) checkRemaining(cost int64) {
	begin := time.Now()
	r := c.request(cost)
	if time.Since(begin) >= time.Millisecond {
		return // A leaky bucket has delayed the response, so the count is out of date.
	}
	if !r.allowed && len(c.policies) > 1 {
		return // The count is that of the part with the longest wait, and another part may have less.
	}
	admitted := c.burst(r.remaining+1, 1)()
	if admitted == r.remaining-1 && strings.Contains(c.key, "gcra") { // See strategy.Decision.Remaining.
		time.Sleep(time.Millisecond)
		admitted += c.burst(1, 1)()
	}
	if admitted != r.remaining {
		c.errorf("%d requests were admitted after %+v", admitted, r)
	}
}

func (c *truthClient) checkRetry(cost int64) {
	awaitBurst := sync.OnceValue(c.burst(6, cost))
	defer awaitBurst()
	if strings.HasPrefix(c.key, "leaky+") {
		awaitBurst() // Waiting requests take the other part's units only at their turns, like those of another client.
	}
	time.Sleep(2 * time.Millisecond) // The burst has been decided.
	begin := time.Now()
	r := c.request(cost)
	if r.allowed {
		return // A window has just ended, or a unit has just been refilled.
	}
	if r.reason != "LIMIT" || r.retryAfter <= 0 || r.remaining >= cost {
		c.errorf("the denial of the cost %d is %+v", cost, r)
		return
	}
	time.Sleep(time.Until(begin.Add(r.retryAfter - c.api.unit)))
	if c.request(cost).allowed {
		c.errorf("the cost %d was admitted %v too early after %+v", cost, c.api.unit, r)
		return
	}
	time.Sleep(time.Until(begin.Add(r.retryAfter)))
	if again := c.request(cost); !again.allowed {
		c.errorf("the retry of the cost %d after %+v got %+v", cost, r, again)
	}
}

// A descriptor with a cost of 0 is decided before the others. If it denies the request, the response must
// still have the longer wait of another descriptor.
func TestEnvoyGetsTheLongestWait(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		conn := testcluster.NewCluster(t, `version: 2
policies:
  short: {strategy: slidingWindowLog, limit: 1, period: 10s}
  long: {strategy: slidingWindowLog, limit: 1, period: 1h}
domains: {shop: {short: {policy: short}, long: {policy: long}}}
`).EnvoyConn()
		req, res := &envoyv1.RateLimitRequest{Domain: "shop"}, new(envoyv1.RateLimitResponse)
		for _, name := range []string{"short", "long"} {
			req.Descriptors = append(req.Descriptors, &envoyv1.Descriptor{Entries: []*envoyv1.Entry{{Key: name, Value: []byte("k")}}})
		}
		for range 2 {
			if err := conn.Invoke(t.Context(), envoyv1.ShouldRateLimit, req, res); err != nil {
				t.Fatal(err)
			}
			req.Descriptors[0].HitsAddend = wrapperspb.UInt64(0)
		}
		policy := res.DynamicMetadata.GetFields()["policy"].GetStringValue()
		if wait := res.Statuses[0].DurationUntilReset.AsDuration(); wait != time.Hour || policy != "long" {
			t.Errorf("got %v, want a wait of one hour for the policy long", res)
		}
	})
}
