package server_test

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

// A shadowTest has a cluster whose policies can be put into shadow mode. The test runs on virtual time.
type shadowTest struct {
	*testing.T
	cluster *testcluster.Cluster
	client  throttlekitv1.RateLimiterClient
	edge    *edge.Edge
	// limiters has the policies, with SHADOW in place of the value of each key shadow.
	limiters string
}

// runShadowTest runs test with the given limiters in shadow mode.
func runShadowTest(t *testing.T, limiters string, test func(*shadowTest)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := &shadowTest{T: t, limiters: limiters}
		s.cluster = testcluster.NewCluster(t, s.file(true))
		s.client, s.edge = throttlekitv1.NewRateLimiterClient(s.cluster.Conn()), s.cluster.NewEdge()
		test(s)
	})
}

func (t *shadowTest) file(shadow bool) string {
	return "version: 2\npolicies:\n" + strings.ReplaceAll(t.limiters, "SHADOW", fmt.Sprint(shadow))
}

// setShadow switches the policies, and waits for much less than the lifetime of a cached denial.
func (t *shadowTest) setShadow(shadow bool) {
	t.cluster.ApplyPolicies(t.file(shadow))
	time.Sleep(50 * time.Millisecond)
}

func (t *shadowTest) must(err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func (t *shadowTest) wantUsed(policy, key string, want int64) {
	t.Helper()
	if s, err := t.edge.Keys().Get(t.Context(), policy, key); err != nil || s.Used != want {
		t.Errorf("%s/%s has used %d, %v, want %d", policy, key, s.Used, err, want)
	}
}

// wantReported checks how many requests of a key Observe.Report lists as would-be denials.
func (t *shadowTest) wantReported(policy, key string, want int64) {
	t.Helper()
	time.Sleep(3 * time.Second) // Edges report their traffic.
	res, err := tkcoordv1.NewObserveClient(t.cluster.Conn()).Report(t.Context(), &tkcoordv1.ReportRequest{})
	t.must(err)
	var got int64
	for _, p := range res.Policies {
		for _, k := range p.TopShadowed.GetKeys() {
			if p.Name == policy && k.Key == key {
				got = k.Count
			}
		}
	}
	if got != want {
		t.Errorf("%d requests of %s/%s are reported as would-be denials, want %d", got, policy, key, want)
	}
}

// A shadowRequest makes one request, and returns whether it was allowed and whether only by shadow mode.
type shadowRequest func(key string) (allowed, shadow bool)

// want makes n requests, and checks how many are denied, and how many are allowed only by shadow mode.
func (t *shadowTest) want(request shadowRequest, key string, n, wantDenied, wantShadow int) {
	t.Helper()
	denied, shadowed := 0, 0
	for range n {
		if allowed, shadow := request(key); !allowed {
			denied++
		} else if shadow {
			shadowed++
		}
	}
	if denied != wantDenied || shadowed != wantShadow {
		t.Errorf("%s: of %d requests, %d were denied and %d allowed by shadow mode, want %d and %d",
			key, n, denied, shadowed, wantDenied, wantShadow)
	}
}

// requestsIn returns a request under all of the policies for each API of a cluster that has stacks.
func (t *shadowTest) requestsIn(c *testcluster.Cluster, policies ...string) map[string]shadowRequest {
	client, envoy, e := throttlekitv1.NewRateLimiterClient(c.Conn()), c.EnvoyConn(), c.NewEdge()
	partsOf := func(key string) (parts []edge.Part) {
		for _, p := range policies {
			parts = append(parts, edge.Part{Limiter: e.Limiter(p), Key: key, Cost: 1})
		}
		return parts
	}
	return map[string]shadowRequest{
		"grpc": func(key string) (bool, bool) {
			req := &throttlekitv1.CheckRequest{Policy: policies[0], Key: key}
			for _, p := range policies[1:] {
				req.Also = append(req.Also, &throttlekitv1.Part{Policy: p, Key: key})
			}
			res, err := client.Check(t.Context(), req)
			t.must(err)
			if d := res.Decision; d.Allowed && d.RetryAfterMs != 0 || d.Unenforced && len(policies) > 1 {
				t.Errorf("the response %v makes its client slow down", res)
			}
			return res.Decision.Allowed, res.Decision.Shadow
		},
		"sdk": func(key string) (bool, bool) {
			v, err := edge.CheckAll(t.Context(), partsOf(key)...)
			t.must(err)
			return v.Allowed, v.Shadow
		},
		"reserve": func(key string) (bool, bool) {
			r, err := edge.ReserveAll(t.Context(), edge.ReserveOptions{}, partsOf(key)...)
			t.must(err)
			t.must(r.Settle(t.Context(), 1))
			return r.Allowed, r.Shadow
		},
		"envoy": func(key string) (bool, bool) {
			req, res := &envoyv1.RateLimitRequest{Domain: "d"}, new(envoyv1.RateLimitResponse)
			for _, p := range policies {
				req.Descriptors = append(req.Descriptors, &envoyv1.Descriptor{Entries: []*envoyv1.Entry{{Key: p, Value: []byte(key)}}})
			}
			t.must(envoy.Invoke(t.Context(), envoyv1.ShouldRateLimit, req, res))
			shadow := res.DynamicMetadata.GetFields()["shadow"] != nil
			return res.OverallCode == envoyv1.Code_CODE_OK, shadow
		},
	}
}

// Each limit allows 200 requests, which is enough for leases. Enforcement begins and ends while denials are
// cached.
func TestShadowCountsAsIfEnforced(t *testing.T) {
	const window = "strategy: fixedWindow, limit: 200, period: 1h"
	for name, limit := range map[string]string{
		"fixedWindow": window + ", shadow: SHADOW",
		"gcra":        "strategy: gcra, limit: 200, period: 1000h, shadow: SHADOW",
		"twoTier":     window + ", leasing: {batch: 10}, shadow: SHADOW",
		"blockFor":    window + ", blockFor: 1h, shadow: SHADOW",
		"window":      "strategy: fixedWindow, limit: 9999, period: 1h, blockFor: 1h, windows: {w: {" + window + ", shadow: SHADOW}}",
	} {
		t.Run(name, func(t *testing.T) {
			runShadowTest(t, "  p: {"+limit+"}\ndomains: {d: {p: {policy: p}}}", func(t *shadowTest) {
				requests := t.requestsIn(t.cluster, "p")
				for api, request := range requests {
					t.want(request, api, 220, 0, 20)
					t.wantReported("p", api, 20)
				}
				t.setShadow(false)
				for api, request := range requests {
					t.want(request, api, 3, 3, 0)
				}
				if name == "window" { // The denials have blocked the keys.
					t.wantUsed("p", "grpc", 220)
					if s, err := t.edge.Keys().Get(t.Context(), "p", "grpc"); err != nil || s.Windows["w"].Used != 200 {
						t.Errorf("the window has used %d, %v, want 200", s.Windows["w"].Used, err)
					}
					return
				}
				t.wantUsed("p", "grpc", 200)
				t.setShadow(true)
				for api, request := range requests {
					t.want(request, api, 3, 0, 3)
				}
			})
		})
	}
}

const shadowStack = `
  real: {strategy: fixedWindow, limit: 400, period: 1h, leasing: {}, fleetLeases: true, failOpen: false}
  trial: {strategy: fixedWindow, limit: 5, period: 1h, leasing: {}, fleetLeases: true, failOpen: false, shadow: SHADOW}
  loose: {strategy: fixedWindow, limit: 9999, period: 1h, leasing: {}, fleetLeases: true, failOpen: false, shadow: SHADOW}
domains: {d: {real: {policy: real}, trial: {policy: trial}, loose: {policy: loose}}}
`

func TestShadowPartsOfAStack(t *testing.T) {
	runShadowTest(t, shadowStack, func(t *shadowTest) {
		for api, request := range t.requestsIn(t.cluster, "trial", "real", "loose") {
			t.want(request, api, 410, 10, 395)
			t.wantReported("trial", api, 395)
			t.wantUsed("trial", api, 5)
		}
		// Neither the other trial nor the denied requests affect what a part in shadow mode is charged.
		t.wantUsed("loose", "reserve", 400)

		// Putting an alternative into shadow mode must not deny what it has allowed so far.
		either := &throttlekitv1.CheckRequest{
			Policy: "real", Key: "grpc", AnyOf: true, Also: []*throttlekitv1.Part{{Policy: "trial", Key: "grpc"}},
		}
		if res, err := t.client.Check(t.Context(), either); !res.GetDecision().GetShadow() {
			t.Errorf("two exhausted alternatives, of which one is in shadow mode: got %v, %v", res, err)
		}
		either.Key = "new"
		if res, err := t.client.Check(t.Context(), either); res.GetDecision().GetShadow() || res.GetBindingPolicy() != "real" {
			t.Errorf("an enforced alternative with room: got %v, %v", res, err)
		}
	})
}

// A holder that does not answer has all credits of the part in shadow mode.
func TestShadowPartDoesNotWaitForARecall(t *testing.T) {
	runShadowTest(t, shadowStack, func(t *shadowTest) {
		_, err := tkcoordv1.NewEdgeClient(t.cluster.Conn()).Exchange(t.Context(), &tkcoordv1.ExchangeRequest{
			EdgeId: "silent", Incarnation: 1, Seq: 1,
			LeaseRequests: []*tkcoordv1.LeaseRequest{{Policy: "trial", Key: "k", Need: 5, Want: 5}},
		})
		t.must(err)
		req := &throttlekitv1.CheckRequest{
			Policy: "trial", Key: "k", Also: []*throttlekitv1.Part{{Policy: "real", Key: "k"}}, IdempotencyKey: "once",
		}
		start := time.Now()
		for range 2 { // The second response is the stored one.
			res, err := t.client.Check(t.Context(), req)
			t.must(err)
			if d := res.Decision; !d.Shadow || d.Reason != throttlekitv1.Reason_REASON_LEASED_ELSEWHERE || d.Remaining != 399 {
				t.Errorf("got %v", res)
			}
		}
		if waited := time.Since(start); waited > 100*time.Millisecond {
			t.Errorf("the requests have waited for %v", waited)
		}
		t.wantUsed("real", "k", 1)
	})
}

func TestShadowDoesNotFloodTheLog(t *testing.T) {
	runShadowTest(t, strings.Replace(shadowStack, "limit: 400", "limit: 100000", 1), func(t *shadowTest) {
		for _, policies := range [][]string{{"trial"}, {"real", "trial"}} {
			requests := t.requestsIn(t.cluster, policies...)
			delete(requests, "reserve") // The log decides every reservation.
			for api, request := range requests {
				key := fmt.Sprint(api, len(policies))
				node := t.cluster.Leader().Server().Node()
				before := node.Status().LastIndex
				t.want(request, key, 500, 0, 495)
				if n := node.Status().LastIndex - before; n > 100 {
					t.Errorf("500 requests under %v through %s took %d log entries", policies, api, n)
				}
			}
		}
	})
}

func TestShadowInARegion(t *testing.T) {
	runShadowTest(t, shadowStack, func(t *shadowTest) {
		region := t.cluster.NewRegion("eu")
		region.ApplyPolicies("version: 2\npolicies: {own: {strategy: fixedWindow, limit: 12, period: 1h}}")
		alone, mixed := t.requestsIn(region, "trial"), t.requestsIn(region, "own", "trial")
		delete(mixed, "envoy")   // The domain has no rule for the region's policy.
		delete(mixed, "reserve") // See TestReservationAcrossClustersIsRefused.
		for api, request := range mixed {
			t.want(request, api, 8, 0, 3)
		}
		t.cluster.Partition()
		time.Sleep(10 * time.Second)
		for api, request := range mixed {
			t.want(request, api, 6, 2, 0)
		}
		for api, request := range alone {
			if allowed, _ := request("cut off"); !allowed {
				t.Errorf("%s: a region that is cut off has denied a request", api)
			}
		}
	})
}

const shadowKinds = `
  api: {strategy: fixedWindow, limit: 2, period: 1h, maxKeys: 2, onMaxKeys: deny, shadow: SHADOW}
  paced: {strategy: leakyBucket, limit: 1, period: 1s, maxDelay: 2s, shadow: SHADOW}
  tokens: {limit: 2, period: 1h, overdraft: true, shadow: SHADOW}
  fair: {limit: 2, period: 1h, fairShare: true, shadow: SHADOW}
  fleet: {strategy: fixedWindow, limit: 20, period: 1h, leasing: {}, fleetLeases: true, failOpen: false, shadow: SHADOW}
  slots: {concurrency: {limit: 2, perKey: true}, shadow: SHADOW}
`

// otherRequests returns the requests that requestsIn lacks. Each allows two requests for a key.
func (t *shadowTest) otherRequests() map[string]shadowRequest {
	ctx := t.Context()
	limiter, err := t.edge.ConcurrencyLimiter("slots", edge.ConcurrencyOptions{MaxWaiting: 1, MaxWait: time.Second, Mode: edge.Shares})
	t.must(err)
	return map[string]shadowRequest{
		"debit": func(key string) (bool, bool) {
			res, _ := t.client.Debit(ctx, &throttlekitv1.DebitRequest{Policy: "tokens", Key: key})
			return res.GetDecision().GetAllowed(), res.GetDecision().GetShadow()
		},
		"meter": func(key string) (bool, bool) {
			d, _ := t.edge.Meter("tokens").Check(ctx, key, 1)
			return d.Allowed, d.Shadow
		},
		"many": func(key string) (bool, bool) {
			res, err := t.client.CheckMany(ctx, &throttlekitv1.CheckManyRequest{Policy: "fair", Keys: []string{key}})
			t.must(err)
			return res.Decisions[0].Allowed, res.Decisions[0].Shadow
		},
		"admit": func(key string) (bool, bool) {
			res, _ := t.client.Admit(ctx, &throttlekitv1.AdmitRequest{Policy: "slots", Key: key})
			return res.GetDecision().GetAllowed(), res.GetDecision().GetShadow()
		},
		"concurrency limiter": func(key string) (bool, bool) {
			a, _ := edge.Axes{Concurrency: limiter}.Admit(ctx, edge.Request{ConcurrencyKey: key})
			return a.Allowed, a.Shadow
		},
		"fleet": func(key string) (bool, bool) {
			req := &throttlekitv1.ReserveRequest{Policy: "fleet", Caller: &throttlekitv1.Caller{Domain: key}, Wants: 10}
			res, _ := throttlekitv1.NewFleetClient(t.cluster.Conn()).Reserve(ctx, req)
			return res.GetLease().GetCapacity() == 10, res.GetLease().GetShadowCapacity() > 0
		},
	}
}

func TestShadowInOtherAPIs(t *testing.T) {
	runShadowTest(t, shadowKinds, func(t *shadowTest) {
		requests := t.otherRequests()
		for api, request := range requests {
			t.want(request, api, 5, 0, 3)
		}
		t.wantReported("tokens", "meter", 3)
		t.wantReported("slots", "concurrency limiter", 3)
		t.wantUsed("tokens", "debit", 2)

		start := time.Now()
		for range 5 {
			t.must(t.edge.Limiter("paced").Wait(t.Context(), "k", 1))
			t.must(t.edge.Limiter("api").Wait(t.Context(), "k", 1))
			if ok, _ := t.edge.Limiter("paced").TryAllow("k", 1); !ok {
				t.Error("TryAllow has denied a request")
			}
		}
		if waited := time.Since(start); waited > 100*time.Millisecond {
			t.Errorf("Wait has waited for %v", waited)
		}
		t.must(t.edge.Keys().Set(t.Context(), "api", "blocked", edge.KeyRecord{Blocked: true}))
		t.edge.Limiter("api").Allow(t.Context(), "last", 1)
		for key, want := range map[string]edge.Reason{"blocked": edge.ReasonBlocked, "overflows": edge.ReasonTooManyKeys} {
			if d, err := t.edge.Limiter("api").Check(t.Context(), key, 1); !d.Allowed || !d.Shadow || d.Reason != want {
				t.Errorf("%s: got %+v, %v", key, d, err)
			}
		}

		t.setShadow(false)
		delete(requests, "admit") // Its slots have expired.
		for api, request := range requests {
			t.want(request, api, 1, 1, 0)
		}
		if ok, _ := t.edge.Limiter("paced").TryAllow("k", 1); ok {
			t.Error("TryAllow is not enforced")
		}
	})
}

func TestShadowDuringAnOutage(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := &shadowTest{T: t, limiters: shadowKinds}
		s.cluster = testcluster.NewCluster(t, s.file(true), testcluster.WithNodes(3))
		s.client, s.edge = throttlekitv1.NewRateLimiterClient(s.cluster.Nodes[0].Conn()), s.cluster.NewEdge()
		requests := s.otherRequests()
		delete(requests, "fleet") // It connects to any node.
		s.cluster.Nodes[1].Kill()
		s.cluster.Nodes[2].Kill()
		time.Sleep(5 * time.Second)
		for api, request := range requests {
			if allowed, _ := request("k"); !allowed {
				t.Errorf("%s has denied a request", api)
			}
		}
	})
}

func TestShadowLeavesPermitsEnforced(t *testing.T) {
	runShadowTest(t, "  lock: {concurrency: {limit: 1}, shadow: SHADOW}", func(t *shadowTest) {
		for i, want := range []bool{true, false} {
			req := &tkcoordv1.AcquireRequest{Policy: "lock", Ticket: fmt.Appendf(nil, "%016d", i), N: 1, TtlMs: 5000}
			if res, err := tkcoordv1.NewEdgeClient(t.cluster.Conn()).Acquire(t.Context(), req); err != nil || (res.Token != 0) != want {
				t.Errorf("caller %d got %v, %v", i+1, res, err)
			}
		}
	})
}

func TestShadowLimitsAreNotInHeaders(t *testing.T) {
	runShadowTest(t, shadowStack, func(t *shadowTest) {
		for i := range 6 {
			req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, t.cluster.Nodes[0].APIURL()+"/v1/auth/trial/key=k", nil)
			t.must(err)
			req.Header.Set("X-Forwarded-For", "192.0.2.1")
			res, err := t.cluster.HTTPClient().Do(req)
			t.must(err)
			t.must(res.Body.Close())
			h := res.Header
			isMarked := h.Get("RateLimit-Shadow") == "LIMIT"
			if res.StatusCode != http.StatusOK || h.Get("RateLimit")+h.Get("Retry-After") != "" || isMarked != (i == 5) {
				t.Errorf("request %d got %s with %v", i+1, res.Status, h)
			}
		}
		req, res := &envoyv1.RateLimitRequest{Domain: "d"}, new(envoyv1.RateLimitResponse)
		req.Descriptors = []*envoyv1.Descriptor{{Entries: []*envoyv1.Entry{{Key: "trial", Value: []byte("k")}}}}
		t.must(t.cluster.EnvoyConn().Invoke(t.Context(), envoyv1.ShouldRateLimit, req, res))
		if res.Statuses[0].CurrentLimit != nil {
			t.Errorf("Envoy would make headers from %v", res)
		}
	})
}

const shadowInRegions = `
  real: {strategy: fixedWindow, limit: 20, period: 1d}
  loose: {strategy: fixedWindow, limit: 1000, period: 1d, shadow: SHADOW}
domains: {d: {real: {policy: real}, loose: {policy: loose}}}
`

func TestShadowDuringARecoveryHold(t *testing.T) {
	runShadowTest(t, shadowInRegions, func(t *shadowTest) {
		region := t.cluster.NewRegion("eu")
		time.Sleep(settleTime)
		t.cluster.Restore(t.cluster.Backup())
		time.Sleep(settleTime)
		for api, request := range t.requestsIn(t.cluster, "loose") {
			if allowed, _ := request(api); !allowed {
				t.Errorf("%s: a held policy in shadow mode has denied a request", api)
			}
		}
		t.want(t.requestsIn(t.cluster, "real", "loose")["grpc"], "root", 2, 2, 0)
		t.want(t.requestsIn(region, "real", "loose")["grpc"], "region", 2, 2, 0)
	})
}
