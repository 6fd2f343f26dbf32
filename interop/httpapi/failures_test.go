package httpapi

import (
	"crypto/tls"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

// TestClientFailures runs one suite of failures against three nodes with TLS, and against an application for each of the
// blocking Python client, the asynchronous one and the TypeScript one. It judges by the statuses that the applications'
// users get, by the requests that reach the nodes, and by the counts. `.ci/run packages` installs the packages and runs it.
func TestClientFailures(t *testing.T) {
	needLong(t)
	for _, scenario := range []struct {
		name string
		run  func(*testing.T, *cluster)
	}{
		{"frozen follower", testFrozenFollower},
		{"killed leader", testKilledLeader},
		{"leader cut off from its peers", testCutOffFromPeers},
		{"leader cut off from the clients", testCutOffFromClients},
		{"no quorum", testNoQuorum},
		{"long election", testLongElection},
		{"brief restarts", testBriefRestarts},
		{"all nodes killed", testAllKilled},
		{"local limit in an outage", testLocalLimitInOutage},
		{"local limit under overload", testLocalLimitUnderOverload},
		{"one dropped connection", testDroppedConnection},
		{"dropped pool of connections", testDroppedPool},
		{"lost response", testLostResponse},
		{"deadline", testDeadline},
		{"late grant", testLateGrant},
		{"overload", testOverload},
		{"responses without a decision", testUndecided},
		{"flood", testFlood},
		{"renewed token", testRenewedToken},
		{"renewed certificate", testRenewedCertificate},
	} {
		// The nodes fail open, which must not override an application's choice.
		t.Run(scenario.name, func(t *testing.T) { scenario.run(t, startCluster(t, true, "--fail=open")) })
	}
}

// idempotentOperations are the routes of an application that must take effect once, with their effects on a key's balance.
var idempotentOperations = map[string]int{"exact": -1, "debit": -1, "reserve": -1, "topup": 1, "permit": 0}

// wantInvisible sends all operations before, during and after a fault. Each must succeed, and take effect once. When the
// fault begins, each application also has an open reservation, a permit, and a user who waits for that permit.
func wantInvisible(t *testing.T, c *cluster, apps applications, fault func()) {
	var isOver atomic.Bool
	var users sync.WaitGroup
	defer users.Wait()
	defer isOver.Store(true)
	for _, a := range apps {
		for range 2 {
			users.Go(func() { a.want(t, "permit?hold_ms=2000&wait_ms=60000&key=held", http.StatusOK) })
		}
		users.Go(func() {
			a.want(t, "reserve?hold_ms=2000&key=held", http.StatusOK)
			a.wantChange(t, c, "held", -1)
		})
		users.Go(func() { a.repeatOperations(t, c, &isOver) })
	}
	for _, a := range apps {
		await(t, a.name+" has traffic", func() bool { return t.Failed() || a.change(t, c, "debit") < -1 })
	}
	fault()
}

// repeatOperations sends rounds of all operations until a few rounds after isOver, and then checks their effects.
func (a application) repeatOperations(t *testing.T, c *cluster, isOver *atomic.Bool) {
	rounds := 0
	for afterwards := 0; afterwards < 5 && !t.Failed(); rounds++ {
		a.want(t, "check?key=plain", http.StatusOK)
		for operation := range idempotentOperations {
			a.want(t, operation+"?key="+operation, http.StatusOK)
		}
		if isOver.Load() {
			afterwards++
		}
	}
	for operation, effect := range idempotentOperations {
		a.wantChange(t, c, operation, effect*rounds)
	}
}

func testFrozenFollower(t *testing.T, c *cluster) {
	leader := c.leader(t)
	frozen, other := (leader+1)%3, (leader+2)%3
	var requests [3]atomic.Int64
	fronts := c.intercept(t, func(node int, w http.ResponseWriter, r *http.Request, forward http.Handler) {
		if !isProbe(r) {
			requests[node].Add(1)
		}
		if strings.Contains(peekBody(r), "plain") && r.Header.Get("Idempotency-Key") != "" {
			t.Error("a plain check has an idempotency key")
		}
		forward.ServeHTTP(w, r)
	})
	resume, err := c.Nodes[frozen].Pause()
	check(t, err)
	c.startApplications(t, []string{fronts[frozen], fronts[other], fronts[leader]}).each(func(a application) {
		for range 50 {
			a.want(t, "check?key=plain", http.StatusOK)
		}
		for operation, effect := range idempotentOperations {
			a.want(t, operation+"?key="+operation, http.StatusOK)
			a.wantChange(t, c, operation, effect)
		}
	})
	if got := requests[frozen].Load(); got > 0 {
		t.Errorf("the frozen node got %d requests", got)
	}
	if direct, forwarded := requests[leader].Load(), requests[other].Load(); direct < 3*forwarded && c.leader(t) == leader {
		t.Errorf("the leader got %d requests, and a follower %d", direct, forwarded)
	}
	check(t, resume())
}

func testKilledLeader(t *testing.T, c *cluster) {
	wantInvisible(t, c, c.startApplications(t, c.api), func() { check(t, c.Nodes[c.leader(t)].Kill()) })
}

// The other nodes refuse the leader's certificate, so it goes on responding to clients but can decide nothing.
func testCutOffFromPeers(t *testing.T, c *cluster) {
	wantInvisible(t, c, c.startApplications(t, c.api), func() {
		leader := c.leader(t)
		for i, node := range c.Nodes {
			if i != leader {
				c.revoke(t, node.Name(), "node-"+c.Nodes[leader].Name())
			}
		}
		await(t, "another node leads", func() bool { return c.leader(t) != leader })
	})
}

func testCutOffFromClients(t *testing.T, c *cluster) {
	leader := c.leader(t)
	var isCutOff atomic.Bool
	var dropped atomic.Int64
	apps := c.startApplications(t, c.intercept(t, func(node int, w http.ResponseWriter, r *http.Request, forward http.Handler) {
		if node != leader || !isCutOff.Load() {
			forward.ServeHTTP(w, r)
			return
		}
		if !isProbe(r) {
			dropped.Add(1)
		}
		// An attempt that waits for a permit may last for a minute, and clients need about one second to notice the silence.
		if !awaitDisconnect(r, 12*time.Second) {
			t.Errorf("a client has kept waiting for %s at a silent node", r.URL.Path)
		}
	}))
	wantInvisible(t, c, apps, func() {
		isCutOff.Store(true)
		apps.each(func(a application) { a.want(t, "permit?wait_ms=60000&key=free", http.StatusOK) })
	})
	// Each application has five concurrent users.
	if got := dropped.Load(); got > int64(5*len(apps)) {
		t.Errorf("the silent node got %d requests, so a client has not remembered it", got)
	}
}

func testNoQuorum(t *testing.T, c *cluster) {
	const timeout, requests = 2 * time.Second, 20
	apps := c.startApplications(t, c.api, "TKCOORD_TIMEOUT=2s")
	for _, a := range apps {
		await(t, a.name+" is connected", func() bool { return a.get(t, "check?key=ann") == http.StatusOK })
	}
	var held sync.WaitGroup
	defer held.Wait()
	held.Go(func() { apps.each(func(a application) { a.want(t, "reserve?hold_ms=2000&key=held", http.StatusOK) }) })
	held.Go(func() { apps.each(func(a application) { a.get(t, "permit?hold_ms=2000&key=held") }) })
	for _, a := range apps {
		await(t, "the reservation is open", func() bool { return t.Failed() || a.change(t, c, "held") < 0 })
	}
	leader := c.leader(t)
	followers := slices.Delete(slices.Clone(c.Nodes), leader, leader+1)
	for _, node := range followers {
		check(t, node.Kill())
	}
	apps.each(func(a application) {
		a.wantWithin(t, requests*timeout/2, requests, "check?key=ann", http.StatusServiceUnavailable)
		a.want(t, "lenient?key=ann", http.StatusOK)
		for operation := range idempotentOperations {
			a.want(t, operation+"?key="+operation, http.StatusServiceUnavailable)
		}
	})
	check(t, followers[0].Start())
	for _, a := range apps {
		await(t, a.name+" has recovered", func() bool { return a.get(t, "check?key=ann") == http.StatusOK })
		await(t, a.name+" has settled", func() bool { return t.Failed() || a.change(t, c, "held") == -1 })
		a.want(t, "permit?wait_ms=8000&key=held", http.StatusOK) // The permit would expire after 20 s.
		a.awaitCharge(t, c, "debit", 1)
	}
}

// Two nodes refuse connections for much longer than 2 s. The third responds, so the calls wait for their timeout.
func testLongElection(t *testing.T, c *cluster) {
	wantInvisible(t, c, c.startApplications(t, c.api), func() {
		leader := c.leader(t)
		killed := []int{leader, (leader + 1) % 3}
		for _, i := range killed {
			check(t, c.Nodes[i].Kill())
		}
		time.Sleep(5 * time.Second)
		for _, i := range killed {
			check(t, c.Nodes[i].Start())
		}
	})
}

// All nodes refuse connections several times, for more than 2 s in all. Relays stand in for the restarts, because a busy
// machine may need more than 2 s to start a process.
func testBriefRestarts(t *testing.T, c *cluster) {
	var relays []*relay
	var addresses []string
	for _, address := range c.api {
		r := startRelay(t, address)
		relays, addresses = append(relays, r), append(addresses, r.address)
	}
	apps := c.startApplications(t, addresses)
	wantInvisible(t, c, apps, func() {
		for range 5 {
			for _, r := range relays {
				r.close()
			}
			time.Sleep(500 * time.Millisecond)
			for _, r := range relays {
				r.listen(t)
			}
			apps.each(func(a application) { a.want(t, "check?key=plain", http.StatusOK) })
		}
	})
}

// recoveryTime bounds a call that should take two or three seconds. It is far below the clients' timeout of 30 s.
const recoveryTime = 12 * time.Second

func testAllKilled(t *testing.T, c *cluster) {
	// If each request of one kind waited for half a second, the requests would exceed noWait.
	const requests, noWait = 20, 8 * time.Second
	apps := c.startApplications(t, c.api)
	var blocks sync.WaitGroup
	defer blocks.Wait()
	for _, a := range apps {
		a.want(t, "check?key=ann", http.StatusOK)
	}
	for _, a := range apps {
		for _, route := range []string{"reserve?hold_ms=8000&key=held", "permit?hold_ms=8000&ttl=30&wait_ms=60000&key=held"} {
			blocks.Go(func() { a.wantWithin(t, 8*time.Second+recoveryTime, 1, route, http.StatusOK) })
		}
	}
	for _, a := range apps {
		await(t, "the reservation is open", func() bool { return t.Failed() || a.change(t, c, "held") < 0 })
		await(t, "the permit is held", func() bool { return t.Failed() || a.get(t, "permit?key=held") == http.StatusTooManyRequests })
	}
	c.killAll(t)
	apps.each(func(a application) {
		a.wantWithin(t, recoveryTime, 1, "check?key=ann", http.StatusServiceUnavailable)
		a.wantWithin(t, noWait, requests, "check?key=ann", http.StatusServiceUnavailable)
		a.wantWithin(t, noWait, requests, "lenient?key=ann", http.StatusOK)
		a.wantWithin(t, noWait, requests, "permit?wait_ms=60000&key=ann", http.StatusServiceUnavailable)
		for operation := range idempotentOperations {
			a.wantWithin(t, noWait, requests, operation+"?key="+operation, http.StatusServiceUnavailable)
		}
	})
	blocks.Wait()
	c.startAll(t)
	for _, a := range apps {
		// No request reaches the applications until their retries in the background have succeeded.
		a.awaitCharge(t, c, "debit", requests)
		await(t, a.name+" has settled", func() bool { return t.Failed() || a.change(t, c, "held") == -1 })
	}
	apps.each(func(a application) {
		a.want(t, "permit?wait_ms=5000&key=held", http.StatusOK) // The permit would expire after 30 s.
		for key, change := range map[string]int{"debit": -requests, "held": -1, "exact": 0, "reserve": 0, "topup": 0} {
			a.wantChange(t, c, key, change)
		}
	})
}

// localLimit is the number of requests in an hour that the route local admits for each key while the cluster decides none.
const localLimit = 3

// wantLocalLimit checks that the local limit applies after begin and until end, and at no other time.
func wantLocalLimit(t *testing.T, apps applications, begin, end func()) {
	apps.each(func(a application) {
		for range 2 * localLimit {
			a.want(t, "local?key=ann", http.StatusOK)
		}
	})
	begin()
	apps.each(func(a application) {
		a.wantWithin(t, recoveryTime, localLimit, "local?key=ann", http.StatusOK)
		denial := a.fetch(t, "local?key=ann")
		seconds, _ := strconv.Atoi(denial.header.Get("Retry-After"))
		if denial.status != http.StatusTooManyRequests || seconds < 3000 || seconds > 3600 {
			t.Errorf("%s: got %v beyond the local limit, want 429 with a Retry-After of almost an hour", a.name, denial)
			return
		}
		var admitted atomic.Int64
		slices.Repeat(applications{a}, 20).each(func(a application) {
			if a.get(t, "local?key=bob") == http.StatusOK {
				admitted.Add(1)
			}
		})
		if got := admitted.Load(); got != localLimit {
			t.Errorf("%s has admitted %d concurrent requests of another key, want %d", a.name, got, localLimit)
		}
	})
	end()
	for _, a := range apps {
		await(t, a.name+" has recovered", func() bool { return a.get(t, "check?key=eve") == http.StatusOK })
		a.want(t, "local?key=ann", http.StatusOK)
	}
}

func testLocalLimitInOutage(t *testing.T, c *cluster) {
	wantLocalLimit(t, c.startApplications(t, c.api), func() { c.killAll(t) }, func() { c.startAll(t) })
}

func testLocalLimitUnderOverload(t *testing.T, c *cluster) {
	var isOverloaded atomic.Bool
	apps := c.startApplications(t, c.intercept(t, func(_ int, w http.ResponseWriter, r *http.Request, forward http.Handler) {
		if isProbe(r) || !isOverloaded.Load() {
			forward.ServeHTTP(w, r)
			return
		}
		respondOverloaded(w, time.Minute)
	}))
	wantLocalLimit(t, apps, func() { isOverloaded.Store(true) }, func() { isOverloaded.Store(false) })
}

// wantRecovery drops all connections of a relay. Each operation must then succeed once, and only the first may be delayed.
func wantRecovery(t *testing.T, c *cluster, apps applications, r *relay) {
	r.dropConnections()
	apps.each(func(a application) {
		a.wantWithin(t, recoveryTime, 10, "debit?key=first", http.StatusOK)
		if t.Failed() {
			return
		}
		a.wantChange(t, c, "first", -10)
		for operation, effect := range idempotentOperations {
			a.wantWithin(t, recoveryTime, 1, operation+"?key="+operation, http.StatusOK)
			a.wantChange(t, c, operation, effect)
		}
	})
}

// The clients have one URL, and have never needed two connections at once. Probes on new connections succeed.
func testDroppedConnection(t *testing.T, c *cluster) {
	r := startRelay(t, c.api[c.leader(t)])
	apps := c.startApplications(t, []string{r.address})
	apps.each(func(a application) { a.want(t, "debit?key=ann", http.StatusOK) })
	wantRecovery(t, c, apps, r)
}

// The clients have one URL and many idle connections. One more connection has a user who waits for a permit.
func testDroppedPool(t *testing.T, c *cluster) {
	const users, poolSize = 30, 20
	var connections atomic.Pointer[sync.Map]
	fronts := c.intercept(t, func(_ int, w http.ResponseWriter, r *http.Request, forward http.Handler) {
		if body := peekBody(r); strings.Contains(body, "burst") {
			connections.Load().Store(r.RemoteAddr, body)
			time.Sleep(time.Second)
		}
		forward.ServeHTTP(w, r)
	})
	r := startRelay(t, fronts[c.leader(t)])
	apps := c.startApplications(t, []string{r.address})
	var waiters sync.WaitGroup
	defer waiters.Wait()
	for _, a := range slices.Repeat(apps, 2) {
		waiters.Go(func() { a.wantWithin(t, time.Minute, 1, "permit?hold_ms=5000&wait_ms=90000&key=held", http.StatusOK) })
	}
	await(t, "all pools are filled", func() bool {
		connections.Store(new(sync.Map))
		slices.Repeat(apps, users).each(func(a application) { a.want(t, "debit?key=burst", http.StatusOK) })
		return t.Failed() || !slices.ContainsFunc(apps, func(a application) bool {
			size := 0
			for _, body := range connections.Load().Range {
				size += strings.Count(body.(string), a.name)
			}
			return size < poolSize
		})
	})
	wantRecovery(t, c, apps, r)
}

// Every request is executed, and its first response is lost. A top-up gets an error, a debit's connection stays open, and
// the other connections break.
func testLostResponse(t *testing.T, c *cluster) {
	var seen sync.Map
	fronts := c.intercept(t, func(_ int, w http.ResponseWriter, r *http.Request, forward http.Handler) {
		if _, isRetry := seen.LoadOrStore(r.URL.Path+peekBody(r), true); isRetry || isProbe(r) {
			forward.ServeHTTP(w, r)
			return
		}
		forward.ServeHTTP(httptest.NewRecorder(), r)
		switch r.URL.Path {
		case "/v1/keys/topup":
			respondWithProblem(w, http.StatusServiceUnavailable, "OUTCOME_UNKNOWN")
			return
		case "/v1/debit":
			awaitDisconnect(r, startTimeout)
		}
		panic(http.ErrAbortHandler)
	})
	c.startApplications(t, fronts, "TKCOORD_TIMEOUT=8s").each(func(a application) {
		for operation, effect := range idempotentOperations {
			a.want(t, operation+"?key="+operation, http.StatusOK)
			a.wantChange(t, c, operation, effect)
		}
		a.want(t, "permit?key=permit", http.StatusOK)
		a.want(t, "check?key=plain", http.StatusOK)
	})
}

// The attempts may take 2.5 s, 5 s and 10 s, but the third must end with the call, after 9 s. The nodes respond only after
// 14 s, to a retry in the background. Until then, they execute the debits of one key, and do not get those of the other.
func testDeadline(t *testing.T, c *cluster) {
	var firstAttempts sync.Map
	var responses atomic.Int64
	apps := c.startApplications(t, c.intercept(t, func(_ int, w http.ResponseWriter, r *http.Request, forward http.Handler) {
		if isProbe(r) {
			forward.ServeHTTP(w, r)
			return
		}
		body := peekBody(r)
		first, _ := firstAttempts.LoadOrStore(body, time.Now())
		if strings.Contains(body, "executed") {
			forward.ServeHTTP(httptest.NewRecorder(), r)
			r.Body = io.NopCloser(strings.NewReader(body))
		}
		if !awaitDisconnect(r, 14*time.Second-time.Since(first.(time.Time))) {
			forward.ServeHTTP(w, r)
			responses.Add(1)
		}
	}), "TKCOORD_TIMEOUT=9s")
	keys := []string{"executed", "dropped"}
	var users sync.WaitGroup
	for _, key := range keys {
		users.Go(func() { apps.each(func(a application) { a.want(t, "debit?key="+key, http.StatusServiceUnavailable) }) })
	}
	users.Wait()
	await(t, "all debits have been retried", func() bool { return t.Failed() || responses.Load() >= int64(len(keys)*len(apps)) })
	for _, a := range apps {
		for _, key := range keys {
			a.awaitCharge(t, c, key, 1)
		}
	}
}

// A permit has expired when its grant arrives, as it does for a process that was paused. The attempt must outlast the
// delay, so one user is prepared to wait for the permit, and the other gets the grant in the second, longer attempt.
func testLateGrant(t *testing.T, c *cluster) {
	var attempts sync.Map
	c.startApplications(t, c.intercept(t, func(_ int, w http.ResponseWriter, r *http.Request, forward http.Handler) {
		if r.URL.Path != "/v1/permits/acquire" {
			forward.ServeHTTP(w, r)
			return
		}
		counter, _ := attempts.LoadOrStore(r.Header.Get("Idempotency-Key"), new(atomic.Int64))
		attempt, isWaiter := counter.(*atomic.Int64).Add(1), strings.Contains(peekBody(r), "waiter")
		if !isWaiter && attempt == 1 {
			awaitDisconnect(r, startTimeout)
			return
		}
		forward.ServeHTTP(w, r) // The response stays in a buffer until this function returns.
		switch {
		case isWaiter && attempt == 1 && awaitDisconnect(r, 5*time.Second):
			t.Error("a waiter has given up its attempt, so it got no late grant")
		case !isWaiter && attempt == 2:
			time.Sleep(4 * time.Second)
		}
	})).each(func(a application) {
		a.want(t, "permit?ttl=3&wait_ms=30000&key=waiter", http.StatusOK)
		a.want(t, "permit?ttl=3&key=ann", http.StatusOK)
	})
}

// A real overload would starve the clients too, so the nodes' response to a shed request is injected.
func testOverload(t *testing.T, c *cluster) {
	var lastAttempts sync.Map
	fronts := c.intercept(t, func(_ int, w http.ResponseWriter, r *http.Request, forward http.Handler) {
		body := peekBody(r)
		previous, isRetry := lastAttempts.Swap(body, time.Now())
		if isRetry && !isProbe(r) && time.Since(previous.(time.Time)) < 2*time.Second {
			t.Errorf("%s was repeated before its Retry-After", body)
		}
		if isProbe(r) || isRetry && strings.Contains(body, "brief") {
			forward.ServeHTTP(w, r)
			return
		}
		respondOverloaded(w, 2*time.Second)
	})
	c.startApplications(t, fronts, "TKCOORD_TIMEOUT=6s").each(func(a application) {
		var users sync.WaitGroup
		users.Go(func() { a.want(t, "check?key=ann", http.StatusServiceUnavailable) })
		users.Go(func() { a.want(t, "lenient?key=bob", http.StatusOK) })
		users.Go(func() { a.want(t, "check?key=brief", http.StatusOK) })
		users.Wait()
		a.wantChange(t, c, "brief", -1)
	})
}

// While requests wait for their Retry-After, a client sends only a bounded number of others.
func testFlood(t *testing.T, c *cluster) {
	const users, slots, retryAfter = 160, 128, 3 * time.Second
	var began atomic.Pointer[time.Time]
	var shed atomic.Int64
	apps := c.startApplications(t, c.intercept(t, func(_ int, w http.ResponseWriter, r *http.Request, forward http.Handler) {
		began.CompareAndSwap(nil, new(time.Now()))
		if isProbe(r) || time.Since(*began.Load()) >= retryAfter {
			forward.ServeHTTP(w, r)
			return
		}
		shed.Add(1)
		respondOverloaded(w, retryAfter)
	}))
	for _, a := range apps {
		began.Store(nil)
		slices.Repeat(applications{a}, users).each(func(a application) { a.want(t, "debit?key=ann", http.StatusOK) })
		a.wantChange(t, c, "ann", -users)
		if got := shed.Swap(0); got > slots {
			t.Errorf("%s has sent %d requests to an overloaded cluster", a.name, got)
		}
	}
}

// The application's choice replaces a node's fail mode, except in shadow mode, and does not apply to a bound.
func testUndecided(t *testing.T, c *cluster) {
	const failedOpen = `{"allowed":true,"reason":"UNAVAILABLE","limit":0,"remaining":0,"remaining_is_estimate":true,` +
		`"retry_after_ms":0,"reset_at_ms":0,"reset_after_ms":0,"shadow":%t}`
	c.startApplications(t, c.intercept(t, func(_ int, w http.ResponseWriter, r *http.Request, forward http.Handler) {
		switch body := peekBody(r); {
		case isProbe(r):
			forward.ServeHTTP(w, r)
		case strings.Contains(body, "exhausted"):
			respondWithProblem(w, http.StatusTooManyRequests, "EXHAUSTED")
		default:
			fmt.Fprintf(w, failedOpen, strings.Contains(body, "shadow"))
		}
	})).each(func(a application) {
		a.want(t, "check?key=ann", http.StatusServiceUnavailable)
		a.want(t, "lenient?key=ann", http.StatusOK)
		a.want(t, "check?key=shadow", http.StatusOK)
		a.want(t, "lenient?key=exhausted", http.StatusServiceUnavailable)
	})
}

func respondOverloaded(w http.ResponseWriter, retryAfter time.Duration) {
	w.Header().Set("Retry-After", strconv.Itoa(int(retryAfter.Seconds())))
	respondWithProblem(w, http.StatusTooManyRequests, "OVERLOADED")
}

func respondWithProblem(w http.ResponseWriter, status int, reason string) {
	http.Error(w, fmt.Sprintf(`{"type":"about:blank","title":"","status":%d,"detail":"injected","reason":%q}`, status, reason), status)
}

func testRenewedToken(t *testing.T, c *cluster) {
	const old, renewed = "the-old-token-of-the-app", "the-new-token-of-the-app"
	entry := func(token string) string { return "- {name: app, role: operator, token: " + token + "}\n" }
	accept := func(entries, token string, status int) {
		check(t, os.Rename(write(t, c.dir, "callers.new", callers+entries), filepath.Join(c.dir, "callers.yaml")))
		for _, address := range c.api {
			await(t, "the node has read its callers", func() bool { return c.get(t, address, "/v1/status", token, nil) == status })
		}
	}
	accept(entry(old)+entry(renewed), renewed, http.StatusOK)
	apps := c.startApplications(t, c.api, "TKCOORD_TOKEN=", "TKCOORD_TOKEN_FILE="+write(t, c.dir, "app.token", old))
	wantInvisible(t, c, apps, func() {
		write(t, c.dir, "app.token", "")
		apps.each(func(a application) { a.want(t, "check?key=ann", http.StatusOK) })
		write(t, c.dir, "app.token", renewed+"\n")
		accept(entry(renewed), old, http.StatusUnauthorized)
	})
	// A revoked token is a mistake, and no outage in which to admit requests.
	accept("", renewed, http.StatusUnauthorized)
	apps.each(func(a application) { a.want(t, "lenient?key=ann", http.StatusInternalServerError) })
}

func testRenewedCertificate(t *testing.T, c *cluster) {
	file := func(name string) string { return filepath.Join(c.tlsDir, name+".pem") }
	issue := func() { run(t, c.dir, c.binary, "cert", "operator", "app", "--dir=tls", "--cluster=http") }
	issue()
	run(t, c.tlsDir, "cp", file("client-app"), file("old"))
	old, err := tls.LoadX509KeyPair(file("client-app"), file("client-app-key"))
	check(t, err)
	apps := c.startApplications(t, c.api,
		"TKCOORD_TOKEN=", "TKCOORD_TLS_CERT="+file("client-app"), "TKCOORD_TLS_KEY="+file("client-app-key"))
	wantInvisible(t, c, apps, func() {
		issue()
		for i, node := range c.Nodes {
			c.revoke(t, node.Name(), "old")
			await(t, "the node refuses the old certificate", func() bool {
				return c.get(t, c.api[i], "/v1/status", "", nil, old) != http.StatusOK
			})
		}
	})
}
