//go:build slow

package acceptance

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/edge/edgegrpc"
	"github.com/tkcoord/tkcoord/edge/edgehttp"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/server/decide"
)

var planPolicies = policyFile(map[string]string{
	"plain":  "strategy: fixedWindow, limit: 2, period: 1h, plans: {pro: {limit: 5}}",
	"leased": "strategy: fixedWindow, limit: 2, period: 1h, leasing: {}, fleetLeases: true, failOpen: false, plans: {pro: {limit: 5}}",
	"log":    "strategy: slidingWindowLog, limit: 2, period: 1h, plans: {pro: {limit: 5}}",
	"windows": "strategy: fixedWindow, limit: 2, period: 1h, plans: {pro: {limit: 5}}, " +
		"windows: {day: {strategy: fixedWindow, limit: 9, period: 24h}}",
	"tokens": "limit: 2, period: 1h, overdraft: true, plans: {pro: {limit: 5}}",
	"hot":    "strategy: fixedWindow, limit: 1000, period: 1h, leasing: {}, fleetLeases: true, failOpen: false, plans: {trial: {limit: 5}}",
})

// planClients returns a client for each way in which a request can name plan, at the edge e or through stub.
func planClients(e *edge.Edge, stub throttlekitv1.RateLimiterClient, plan string, debits bool) map[string]client {
	if debits {
		return map[string]client{
			"Meter": func(ctx context.Context, policy, key string, cost int64) (edge.Decision, error) {
				return e.Meter(policy).WithPlan(plan).Check(ctx, key, cost)
			},
			"Debit": func(ctx context.Context, policy, key string, cost int64) (edge.Decision, error) {
				res, err := stub.Debit(ctx, &throttlekitv1.DebitRequest{Policy: policy, Key: key, Tokens: cost, Plan: plan})
				return convertDecision(res.GetDecision()), err
			},
		}
	}
	return map[string]client{
		"Limiter": func(ctx context.Context, policy, key string, cost int64) (edge.Decision, error) {
			return e.Limiter(policy).WithPlan(plan).Check(ctx, key, cost)
		},
		"CheckAll": func(ctx context.Context, policy, key string, cost int64) (edge.Decision, error) {
			d, err := edge.CheckAll(ctx,
				edge.Part{Limiter: e.Limiter(outerPolicy)}, edge.Part{Limiter: e.Limiter(policy), Key: key, Cost: cost, Plan: plan})
			return d.Decision, err
		},
		"Check": func(ctx context.Context, policy, key string, cost int64) (edge.Decision, error) {
			res, err := stub.Check(ctx, &throttlekitv1.CheckRequest{Policy: policy, Key: key, Cost: cost, Plan: plan})
			return convertDecision(res.GetDecision()), err
		},
		"CheckMany": func(ctx context.Context, policy, key string, cost int64) (edge.Decision, error) {
			res, err := stub.CheckMany(ctx, &throttlekitv1.CheckManyRequest{Policy: policy, Keys: []string{key}, Cost: cost, Plan: plan})
			if err != nil {
				return edge.Decision{}, err
			}
			return convertDecision(res.Decisions[0]), nil
		},
	}
}

func TestRequestsNamePlans(t *testing.T) {
	runOnCluster(t, planPolicies, func(t *testing.T, root *testcluster.Cluster) {
		region := root.NewRegion("eu")
		for place, c := range map[string]*testcluster.Cluster{"root": root, "region": region} {
			node := c.Nodes[0]
			if node == c.Leader() {
				node = c.Nodes[len(c.Nodes)-1]
			}
			e, stub := c.NewEdge(), throttlekitv1.NewRateLimiterClient(node.Conn())
			for _, policy := range []string{"plain", "leased", "log", "windows", "tokens"} {
				clientsOf := func(plan string) map[string]client { return planClients(e, stub, plan, policy == "tokens") }
				for name := range clientsOf("") {
					key := place + name
					// Each step follows the cached denial of the previous one, and the key has one count.
					for _, step := range []struct {
						plan     string
						admitted int
					}{{"", 2}, {"pro", 3}, {"", 0}} {
						if admitted, _ := drain(t, []client{clientsOf(step.plan)[name]}, policy, key); admitted != step.admitted {
							t.Errorf("%s/%s with the plan %q: %d admitted, want %d", policy, key, step.plan, admitted, step.admitted)
						}
					}
					d, err := clientsOf("gold")[name](t.Context(), policy, key, 1)
					if d.Allowed || !errors.Is(err, edge.ErrUnknownPlan) && reason.Of(err) != reason.UnknownPlan {
						t.Errorf("%s/%s with an unknown plan: %+v, %v", policy, key, d, err)
					}
				}
				if d, err := e.Limiter(policy).WithPlan("pro").Peek(t.Context(), "new"); err != nil || d.Remaining != 5 {
					t.Errorf("%s: the SDK's Peek at the %s: %+v, %v", policy, place, d, err)
				}
			}
			peek, err := stub.Peek(t.Context(), &throttlekitv1.PeekRequest{Policy: "log", Plan: "pro"})
			must(t, err)
			forecast, err := stub.Forecast(t.Context(), &throttlekitv1.ForecastRequest{Policy: "log", Plan: "pro"})
			if err != nil || peek.Decision.Remaining != 5 || forecast.Forecast.SpendableNow != 5 {
				t.Errorf("at the %s: %v, %v, %v", place, peek, forecast, err)
			}
			req := &throttlekitv1.CheckRequest{Policy: "plain", Key: "retry", IdempotencyKey: place}
			_, err = stub.Check(t.Context(), req)
			must(t, err)
			req.Plan = "pro"
			if _, err := stub.Check(t.Context(), req); reason.Of(err) != reason.IdempotencyKeyReused {
				t.Errorf("at the %s: a retry with another plan: %v", place, err)
			}
		}
	})
}

func TestPlansDoNotUseLeases(t *testing.T) {
	runOnNode(t, planPolicies, func(t *testing.T, root *testcluster.Cluster) {
		for key, c := range map[string]*testcluster.Cluster{"root": root, "region": root.NewRegion("eu")} {
			e, stub := c.NewEdge(), throttlekitv1.NewRateLimiterClient(c.Conn())
			spendUntilLeased(t, []client{limiterClient(e), checkClient(c, 0)}, "hot", key, 200)
			for name, check := range planClients(e, stub, "trial", false) {
				if d, err := check(t.Context(), "hot", key, 1); err != nil || d.Allowed {
					t.Errorf("%s at the %s: %+v, %v", name, key, d, err)
				}
			}
			if _, err := e.Limiter("hot").WithPlan("\xff").Check(t.Context(), key, 1); !errors.Is(err, edge.ErrUnknownPlan) {
				t.Errorf("a plan that is not UTF-8: %v", err)
			}
		}
	})
}

func TestMiddlewareNamesPlansAndReportsBlocks(t *testing.T) {
	runOnNode(t, planPolicies, func(t *testing.T, c *testcluster.Cluster) {
		e := c.NewEdge()
		httpOptions := edgehttp.DefaultAdmitOptions()
		httpOptions.Key = func(*http.Request) string { return "ann" }
		httpOptions.Plan = func(*http.Request) string { return "pro" }
		limit, err := edgehttp.New(e.Limiter("plain"), httpOptions.Options)
		must(t, err)
		admit, err := edgehttp.Admit(edge.Axes{Rate: e.Limiter("plain")}, httpOptions)
		must(t, err)
		get := func(middleware func(http.Handler) http.Handler) *httptest.ResponseRecorder {
			w := httptest.NewRecorder()
			middleware(http.NotFoundHandler()).ServeHTTP(w, httptest.NewRequestWithContext(t.Context(), http.MethodGet, "/", nil))
			return w
		}
		grpcOptions := edgegrpc.DefaultAdmitOptions()
		grpcOptions.Key = func(context.Context, string) string { return "ann" }
		grpcOptions.Plan = func(context.Context, string) string { return "pro" }
		interceptor, err := edgegrpc.New(e.Limiter("plain"), grpcOptions.Options)
		must(t, err)
		admitter, err := edgegrpc.Admit(edge.Axes{Rate: e.Limiter("plain")}, grpcOptions)
		must(t, err)
		call := func(intercept grpc.UnaryServerInterceptor) error {
			echo := func(_ context.Context, req any) (any, error) { return req, nil }
			_, err := intercept(t.Context(), nil, &grpc.UnaryServerInfo{}, echo)
			return err
		}
		for _, w := range []*httptest.ResponseRecorder{get(limit), get(admit)} {
			if w.Header().Get("RateLimit-Limit") != "5" {
				t.Errorf("the headers are %v", w.Header())
			}
		}
		must(t, errors.Join(call(interceptor.Unary), call(admitter.Unary)))

		must(t, e.Keys().Set(t.Context(), "plain", "ann", edge.KeyRecord{Unlimited: true}))
		if w := get(limit); w.Code != http.StatusNotFound || w.Header().Get("RateLimit") != "" {
			t.Errorf("an unlimited key gets %d with %v", w.Code, w.Header())
		}
		for duration, retryAfter := range map[time.Duration]string{0: "", time.Minute: "60"} {
			must(t, e.Keys().Unblock(t.Context(), "plain", "ann")) // A block never shortens an earlier one.
			must(t, e.Keys().Block(t.Context(), "plain", "ann", duration))
			w := get(limit)
			if w.Code != http.StatusTooManyRequests || w.Header().Get("Retry-After") != retryAfter ||
				!strings.Contains(w.Body.String(), "BLOCKED") {
				t.Errorf("a block for %v gets %d with %v and %s", duration, w.Code, w.Header(), w.Body)
			}
			err := call(interceptor.Unary)
			if status.Code(err) != codes.ResourceExhausted || reason.Of(err) != "BLOCKED" ||
				(reason.RetryDelay(err) == 0) != (duration == 0) {
				t.Errorf("a block for %v gets %v", duration, err)
			}
		}
	})
}

// The limit in an Envoy descriptor travels from any node to the owner, and can raise the key's limit.
func TestNodesCarryRequestedLimits(t *testing.T) {
	runOnCluster(t, planPolicies, func(t *testing.T, root *testcluster.Cluster) {
		for i, n := range append(root.NewRegion("eu").Nodes, root.Nodes...) {
			isAllowed := func(cost, limit int64) bool {
				part := fsm.Part{Policy: "leased", Key: strconv.Itoa(i), Cost: cost, Incurred: cost == 0}
				part.Requested.Limit = limit
				r := &decide.Request{Charge: fsm.Charge{Parts: []fsm.Part{part}}, Caller: decide.Caller{Method: envoyv1.ShouldRateLimit}}
				res, err := n.Server().Services().Decider().Decide(t.Context(), r)
				must(t, err)
				return res.Decisions[0].Allowed
			}
			for _, step := range []struct {
				limit, cost int64
				allowed     bool
			}{{0, 2, true}, {0, 1, false}, {4, 2, true}, {4, 1, false}, {5, 1, true}} {
				allowed, left, raised := isAllowed(step.cost, step.limit), isAllowed(0, step.limit), isAllowed(0, 100)
				if allowed != step.allowed || left || !raised {
					t.Errorf("node %d, %+v: allowed %t, and then %t and %t", i, step, allowed, left, raised)
				}
			}
		}
	})
}

// A limit of 0 admits nothing but top-ups and plans, through every API, at the root and in a region.
func TestLimitOfZero(t *testing.T) {
	const plans = ", period: 1d, plans: {pro: {limit: 5}}"
	specs := map[string]string{
		"plain":     "limit: 0" + plans,
		"leased":    "limit: 0, leasing: {batch: 10}" + plans,
		"overdraft": "limit: 0, overdraft: true" + plans,
		"pattern":   `limit: 1000, leasing: {batch: 10}, patterns: {"*": {limit: 0}}` + plans,
		"gcra":      `strategy: gcra, limit: 1000, leasing: {batch: 10}, patterns: {"*": {limit: 0}}` + plans,
	}
	runOnCluster(t, policyFile(specs), func(t *testing.T, root *testcluster.Cluster) {
		keys := root.NewEdge().Keys()
		for place, c := range map[string]*testcluster.Cluster{"root": root, "region": root.NewRegion("eu")} {
			var clients []client
			for _, a := range allAPIs {
				clients = append(clients, a.newClient(c, 0))
			}
			for policy := range specs {
				expect := func(when string, want int) {
					if admitted, denial := drain(t, clients, policy, place); admitted != want {
						t.Errorf("%s at the %s, %s: %d admitted, want %d; %+v", policy, place, when, admitted, want, denial)
					}
					time.Sleep(2 * time.Second) // Cached denials expire.
				}
				expect("at first", 0)
				must(t, keys.Set(t.Context(), policy, place, edge.KeyRecord{Plan: "pro"}))
				expect("with a plan", 5)
				if policy == "gcra" { // Only fixed windows have top-ups.
					continue
				}
				must(t, keys.Unset(t.Context(), policy, place))
				must(t, keys.TopUp(t.Context(), policy, place, 205, "payment"))
				expect("after a top-up", 200)
			}
		}
	})
}

// Patterns see the whole of a long key, through every API, at the root and in a region.
func TestPatternsOfLongKeys(t *testing.T) {
	padding := strings.Repeat("x", 100)
	keys := map[string]string{
		"*:free": padding + ":free", "*:free:*": padding + ":free:" + padding, padding + "*": padding + "y", "*" + padding: "y" + padding,
		"*#*": "#" + padding, // Every shortened key has this character.
	}
	specs, patterns := map[string]string{}, slices.Sorted(maps.Keys(keys))
	for i, pattern := range patterns {
		sizes := fmt.Sprintf(", period: 1d, patterns: {%q: {limit: 2}}", pattern)
		specs[fmt.Sprint("leased", i)] = "limit: 300, leasing: {batch: 10}" + sizes
		specs[fmt.Sprint("gcra", i)] = "strategy: gcra, limit: 300" + sizes
		specs[fmt.Sprint("windows", i)] = fmt.Sprintf(
			"limit: 999, period: 1d, windows: {w: {limit: 300, period: 2d}}, patterns: {%q: {windows: {w: {limit: 2}}}}", pattern)
	}
	runOnCluster(t, policyFile(specs), func(t *testing.T, root *testcluster.Cluster) {
		operations := root.NewEdge().Keys()
		for place, c := range map[string]*testcluster.Cluster{"root": root, "region": root.NewRegion("eu")} {
			var clients []client
			for _, a := range allAPIs {
				clients = append(clients, a.newClient(c, 0))
			}
			for policy := range specs {
				key := keys[patterns[policy[len(policy)-1]-'0']]
				// TryAllow asks for a lease, which must not have the policy's own limit.
				limiter, admitted := c.NewEdge().Limiter(policy), 0
				for range 10 {
					if ok, _ := limiter.TryAllow(key, 1); ok {
						admitted++
					}
					time.Sleep(100 * time.Millisecond)
				}
				if n, _ := drain(t, clients, policy, key); admitted+n != 2 {
					t.Errorf("%s at the %s: %d requests of the matching key were admitted, want 2", specs[policy], place, admitted+n)
				}
				if s, err := operations.Get(t.Context(), policy, key); err != nil || s.Pattern == "" {
					t.Errorf("%s: the key's status is %+v, %v", specs[policy], s, err)
				}
				must(t, operations.Reset(t.Context(), policy, key))
				if !strings.HasPrefix(policy, "leased") { // Draining a large limit takes long.
					continue
				}
				other := place + strings.Repeat("z", 200)
				if n, _ := drain(t, clients, policy, other); n != 300 {
					t.Errorf("%s at the %s: %d requests of another long key were admitted, want 300", specs[policy], place, n)
				}
			}
		}
	})
}

// An end user who picks the shortened form of another key as a name can neither use nor reset the other key's count.
func TestShortenedFormIsAnotherKey(t *testing.T) {
	runOnCluster(t, policyFile(map[string]string{"login": "limit: 5, period: 1d"}), func(t *testing.T, c *testcluster.Cluster) {
		var clients []client
		for _, a := range allAPIs {
			clients = append(clients, a.newClient(c, 0))
		}
		keys := c.NewEdge().Keys()
		for _, victim := range []string{strings.Repeat("v", 81), strings.Repeat("v", 10_000)} {
			expect := func(when, key string, want int) {
				t.Helper()
				time.Sleep(2 * time.Second) // Cached denials expire.
				if admitted, _ := drain(t, clients, "login", key); admitted != want {
					t.Errorf("%s: %d requests were admitted, want %d", when, admitted, want)
				}
			}
			expect("the victim", victim, 5)
			status, err := keys.Get(t.Context(), "login", victim)
			must(t, err)
			expect("the attacker", status.Key, 5)
			must(t, keys.Reset(t.Context(), "login", status.Key))
			expect("the victim after the attacker's reset", victim, 0)
			must(t, keys.WithStoredNames().Reset(t.Context(), "login", status.Key))
			expect("the victim after an operator's reset", victim, 5)
		}
	})
}

// The policy's limit of 0 does not keep a region from leasing the credits of a key that has a plan at the root.
func TestRegionLeasesUnderALimitOfZero(t *testing.T) {
	policies := policyFile(map[string]string{"p": "limit: 0, period: 1d, plans: {pro: {limit: 1000000}}"})
	runOnNode(t, policies, func(t *testing.T, root *testcluster.Cluster) {
		must(t, root.NewEdge().Keys().Set(t.Context(), "p", "ann", edge.KeyRecord{Plan: "pro"}))
		clients := []client{limiterClient(root.NewRegion("eu").NewEdge())}
		spendUntilLeased(t, clients, "p", "ann", 2000) // The key first gets a home, and an escrow only once it is found to be busy.
		if local := spendUntilLeased(t, clients, "p", "ann", 2000); local < 1000 {
			t.Errorf("the edge decided %d of 2000 requests, want most of them", local)
		}
	})
}

// A meter waits for its turn under a leaky bucket, as a limiter does.
func TestMeterIsPaced(t *testing.T) {
	runOnNode(t, policyFile(waitSpecs), func(t *testing.T, c *testcluster.Cluster) {
		meter, begin := c.NewEdge().Meter("leaky"), time.Now()
		for range 5 {
			if d, err := meter.Check(t.Context(), "k", 1); err != nil || !d.Allowed {
				t.Fatalf("%+v, %v", d, err)
			}
		}
		if took := time.Since(begin); took < 1900*time.Millisecond {
			t.Errorf("five debits at two a second took %v", took)
		}
	})
}
