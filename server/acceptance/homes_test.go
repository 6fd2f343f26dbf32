//go:build slow

package acceptance

import (
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/metadata"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/server/service"
)

// rootRoundTrip is the round-trip time between a home region and the root.
const rootRoundTrip = 150 * time.Millisecond

// homePolicies have no setting that concerns regions.
var homePolicies = map[string]string{
	"window": "strategy: fixedWindow, limit: 100, period: 1m",
	"gcra":   "strategy: gcra, limit: 100, period: 1m",
	"log":    "strategy: slidingWindowLog, limit: 100, period: 1m",
	"month":  "limit: 1000000, period: month",
}

var homeAPIs = []api{sdk, contractCheck, httpCheck, forwardAuth, envoyRLS}

// runInRegion runs test on virtual time, with a root and a distant region that has the given number of nodes.
func runInRegion(t *testing.T, nodes int, test func(t *testing.T, root, region *testcluster.Cluster)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		root := testcluster.NewCluster(t, policyFile(homePolicies))
		region := root.NewRegion("eu", testcluster.WithNodes(nodes), testcluster.WithRoundTrip(rootRoundTrip))
		time.Sleep(time.Second) // The region opens its streams.
		test(t, root, region)
	})
}

// An experience counts what the requests of some users have got. It is safe for concurrent use.
type experience struct {
	mu                     sync.Mutex
	sent, admitted, waited int
}

func (e *experience) waitedPercent() float64 { return 100 * float64(e.waited) / float64(e.sent) }

func (e *experience) admittedPercent() float64 { return 100 * float64(e.admitted) / float64(e.sent) }

// add counts one request.
func (e *experience) add(isAdmitted, hasWaited bool) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.sent++
	if isAdmitted {
		e.admitted++
	}
	if hasWaited {
		e.waited++
	}
}

// use sends one request in each interval, at a random time within it, until the duration has passed. A request counts as having
// waited for the root if it takes more than a tenth of a round trip.
func (e *experience) use(t *testing.T, clients []client, policy, key string, interval, duration time.Duration, seed uint64) {
	var pending sync.WaitGroup
	random := rand.New(rand.NewPCG(seed, 0))
	for i := range int(duration / interval) {
		delay := time.Duration(random.Int64N(int64(interval)))
		pending.Go(func() {
			time.Sleep(delay)
			begin := time.Now()
			d, err := clients[i%len(clients)](t.Context(), policy, key, 1)
			e.add(err == nil && d.Allowed && d.Reason == edge.ReasonNone, time.Since(begin) > rootRoundTrip/10)
		})
		time.Sleep(interval)
	}
	pending.Wait()
}

// useEveryAPI runs one user for each policy and each API, and returns the experience under each policy.
func useEveryAPI(t *testing.T, region *testcluster.Cluster, perMinute int, duration time.Duration) map[string]*experience {
	var users sync.WaitGroup
	all, random := make(map[string]*experience), testenv.Rand(1)
	for _, a := range homeAPIs {
		clients, seed := a.newClients(region, 3), random.Uint64()
		for policy := range homePolicies {
			if all[policy] == nil {
				all[policy] = new(experience)
			}
			e, key := all[policy], fmt.Sprintf("user-%x", a.name)
			users.Go(func() { e.use(t, clients, policy, key, time.Minute/time.Duration(perMinute), duration, seed) })
		}
	}
	users.Wait()
	return all
}

func TestSlowUsersAreDecidedAtHome(t *testing.T) {
	runInRegion(t, ifLong(3, 1), func(t *testing.T, root, region *testcluster.Cluster) {
		for policy, e := range useEveryAPI(t, region, 5, ifLong(time.Hour, 25*time.Minute)) {
			t.Logf("%s: %.2f %% of %d requests have waited for the root", policy, e.waitedPercent(), e.sent)
			if e.admitted != e.sent || e.waitedPercent() > 2 {
				t.Errorf("%s: %+v, want all admitted, and at most 2 %% waiting", policy, e)
			}
		}
		root.Partition()
		for policy, e := range useEveryAPI(t, region, 5, 15*time.Minute) {
			if e.admitted != e.sent || e.waited > 0 {
				t.Errorf("%s without the root: %+v, want all admitted at once", policy, e)
			}
		}
	})
}

func TestUsersNearTheirLimitAreMostlyDecidedAtHome(t *testing.T) {
	runInRegion(t, 3, func(t *testing.T, _, region *testcluster.Cluster) {
		for policy, e := range useEveryAPI(t, region, 90, ifLong(20*time.Minute, 4*time.Minute)) {
			t.Logf("%s: %.2f %% of %d requests have waited for the root", policy, e.waitedPercent(), e.sent)
			if e.admitted != e.sent || e.waitedPercent() > 8 {
				t.Errorf("%s: %+v, want all admitted, and at most 8 %% waiting", policy, e)
			}
		}
	})
}

// Random arrivals at 90 a minute reach the limit now and then. A sliding log is always close to it, so its halves are small.
func TestUsersWithRandomArrivalsAreMostlyDecidedAtHome(t *testing.T) {
	runInRegion(t, 1, func(t *testing.T, _, region *testcluster.Cluster) {
		var users sync.WaitGroup
		all, clients := map[string]*experience{"window": {}, "gcra": {}, "log": {}}, contractCheck.newClients(region, 1)
		for policy, e := range all {
			for i := range 4 * 450 { // Each of four users sends 450 requests at independent times.
				users.Go(func() { e.use(t, clients, policy, fmt.Sprint(i%4), 5*time.Minute, 5*time.Minute, uint64(i)) })
			}
		}
		users.Wait()
		for policy, most := range map[string]float64{"window": 8, "gcra": 8, "log": 16} {
			t.Logf("%s: %.2f %% of the requests have waited for the root", policy, all[policy].waitedPercent())
			if all[policy].waitedPercent() > most {
				t.Errorf("%s: %+v, want at most %v %% waiting", policy, all[policy], most)
			}
		}
	})
}

// Some requests of such a key are always on their way to the root when the key is delegated.
func TestFrequentKeySettlesAtHome(t *testing.T) {
	runInRegion(t, 3, func(t *testing.T, root, region *testcluster.Cluster) {
		for _, a := range homeAPIs {
			var first, later, cutOff experience
			clients, key := a.newClients(region, 3), fmt.Sprintf("user-%x", a.name)
			first.use(t, clients, "month", key, 20*time.Millisecond, 2*time.Second, 1)
			later.use(t, clients, "month", key, 20*time.Millisecond, 4*time.Second, 1)
			d, err := clients[0](t.Context(), "month", key, 1)
			if want := int64(1_000_000 - first.sent - later.sent - 1); err != nil || d.Remaining != want || later.waited > 0 {
				t.Errorf("%s: %d requests have waited, and the last got %+v, %v; want %d remaining", a.name, later.waited, d, err, want)
			}
			root.Partition()
			cutOff.use(t, clients, "month", key, 200*time.Millisecond, 10*time.Second, 1)
			if d, err := clients[0](t.Context(), "month", key, 400_000); err != nil || !d.Allowed || cutOff.admitted != cutOff.sent {
				t.Errorf("%s without the root: %+v, and a large cost got %+v, %v", a.name, &cutOff, d, err)
			}
			root.Heal()
			time.Sleep(10 * time.Second)
		}
	})
}

// The request that exceeds the home's half is admitted from the root's, which does not know the home's usage.
func TestRemainingCountsDownAtHome(t *testing.T) {
	runInRegion(t, 3, func(t *testing.T, _, region *testcluster.Cluster) {
		for _, a := range homeAPIs {
			clients := a.newClients(region, 3)
			sleepUntilMultiple(time.Minute)
			for i := range 103 {
				time.Sleep(200 * time.Millisecond)
				d, err := clients[i%3](t.Context(), "window", fmt.Sprintf("user-%x", a.name), 1)
				if err != nil || d.Allowed != (i < 100) || d.Remaining != int64(max(0, 99-i)) ||
					!d.Allowed && d.Reason != edge.ReasonLimit {
					t.Fatalf("%s: request %d got %+v, %v", a.name, i+1, d, err)
				}
			}
		}
	})
}

// The root stores the response, so it must learn the home's usage before it decides.
func TestRemainingCountsDownWithIdempotencyKeys(t *testing.T) {
	runInRegion(t, 3, func(t *testing.T, _, region *testcluster.Cluster) {
		stub := tkcoordv1.NewChargesClient(region.Conn())
		req := &tkcoordv1.ChargeRequest{Parts: []*tkcoordv1.ChargePart{{Policy: "window", Key: "k", Cost: 1}}}
		sleepUntilMultiple(time.Minute)
		for i := range 100 {
			ctx := metadata.AppendToOutgoingContext(t.Context(), reason.IdempotencyHeader, fmt.Sprint("request-", i))
			for attempt := range 2 {
				time.Sleep(20 * time.Millisecond)
				if res, err := stub.Charge(ctx, req); err != nil || res.Decision.Remaining != int64(99-i) {
					t.Fatalf("attempt %d at request %d got %v, %v", attempt+1, i+1, res, err)
				}
			}
		}
	})
}

// Until a home has noticed a cut, it forwards the requests beyond its half, and they time out.
func TestFailingOpenAdmitsNothingBeyondTheHalf(t *testing.T) {
	runOnNode(t, policyFile(homePolicies), func(t *testing.T, root *testcluster.Cluster) {
		failOpen := testcluster.WithServerConfig(func(cfg *server.Config) { cfg.Fail = service.FailOpen })
		region := root.NewRegion("eu", testcluster.WithRoundTrip(rootRoundTrip), failOpen)
		check := contractCheck.newClient(region, 0)
		sleepUntilMultiple(time.Minute)
		new(experience).use(t, []client{check}, "window", "k", time.Second, 2*time.Second, 1)
		time.Sleep(time.Second)
		root.Partition()
		var requests sync.WaitGroup
		var admitted atomic.Int64
		for range 80 {
			time.Sleep(2 * time.Millisecond)
			requests.Go(func() {
				if d, _ := check(within(t, 1600*time.Millisecond), "window", "k", 1); d.Allowed {
					admitted.Add(1)
				}
			})
		}
		requests.Wait()
		if admitted.Load() != 49 {
			t.Errorf("%d requests were admitted, want the home's half of 49", admitted.Load())
		}
	})
}

func TestDeeperRegionIsServedByItsParentWithoutTheRoot(t *testing.T) {
	runInRegion(t, 1, func(t *testing.T, root, region *testcluster.Cluster) {
		city := region.NewRegion("paris")
		useEveryAPI(t, city, 30, 10*time.Second)
		root.Partition()
		for policy, e := range useEveryAPI(t, city, 30, 20*time.Second) {
			if e.admitted != e.sent {
				t.Errorf("%s: %+v, want all admitted", policy, e)
			}
		}
	})
}

func TestKeyLeavesItsHomeForCredits(t *testing.T) {
	runInRegion(t, 1, func(t *testing.T, root, region *testcluster.Cluster) {
		root.ApplyPolicies(policyFile(map[string]string{"leased": homePolicies["month"] + ", leasing: {}"}))
		e := region.NewEdge()
		for _, key := range []string{"tried", "busy"} {
			new(experience).use(t, []client{limiterClient(e)}, "leased", key, time.Second, 4*time.Second, 1)
		}
		for begin := time.Now(); !testenv.Value(e.Limiter("leased").TryAllow("tried", 1)); time.Sleep(50 * time.Millisecond) {
			if time.Since(begin) > 2*time.Second {
				t.Fatal("TryAllow gets no credits of a key that was at home")
			}
		}
		var busy experience
		busy.use(t, []client{limiterClient(e)}, "leased", "busy", 5*time.Millisecond, 12*time.Second, 1)
		if isLeased := testenv.Value(e.Limiter("leased").TryAllow("busy", 1)); !isLeased || busy.admitted != busy.sent {
			t.Errorf("a key with 200 requests a second: %+v, and whether the edge has credits is %t", &busy, isLeased)
		}
	})
}

// With Envoy's default timeout, no request can wait for the root. The last unit of the limit cannot be divided.
func TestUserWithShortDeadlinesIsDecidedAtHome(t *testing.T) {
	runInRegion(t, 1, func(t *testing.T, _, region *testcluster.Cluster) {
		for _, a := range []api{envoyRLS, sdk} {
			check := a.newClient(region, 0)
			sleepUntilMultiple(time.Minute)
			var admitted, denied int
			for range 110 {
				time.Sleep(500 * time.Millisecond)
				switch d, err := check(within(t, envoyTimeout), "window", a.name, 1); {
				case err != nil || d.Reason.Undecided():
				case d.Allowed && denied > 0:
					t.Fatalf("%s: a request was denied after %d admissions, because the renewal came too late", a.name, admitted)
				case d.Allowed:
					admitted++
				default:
					denied++
				}
			}
			if admitted != 99 || denied != 9 {
				t.Errorf("%s: %d requests were admitted and %d denied, want 99 and 9 after the first two", a.name, admitted, denied)
			}
		}
	})
}
