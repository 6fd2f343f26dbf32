package httpapi

import (
	"net/http"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/jepsen/host"
)

// This file has the scenarios of TestClientFailures in which no node can decide.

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

// Two nodes refuse connections for longer than 3 s. The third responds, so the calls wait for their timeout.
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

// All nodes refuse connections several times, for more than 3 s in all. Relays stand in for the restarts, because a busy
// machine may need more than 3 s to start a process.
func testBriefRestarts(t *testing.T, c *cluster) {
	var relays []*relay
	var addresses []string
	for _, address := range c.api {
		r := startRelay(t, address)
		relays, addresses = append(relays, r), append(addresses, r.address)
	}
	apps := c.startApplications(t, addresses)
	wantInvisible(t, c, apps, func() {
		for range 7 {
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

// The only node refuses connections for two seconds and the time of a start. No request of the applications or of the
// tkcoord command is lost. Relays determine the downtime, so that it does not depend on how fast the process starts. They
// also are a port mapping, with addresses that the node does not know.
func testOnlyNodeRestarted(t *testing.T, c *cluster, stop func() error) {
	const downtime = 2300 * time.Millisecond
	api, grpc := startRelay(t, c.api[0]), startRelay(t, c.Nodes[0].GRPC)
	command := func(args ...string) []byte {
		cmd := exec.CommandContext(t.Context(), c.binary, args...)
		cmd.Env = append(host.CleanEnviron(),
			"TKCOORD_ADDR="+grpc.address, "TKCOORD_TLS_CA="+filepath.Join(c.tlsDir, "ca.pem"), "TKCOORD_TOKEN="+operatorToken)
		output, err := cmd.CombinedOutput()
		if err != nil {
			t.Errorf("tkcoord %q: %v\n%s", args, err, output)
		}
		return output
	}
	reservation := string(command("reserve", "units", "ann-command", "--cost=10", "--quiet"))
	wantInvisible(t, c, c.startApplications(t, []string{api.address}), func() {
		check(t, stop())
		api.close()
		grpc.close()
		var commands sync.WaitGroup
		defer commands.Wait()
		for _, line := range []string{
			"check units ann-command", "debit units ann-command --cost=1", "settle " + reservation + " 1", "lock deploy -- true",
		} {
			commands.Go(func() { command(strings.Fields(line)...) })
		}
		check(t, c.Nodes[0].Start())
		time.Sleep(downtime)
		api.listen(t)
		grpc.listen(t)
	})
	application{name: "command"}.wantChange(t, c, "ann", -3)
}

// recoveryTime bounds a call that should take three or four seconds. It is far below the clients' timeout of 30 s.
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
