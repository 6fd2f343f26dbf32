//go:build slow

package acceptance

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"math"
	"math/rand/v2"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

const (
	// fairWindow is the window of the fairEscrow policies.
	fairWindow = 2 * time.Second
	// fairMargin is the distance of requests from the ends of their window, so that the client knows in
	// which window each is counted.
	fairMargin = 10 * time.Millisecond
	// fairTolerance is the fraction of the limit by which a tenant's average through edges may differ from that at a node.
	fairTolerance = 0.05
)

// A fairScene is the traffic of the tenants of one fairEscrow policy, which repeats in each window.
type fairScene struct {
	name    string
	limit   int64
	weights string
	// reweighted replaces weights after half of the windows, unless it is empty.
	reweighted string
	// retries is true if a tenant repeats a denied request after its retry time, within the window.
	retries bool
	demands []demand
	// tolerance replaces fairTolerance, unless it is 0.
	tolerance float64
}

// A demand is the traffic of a group of tenants in one window. The test compares the sums of groups.
type demand struct {
	// group is the name of the tenant, or the prefix of the names if there are several.
	group   string
	tenants int // tenants is the size of the group. 0 counts as 1.
	// oneOff is true if the tenants have new names in each window.
	oneOff bool
	// Each tenant makes count requests of this cost, evenly spread between the fractions from and to of
	// the window.
	count    int
	cost     int64
	from, to float64
}

// fourTenants returns the demands 3, 50, 7 and 90 in a part of the window.
func fourTenants(from, to float64) (all []demand) {
	for i, count := range []int{3, 50, 7, 90} {
		all = append(all, demand{group: string(rune('a' + i)), count: count, cost: 1, from: from, to: to})
	}
	return all
}

func fairScenes() []fairScene {
	const fourWeights = "a: 2, b: 1, c: 3, d: 5"
	quiet := demand{group: "quiet", tenants: 20, count: 1, cost: 1, to: 1}
	// Without -long, busy tenants make fewer and larger requests.
	busy := func(group string, total int, from float64) demand {
		cost := ifLong(1, 4)
		return demand{group: group, count: total / cost, cost: int64(cost), from: from, to: 1}
	}
	scenes := []fairScene{
		{name: "four tenants, even", limit: 100, weights: fourWeights, demands: fourTenants(0, 1)},
		{name: "four tenants, early, with retries", limit: 100, weights: fourWeights, retries: true, demands: fourTenants(0, 0.1)},
		{name: "four tenants, early", limit: 100, weights: fourWeights, demands: fourTenants(0, 0.1)},
		{name: "four tenants, late", limit: 100, weights: fourWeights, demands: fourTenants(0.8, 1)},
		{
			name: "weights that change", limit: 1000, weights: "a: 1, b: 3", reweighted: "a: 3, b: 1",
			demands: []demand{busy("a", 1000, 0), busy("b", 1000, 0)},
		},
		{
			name: "requests of 40 % beside two small tenants", limit: 1000,
			demands: []demand{{group: "large", count: 4, cost: 400, to: 1}, busy("a", 600, 0), busy("b", 600, 0)},
		},
		{name: "30 tenants with one request of 4 %", limit: 1000, demands: []demand{{group: "t", tenants: 30, count: 1, cost: 40, to: 1}}},
		{name: "5 requests of 10 % beside quiet tenants", limit: 1000, demands: []demand{{group: "a", count: 5, cost: 100, to: 1}, quiet}},
		{
			name: "steady 70 % beside one-off names", limit: 1000,
			demands: []demand{busy("a", 700, 0), {group: "once", tenants: 20, oneOff: true, count: 1, cost: 1, to: 1}},
		},
		{
			name: "an early batch of 40 % beside quiet tenants", limit: 1000,
			demands: []demand{{group: "a", count: 400, cost: 1, to: 0.1}, quiet},
		},
		{
			name: "a light tenant floods before a heavy one comes", limit: 1000, weights: "a: 1, b: 3",
			demands: []demand{{group: "a", count: ifLong(1000, 700), cost: 1, from: 0.4, to: 0.48}, busy("b", 700, 0.5)},
			// Edges prefetch credits for b when a window begins. Those count as usage of b, and a cannot recall them because it is
			// beyond its share. In the long scene, that moves 4.7 % of the limit from a to b, with a standard error of 0.7 %.
			tolerance: ifLong(0.08, fairTolerance),
		},
	}
	if *long { // Single windows of this scene differ too much.
		scenes = append(scenes, fairScene{
			name: "two tenants compete late in the window", limit: 1000, weights: "a: 1, b: 3",
			demands: []demand{busy("a", 1200, 0.4), busy("b", 1000, 0.5)},
		})
	}
	return scenes
}

// requests returns the requests of one window.
func (s fairScene) requests(r *rand.Rand, window int) (all []request) {
	for _, d := range s.demands {
		for tenant := range max(1, d.tenants) {
			key, phase := d.group, r.Float64()
			if d.tenants > 0 {
				key += fmt.Sprint("-", tenant)
			}
			if d.oneOff {
				key += fmt.Sprint("-", window)
			}
			for i := range d.count {
				fraction := d.from + (d.to-d.from)*(float64(i)+phase)/float64(d.count)
				at := fairMargin + time.Duration(fraction*float64(fairWindow-2*fairMargin))
				all = append(all, request{at: at, client: r.Int(), key: key, cost: d.cost})
			}
		}
	}
	return all
}

// play sends the requests of the window that starts now, and returns the sum that each group was admitted.
func (s fairScene) play(t *testing.T, clients []client, policy string, requests []request) map[string]int64 {
	if s.retries {
		clients = withRetries(clients, time.Now().Add(fairWindow))
	}
	admitted, total := map[string]int64{}, int64(0)
	for _, r := range send(t, clients, policy, requests) {
		if group, _, _ := strings.Cut(r.key, "-"); r.Allowed {
			admitted[group] += r.cost
			total += r.cost
		}
	}
	if total > s.limit {
		t.Errorf("%s: %d were admitted in a window, with a limit of %d", policy, total, s.limit)
	}
	return admitted
}

// withRetries returns clients that repeat a denied request after its retry time, if that is before end.
func withRetries(clients []client, end time.Time) (retrying []client) {
	for _, check := range clients {
		retrying = append(retrying, func(ctx context.Context, policy, key string, cost int64) (edge.Decision, error) {
			for {
				d, err := check(ctx, policy, key, cost)
				if err != nil || d.Allowed || d.RetryAfter == 0 || d.RetryAfter >= time.Until(end)-fairMargin {
					return d, err
				}
				time.Sleep(d.RetryAfter)
			}
		})
	}
	return retrying
}

// A fairPath is a way by which tenants reach the cluster: count clients of an API, with their own policy.
type fairPath struct {
	policy string
	api    api
	count  int
}

// fairPaths returns the paths that the test compares. The first is the reference.
func fairPaths() []fairPath {
	all := []fairPath{
		{"node", contractCheck, 1}, {"ten-edges", sdk, 10}, {"one-edge", sdk, 1}, {"processes", edgeProcess, 2}, {"http", httpCheck, 3},
	}
	return ifLong(all, all[:2])
}

func (s fairScene) policyFile(weights string) string {
	patterns := regexp.MustCompile(`: ([\d.]+)`).ReplaceAllString(weights, ": {weight: $1}")
	spec := fmt.Sprintf("limit: %d, period: %dms, fairShare: true, patterns: {%s}", s.limit, fairWindow.Milliseconds(), patterns)
	specs := map[string]string{}
	for _, path := range fairPaths() {
		specs[path.policy] = spec
	}
	return policyFile(specs)
}

// Through edges a tenant gets what it gets at a node, within the tolerance of its scene.
func TestFairSharesThroughEdges(t *testing.T) {
	t.Parallel()
	windows := ifLong(20, 2)
	for _, s := range fairScenes() {
		t.Run(s.name, func(t *testing.T) {
			runOnCluster(t, s.policyFile(s.weights), func(t *testing.T, c *testcluster.Cluster) {
				clients, sums := make([][]client, len(fairPaths())), make([]map[string]int64, len(fairPaths()))
				for i, path := range fairPaths() {
					clients[i], sums[i] = path.api.newClients(c, path.count)[:path.count], map[string]int64{}
				}
				r := rand.New(rand.NewPCG(1, 2))
				for window := range windows {
					// After a change of the weights, the second half is compared separately.
					half := ""
					if s.reweighted != "" && window >= windows/2 {
						half = " after the change"
					}
					if half != "" && window == windows/2 {
						c.ApplyPolicies(s.policyFile(s.reweighted))
					}
					sleepUntilMultiple(fairWindow)
					requests := s.requests(r, window)
					var playing sync.WaitGroup
					for i, path := range fairPaths() {
						playing.Go(func() {
							for group, n := range s.play(t, clients[i], path.policy, requests) {
								sums[i][group+half] += n
							}
						})
					}
					playing.Wait()
				}
				if s.reweighted != "" {
					s.compare(t, sums, windows/2)
				} else {
					s.compare(t, sums, windows)
				}
			})
		})
	}
}

// compare checks the sums of each path, which cover the given number of windows, against the first.
func (s fairScene) compare(t *testing.T, sums []map[string]int64, windows int) {
	for i, path := range fairPaths() {
		t.Logf("%s: %v in %d windows", path.policy, sums[i], windows)
		groups := maps.Clone(sums[0])
		maps.Copy(groups, sums[i])
		for group := range groups {
			got, want := float64(sums[i][group])/float64(windows), float64(sums[0][group])/float64(windows)
			if math.Abs(got-want) > cmp.Or(s.tolerance, fairTolerance)*float64(s.limit) {
				t.Errorf("%s: %s got %.1f in each window, and %.1f at a node", path.policy, group, got, want)
			}
		}
	}
}
