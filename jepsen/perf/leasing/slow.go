package leasing

import (
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/tkcoord/tkcoord/clock"
)

// This file has the workloads of many slow keys. Each key belongs to one user, who makes a few
// requests a minute through a load balancer.

// A workload is a Traffic whose pattern repeats in each window.
type workload struct {
	name string
	// play is called at the start of each window, and schedules the requests of that window.
	play func(*simulation)
}

func (w workload) String() string { return w.name }

func (w workload) start(t *simulation) {
	for i := range t.WarmUp + t.Windows {
		t.after(clock.Nanos(i)*clock.Nanos(t.Window), func() { w.play(t) })
	}
}

// users is the number of keys in most workloads.
const users = 100

func userKey(user int) string { return fmt.Sprint("user", user) }

// randomTime returns a random duration below d.
func (t *simulation) randomTime(d time.Duration) clock.Nanos {
	return clock.Nanos(t.random.Int64N(int64(d)))
}

// sendRun schedules count requests of a user with a cost of 1, evenly spread over span, from a random
// time that leaves them within the window. edgeOf returns the edge for each request.
func (t *simulation) sendRun(user, count int, span time.Duration, edgeOf func(request int) int) {
	start, key := t.randomTime(t.Window-span), userKey(user)
	for i := range count {
		t.after(start+clock.Nanos(span)*clock.Nanos(i)/clock.Nanos(count), func() { t.request(edgeOf(i)%t.Edges, key, 1) })
	}
}

// loadPage schedules the 1 to 20 requests of one page load, within 300 ms, at random edges.
func (t *simulation) loadPage(user int) {
	t.sendRun(user, 1+t.random.IntN(20), 300*time.Millisecond, func(int) int { return t.random.IntN(t.Edges) })
}

var (
	roundRobin = workload{"round robin", func(t *simulation) {
		for user := range users {
			t.sendRun(user, t.Limit*9/10, 9*time.Second, func(i int) int { return user + i })
		}
	}}

	pageLoads = workload{"page loads", func(t *simulation) {
		for i := range 8 * users {
			t.loadPage(i % users)
		}
	}}

	zipfUsers = workload{"Zipf users", func(t *simulation) {
		zipf := rand.NewZipf(t.random, 1.1, 1, 10*users-1)
		for range 10 * users {
			t.loadPage(int(zipf.Uint64()))
		}
	}}

	// Most calls of a language model cost some hundred tokens, and a few cost up to 16,000.
	largeCosts = workload{"large costs", func(t *simulation) {
		for user := range users / 5 {
			for left := int64(t.Limit); left > 0; {
				cost, at := min(left, 50+t.random.Int64N(250<<t.random.IntN(7))), t.random.IntN(t.Edges)
				t.after(t.randomTime(t.Window*9/10), func() { t.request(at, userKey(user), cost) })
				left -= cost
			}
		}
	}}

	// A client keeps its connection, and so its edge, for a fifth of its requests.
	stickyClients = workload{"clients that change edges", func(t *simulation) {
		for user := range users / 5 {
			t.sendRun(user, t.Limit, 30*time.Second, func(i int) int { return user + i*5/t.Limit })
		}
	}}

	// Consecutive edges are in different regions, so each user visits three regions in turn.
	movingUsers = workload{"users who move between regions", func(t *simulation) {
		for user := range users {
			t.sendRun(user, t.Limit, 20*time.Second, func(i int) int { return user + i*3/t.Limit })
		}
	}}
)

// shortLived returns the workload of one customer who uses exactly the limit, through processes that
// each serve the given number of requests and then exit without closing their edge.
func shortLived(requests int) workload {
	return workload{fmt.Sprintf("processes that exit after request %d", requests), func(t *simulation) {
		served := make([]int, t.Edges)
		t.sendRun(0, t.Limit, t.Window/2, func(i int) int {
			at := i % t.Edges
			if served[at]%requests == 0 {
				must(t.startEdge(at))
			}
			served[at]++
			return at
		})
	}}
}

// slowCase returns a case with windows of a minute. The first window, in which all keys are new, is
// measured too.
func slowCase(w workload, limit, edges int) Case {
	return Case{Traffic: w, Edges: edges, Limit: limit, Window: time.Minute, Windows: 3, RoundTrip: usualRoundTrip, Seed: 1}
}

// slowCases returns the workloads in which no process fails, for each of the numbers of edges.
func slowCases(edgeCounts ...int) (all []Case) {
	for _, w := range []struct {
		workload
		limit int
	}{{roundRobin, 100}, {pageLoads, 100}, {zipfUsers, 100}, {largeCosts, 1_000_000}, {stickyClients, 1000}, {movingUsers, 100}} {
		for _, edges := range edgeCounts {
			c := slowCase(w.workload, w.limit, edges)
			if w.name == movingUsers.name {
				c.Regions, c.RootRoundTrip = 3, 150*time.Millisecond
			}
			all = append(all, c)
		}
	}
	return all
}

func shortLivedCases() (all []Case) {
	for _, requests := range []int{1, 5, 50, 500} {
		all = append(all, slowCase(shortLived(requests), 5000, 2))
	}
	return all
}
