package httpapi

import (
	"net/http"
	"sync"
	"testing"
	"time"
)

// This file has the scenarios of TestClientFailures in which the applications know only two edges.

// startAtEdges starts two edges, and applications that use them. The second edge refuses the applications' connections until
// openSecond is called, so that all of them begin at the first. The edges fail open, like the nodes.
func (c *cluster) startAtEdges(t *testing.T, env ...string) (apps applications, edges []*edgeProcess, openSecond func()) {
	edges = c.withEdges(t, 2, append(c.protectEdges(t), "--fail=open")...).edges
	second := startRelay(t, edges[1].api)
	second.close()
	apps = c.startApplications(t, []string{edges[0].api, second.address}, append(env, "TKCOORD_TOKEN="+clientToken)...)
	for i := range apps {
		apps[i].usesEdges = true
	}
	return apps, edges, func() { second.listen(t) }
}

// The checks are decided from credits. Once the edge has returned the rest, the balances show exactly those checks.
func testBusyKeyAtEdges(t *testing.T, c *cluster) {
	const checks = 300
	apps, edges, _ := c.startAtEdges(t)
	apps.each(func(a application) {
		for range checks {
			a.want(t, "check?key=busy", http.StatusOK)
		}
		a.want(t, "topup?key=busy", http.StatusInternalServerError)
	})
	wantMostlyLocal(t, checks*len(apps), edges...)
	check(t, edges[0].Stop(t.Context()))
	apps.each(func(a application) { a.wantChange(t, c, "busy", -checks) })
}

func testKilledEdge(t *testing.T, c *cluster) {
	apps, edges, openSecond := c.startAtEdges(t)
	wantInvisible(t, c, apps, func() {
		openSecond()
		check(t, edges[0].Kill())
	})
}

func testStoppedEdge(t *testing.T, c *cluster) {
	apps, edges, openSecond := c.startAtEdges(t)
	wantInvisible(t, c, apps, func() {
		openSecond()
		check(t, edges[0].Stop(t.Context()))
	})
}

func testKilledLeaderBehindEdges(t *testing.T, c *cluster) {
	apps, _, openSecond := c.startAtEdges(t)
	openSecond()
	wantInvisible(t, c, apps, func() { check(t, c.Nodes[c.leader(t)].Kill()) })
}

// The first edge grants a reservation and a permit, and is killed. The second settles the reservation, and renews and releases the
// permit, which is held for longer than its TTL.
func testOpenBlocksMoveToAnotherEdge(t *testing.T, c *cluster) {
	const ttl, hold = 10 * time.Second, 15 * time.Second
	apps, edges, openSecond := c.startAtEdges(t)
	var blocks sync.WaitGroup
	defer blocks.Wait()
	began := time.Now()
	for _, a := range apps {
		for _, route := range []string{"reserve?hold_ms=15000&key=held", "permit?hold_ms=15000&ttl=10&wait_ms=60000&key=held"} {
			blocks.Go(func() { a.want(t, route, http.StatusOK) })
		}
	}
	for _, a := range apps {
		await(t, "the reservation is open", func() bool { return t.Failed() || a.change(t, c, "held") < 0 })
		await(t, "the permit is held", func() bool { return t.Failed() || a.get(t, "permit?key=held") == http.StatusTooManyRequests })
	}
	openSecond()
	check(t, edges[0].Kill())
	time.Sleep(ttl) // A permit that only the first edge has renewed expires in this time.
	apps.each(func(a application) {
		if status := a.get(t, "permit?key=held"); status != http.StatusTooManyRequests && time.Since(began) < hold {
			t.Errorf("%s: a request for the held permit has the status %d", a.name, status)
		}
	})
	blocks.Wait()
	apps.each(func(a application) {
		a.wantChange(t, c, "held", -1)
		a.want(t, "permit?key=held", http.StatusOK)
	})
}

// The edges' fail mode does not override an application's choice.
func testAllKilledBehindEdges(t *testing.T, c *cluster) {
	apps, _, openSecond := c.startAtEdges(t, "TKCOORD_TIMEOUT=8s") // The edges fail open sooner.
	openSecond()
	c.killAll(t)
	apps.each(func(a application) {
		var users sync.WaitGroup
		users.Go(func() { a.want(t, "check?key=ann", http.StatusServiceUnavailable) })
		users.Go(func() { a.want(t, "debit?key=debit", http.StatusServiceUnavailable) })
		users.Go(func() { a.want(t, "lenient?key=bob", http.StatusOK) })
		users.Wait()
	})
	c.startAll(t)
	for _, a := range apps {
		await(t, a.name+" has recovered", func() bool { return a.get(t, "check?key=ann") == http.StatusOK })
		a.awaitCharge(t, c, "debit", 1)
	}
}

// Edges stay usable in an outage, but a call that they cannot decide does not wait for its timeout.
func testOutageBehindEdges(t *testing.T, c *cluster) {
	const timeout = 30 * time.Second
	edges := c.withEdges(t, 2, c.protectEdges(t)...).edges
	apps := c.startApplications(t, []string{edges[0].api, edges[1].api}, "TKCOORD_TOKEN="+clientToken, "TKCOORD_TIMEOUT="+timeout.String())
	c.killAll(t)
	apps.each(func(a application) {
		a.wantWithin(t, 2*timeout, 5, "check?key=ann", http.StatusServiceUnavailable)
		a.wantWithin(t, 2*timeout, 5, "lenient?key=bob", http.StatusOK)
	})
}

// The workers wait for their turns, and pause the key, through an edge that is killed and then through the other one.
func testPartnerAtEdges(t *testing.T, c *cluster) {
	apps, edges, openSecond := c.startAtEdges(t)
	wantPartnerRespected(t, c, apps, func() {
		openSecond()
		check(t, edges[0].Kill())
	})
}
