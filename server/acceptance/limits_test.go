//go:build slow

package acceptance

import (
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
)

// A scene is traffic that lies within one window of a limit.
type scene struct {
	name  string
	limit int64
	// traffic returns the requests. Its argument is the only source of randomness.
	traffic func(*rand.Rand) []request
}

// roundRobin returns n requests of one key that are evenly spaced over span, each at the next client.
func roundRobin(n int, cost int64, span time.Duration) func(*rand.Rand) []request {
	return func(*rand.Rand) (all []request) {
		for i := range n {
			all = append(all, request{at: span * time.Duration(i) / time.Duration(n), client: i, key: "k", cost: cost})
		}
		return all
	}
}

// moving returns the requests of roundRobin with a cost of 1, but each client gets run requests in a
// row. A client that has earned a lease then never uses the rest of it.
func moving(n, run int, span time.Duration) func(*rand.Rand) []request {
	return func(*rand.Rand) []request {
		all := roundRobin(n, 1, span)(nil)
		for i := range all {
			all[i].client = i / run
		}
		return all
	}
}

// atRandom returns n requests of one key with a cost of 1, at random times and clients.
func atRandom(n int, span time.Duration) func(*rand.Rand) []request {
	return func(r *rand.Rand) (all []request) {
		for range n {
			all = append(all, request{at: randomTime(r, span), client: r.Int(), key: "k", cost: 1})
		}
		return all
	}
}

func randomTime(r *rand.Rand, span time.Duration) time.Duration {
	return time.Duration(r.Int64N(int64(span)))
}

// modelCalls returns calls of a language model that cost exactly total tokens together. Most calls
// cost some hundred tokens, and a few cost up to 16,000.
func modelCalls(total int64) func(*rand.Rand) []request {
	return func(r *rand.Rand) (all []request) {
		for left := total; left > 0; left -= all[len(all)-1].cost {
			cost := min(left, 50+r.Int64N(250<<r.IntN(7)))
			all = append(all, request{at: randomTime(r, 20*time.Second), client: len(all), key: "k", cost: cost})
		}
		return all
	}
}

// pageLoads returns the traffic of users whose activity follows Zipf's law. Each page load makes up to
// 20 requests within 300 ms, which a load balancer spreads over the clients.
func pageLoads(pages int) func(*rand.Rand) []request {
	return func(r *rand.Rand) (all []request) {
		users := rand.NewZipf(r, 1.1, 1, 199)
		for range pages {
			key, at := fmt.Sprint("user", users.Uint64()), randomTime(r, 20*time.Second)
			for range 1 + r.IntN(20) {
				all = append(all, request{at: at + randomTime(r, 300*time.Millisecond), client: len(all), key: key, cost: 1})
			}
		}
		return all
	}
}

// refusedLarge leaves 36,000 of 100,000 credits, and then mixes small requests with a large one that is
// rightly refused every 2 s.
func refusedLarge(*rand.Rand) []request {
	all := []request{{key: "k", cost: 64_000}}
	for i := range 390 {
		r := request{at: time.Second + time.Duration(i)*50*time.Millisecond, client: i, key: "k", cost: 10}
		all = append(all, r)
		if i%40 == 0 {
			r.client, r.cost = i/40, 50_000
			all = append(all, r)
		}
	}
	return all
}

// largeAfterSmall lets the clients earn leases with small requests, and then asks for all that is left.
func largeAfterSmall(*rand.Rand) []request {
	return append(roundRobin(300, 1, 3*time.Second)(nil), request{at: 3100 * time.Millisecond, key: "k", cost: 9700})
}

// smallScenes are customers with small limits, and customers whose requests differ in cost.
func smallScenes() []scene {
	return []scene{
		{"5 of 5 in 2 s", 5, roundRobin(5, 1, 2*time.Second)},
		{"15 of 20 in 3 s", 20, roundRobin(15, 1, 3*time.Second)},
		{"40 of 60 in 4 s", 60, roundRobin(40, 1, 4*time.Second)},
		{"50 of 100 in 3 s", 100, roundRobin(50, 1, 3*time.Second)},
		{"90 of 100 in 9 s", 100, roundRobin(90, 1, 9*time.Second)},
		{"80 of 100 in 45 s", 100, roundRobin(80, 1, 45*time.Second)},
		{"130 of 100 in 3 s", 100, roundRobin(130, 1, 3*time.Second)},
		{"80 % of 100,000 tokens", 100_000, modelCalls(80_000)},
		{"80 % of 1,000,000 tokens", 1_000_000, modelCalls(800_000)},
		{"all of 1,000,000 tokens", 1_000_000, modelCalls(1_000_000)},
	}
}

// longerScenes have slow keys too, but more requests than smallScenes.
func longerScenes() []scene {
	return []scene{
		{"800 of 1,000 in 20 s", 1000, roundRobin(800, 1, 20*time.Second)},
		{"Zipf users with page loads", 100, pageLoads(ifLong(400, 60))},
		{"a large request that is refused", 100_000, refusedLarge},
	}
}

// busyScenes have keys that earn leases, and that need every credit of their limit.
func busyScenes() []scene {
	n := ifLong(5000, 400)
	return []scene{
		{"the whole limit, moving from client to client", int64(n), moving(n, n/8, 10*time.Second)},
		{"the whole limit, at random", int64(n), atRandom(n, 5*time.Second)},
		{"the whole limit, at once", int64(n), atRandom(n, 20*time.Millisecond)},
		{"more than the limit, moving from client to client", int64(n), moving(n*6/5, n/7, 10*time.Second)},
		{"more than the limit, at random", int64(n), atRandom(n*3/2, 5*time.Second)},
		{"one request for all that is left", 10_000, largeAfterSmall},
	}
}

// This test and the next two check G8 on a healthy cluster: a key whose demand is within its limit is
// never denied, and a key with more demand gets its whole limit.
func TestSmallLimits(t *testing.T) {
	t.Parallel()
	for _, a := range ifLong(allAPIs, []api{sdk, contractCheck, contractDebit, envoyRLS}) {
		playScenes(t, a, smallScenes(), ifLong([]int{1, 3, 10, 50}, []int{10}))
	}
}

func TestSlowKeys(t *testing.T) {
	t.Parallel()
	for _, a := range ifLong(allAPIs, []api{sdk}) {
		playScenes(t, a, longerScenes(), ifLong([]int{1, 2, 3, 10, 50}, []int{2, 50}))
	}
}

func TestBusyKeys(t *testing.T) {
	t.Parallel()
	for _, a := range ifLong(allAPIs, []api{sdk, sdkStack, sdkMeter, envoyRLS, httpCheck}) {
		playScenes(t, a, busyScenes(), ifLong([]int{3, 10, 50}, []int{10}))
	}
}

// G8 also holds for clients in three regions that are 150 ms from the root.
func TestRegions(t *testing.T) {
	t.Parallel()
	scenes := append(ifLong(append(busyScenes(), smallScenes()...), busyScenes()[:1]),
		scene{"100 of 100, moving from region to region", 100, moving(100, 34, 5*time.Second)})
	for _, a := range ifLong(allAPIs, []api{sdk}) {
		a.inRegions = true
		playScenes(t, a, scenes, []int{6})
		if !a.debits {
			a.name, a.federated = a.name+", federated", true
			playScenes(t, a, scenes, []int{6})
		}
	}
}

// playScenes plays all scenes at the same time, with each number of clients, in one subtest for each
// seed. The windows last a minute.
func playScenes(t *testing.T, a api, scenes []scene, clientCounts []int) {
	if a.atNodes {
		clientCounts = []int{3}
	}
	specs := map[string]string{}
	for i, s := range scenes {
		for _, n := range clientCounts {
			specs[scenePolicy(i, n)] = a.spec(s.limit, time.Minute)
		}
	}
	for seed := range testenv.Seeds(ifLong(2, 1)) {
		t.Run(fmt.Sprint(a.name, ", seed ", seed), func(t *testing.T) {
			runOnCluster(t, policyFile(specs), func(t *testing.T, c *testcluster.Cluster) {
				clients := a.newClients(c, clientCounts[len(clientCounts)-1])
				if time.Now().Second() >= 10 {
					sleepUntilMultiple(time.Minute)
				}
				var playing sync.WaitGroup
				for i, s := range scenes {
					for _, n := range clientCounts {
						requests := s.traffic(rand.New(rand.NewPCG(seed, uint64(i))))
						playing.Go(func() {
							if err := a.judge(s.limit, send(t, clients[:n], scenePolicy(i, n), requests)); err != nil {
								t.Errorf("%s, %d clients: %v", s.name, n, err)
							}
						})
					}
				}
				playing.Wait()
			})
		})
	}
}

func scenePolicy(scene, clients int) string { return fmt.Sprint("scene-", scene, "-", clients) }

// spec returns a policy with fixed windows that the API can use.
func (a api) spec(limit int64, window time.Duration) string {
	if a.debits {
		return fmt.Sprintf("limit: %d, period: %dms, overdraft: true", limit, window.Milliseconds())
	}
	spec := fmt.Sprintf("strategy: fixedWindow, limit: %d, period: %dms", limit, window.Milliseconds())
	if a.federated {
		spec += ", leasing: {}, fleetLeases: true, failOpen: false"
	}
	return spec
}

// judge returns an error if the responses of one window admit more than the limit of a key, or deny a
// request that would still fit at the end of the window. Under a token budget every debit fits until
// the limit is reached, so the last debit may cross the limit.
func (a api) judge(limit int64, responses []response) error {
	admitted, largest := map[string]int64{}, map[string]int64{}
	for _, r := range responses {
		if r.Allowed {
			admitted[r.key] += r.cost
			largest[r.key] = max(largest[r.key], r.cost)
		}
	}
	for key, n := range admitted {
		if n > limit && (!a.debits || n-largest[key] >= limit) {
			return fmt.Errorf("key %s was admitted %d, with a limit of %d", key, n, limit)
		}
	}
	var wrong []response
	for _, r := range responses {
		needed := r.cost
		if a.debits {
			needed = 1
		}
		if !r.Allowed && (admitted[r.key]+needed <= limit || r.Reason != edge.ReasonLimit) {
			wrong = append(wrong, r)
		}
	}
	if len(wrong) > 0 {
		return fmt.Errorf("%d of %d requests were wrongly denied; the key of the first was admitted %d of %d: %+v",
			len(wrong), len(responses), admitted[wrong[0].key], limit, wrong[0])
	}
	return nil
}

// A customer that uses exactly its quota through many clients sees the remaining count fall by one
// with each request. The next request is denied until the end of the period.
func TestRemainingCountsDown(t *testing.T) {
	specs := map[string]string{
		"daily":   "limit: 100, period: day",
		"monthly": "limit: 100, period: month",
	}
	runOnCluster(t, policyFile(specs), func(t *testing.T, c *testcluster.Cluster) {
		for _, a := range []api{sdk, contractCheck, envoyRLS} {
			clients := a.newClients(c, 30)
			for policy, days := range map[string]int{"daily": 1, "monthly": 31} {
				requests := roundRobin(101, 1, time.Second)(nil)
				for i := range requests {
					requests[i].key = a.name
				}
				responses := send(t, clients, policy, requests)
				for i, r := range responses {
					if r.Allowed != (i < 100) || r.Remaining != max(0, int64(99-i)) {
						t.Fatalf("%s, %s: request %d of 100 got %+v", a.name, policy, i+1, r.Decision)
					}
				}
				left := time.Until(time.Now().UTC().Truncate(24*time.Hour).AddDate(0, 0, days))
				if got := responses[100].RetryAfter; (got - left).Abs() > 100*time.Millisecond {
					t.Errorf("%s, %s: the retry time is %v, want %v", a.name, policy, got, left)
				}
			}
		}
	})
}

// Traffic just below the limit crosses many window boundaries without a denial.
func TestWindowBoundaries(t *testing.T) {
	t.Parallel()
	const perWindow = 300
	windows := ifLong(20, 2)
	for _, a := range ifLong(allAPIs, []api{sdk, sdkMeter, envoyRLS}) {
		t.Run(a.name, func(t *testing.T) {
			// A request near a boundary may be counted in either window, so the limit has some slack.
			specs := map[string]string{"brief": a.spec(perWindow+10, time.Second)}
			runOnCluster(t, policyFile(specs), func(t *testing.T, c *testcluster.Cluster) {
				requests := roundRobin(windows*perWindow, 1, time.Duration(windows)*time.Second)(nil)
				for _, r := range send(t, a.newClients(c, 3), "brief", requests) {
					if !r.Allowed {
						t.Fatalf("a request was denied: %+v", r)
					}
				}
			})
		})
	}
}

// An edge that has seen more visitors than its table holds still decides every new key exactly, under
// every policy.
func TestMoreVisitorsThanMaxKeys(t *testing.T) {
	specs := map[string]string{
		"daily":  "limit: 1000, period: day, leasing: {}",
		"brief":  "strategy: fixedWindow, limit: 3, period: 1h",
		"smooth": "strategy: gcra, limit: 3, period: 1h",
	}
	runOnCluster(t, policyFile(specs), func(t *testing.T, c *testcluster.Cluster) {
		cfg := c.EdgeConfig()
		cfg.MaxKeys = ifLong(cfg.MaxKeys, 64)
		e, err := edge.Open(t.Context(), cfg)
		if err != nil {
			t.Fatal(err)
		}
		defer e.Close()
		clients := []client{limiterClient(e)}

		// Each visitor makes enough requests to earn a lease, and so a place in the table.
		var visits []request
		for visitor := range cfg.MaxKeys + cfg.MaxKeys/8 {
			for i := range 5 {
				at := time.Duration(visitor/50+2*i) * 10 * time.Millisecond
				visits = append(visits, request{at: at, key: fmt.Sprint("visitor", visitor), cost: 1})
			}
		}
		if err := sdk.judge(1000, send(t, clients, "daily", visits)); err != nil {
			t.Errorf("visitors: %v", err)
		}
		var customers []request
		for i := range 400 {
			customers = append(customers, request{at: time.Duration(i/100) * time.Millisecond, key: fmt.Sprint("customer", i%100), cost: 1})
		}
		for policy, limit := range map[string]int64{"daily": 1000, "brief": 3, "smooth": 3} {
			if err := sdk.judge(limit, send(t, clients, policy, customers)); err != nil {
				t.Errorf("new customers under %s: %v", policy, err)
			}
		}
	})
}
