package envoy

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/jepsen/host"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
)

const (
	window = 10 * time.Second
	limit  = 2000 // of a user in faultRules
	leads  = "tkcoord_raft_leading"

	userHeader = "x-user"
)

const faultRules = `domain: edge
descriptors:
  - { key: user, rate_limit: { unit: second, unit_multiplier: 10, requests_per_unit: 2000 } }
  - { key: service, rate_limit: { unit: hour, requests_per_unit: 100000000 } }
`

// A fleet is two Envoys before one backend. wrk asks them for more than the limit of the key busy. The
// key calm is asked for half of its limit.
type fleet struct {
	t      *testing.T
	envoys [2]*proxy
	wrk    [2]*host.Process

	mu   sync.Mutex
	busy []passage // as the backend saw them
	calm []passage // as their client did
}

// A passage is a request, which was decided between two instants.
type passage struct {
	from, to time.Time
	status   int
}

func (f *fleet) note(all *[]passage, from time.Time, status int) {
	f.mu.Lock()
	defer f.mu.Unlock()
	*all = append(*all, passage{from, time.Now(), status})
}

// A tally is of one window.
type tally struct {
	arrived int         // busy requests that reached the backend in it
	inside  int         // of those, the ones that had also reached Envoy in it, so that they were surely admitted in it
	asked   int         // calm requests
	calm    map[int]int // by status
	slowest time.Duration
}

func (f *fleet) tally(begin, end time.Time) tally {
	const blur = time.Millisecond // clocks are read in whole ms
	f.mu.Lock()
	defer f.mu.Unlock()
	x := tally{calm: map[int]int{}}
	for _, p := range f.busy {
		if p.to.After(begin) && p.to.Before(end) {
			x.arrived++
		}
		if p.from.After(begin.Add(blur)) && p.to.Before(end.Add(-blur)) {
			x.inside++
		}
	}
	for _, p := range f.calm {
		if p.from.After(begin) && p.from.Before(end) {
			x.calm[p.status]++
			x.asked, x.slowest = x.asked+1, max(x.slowest, p.to.Sub(p.from))
		}
	}
	return x
}

// lag returns how far the cluster clock is behind the wall clock. Each election adds a little.
func (c *cluster) lag() time.Duration {
	conn, err := grpc.NewClient(c.find(leads).GRPC, grpc.WithTransportCredentials(insecure.NewCredentials()))
	check(c.t, err)
	defer conn.Close()
	s, err := tkcoordv1.NewAdminClient(conn).Status(c.t.Context(), new(tkcoordv1.StatusRequest))
	check(c.t, err)
	return time.Duration(s.WallMs-s.ClockMs) * time.Millisecond
}

func (f *fleet) ServeHTTP(_ http.ResponseWriter, r *http.Request) {
	if r.Header.Get(userHeader) != "busy" {
		return
	}
	ms, err := strconv.ParseInt(r.Header.Get("x-start"), 10, 64)
	if err != nil {
		f.t.Error(err)
	}
	f.note(&f.busy, time.UnixMilli(ms), 200)
}

// startFleet starts one whose wrk waits so many ms between the requests of a connection.
func (c *cluster) startFleet(delay int) *fleet {
	t := c.t
	wrk, env := debian(t, "wrk", "wrk", "libluajit-5.1-2")
	f := &fleet{t: t}
	backend := httptest.NewServer(f)
	t.Cleanup(backend.Close)
	for i := range f.envoys {
		f.envoys[i] = c.startEnvoy(example(t, "rls.yaml"), backend)
		argv := []string{wrk, "-t1", fmt.Sprint("-c", 6-4*i), "-d10m", "-H", userHeader + ": busy", "http://" + f.envoys[i].at}
		if delay > 0 {
			argv = append(argv, "-s", write(t, t.TempDir(), "pace.lua", fmt.Sprintf("function delay() return %d end", delay)))
		}
		f.wrk[i] = start(t, c.dir, env, argv...)
	}
	go func() {
		for tick := time.Tick(2 * window / limit); t.Context().Err() == nil; <-tick {
			begin := time.Now()
			go func() { f.note(&f.calm, begin, f.envoys[1].status(userHeader, "calm")) }() // a slow one must not hide the next ones
		}
	}()
	return f
}

// A phase is one window. Its fault begins after a second, when credits are out.
type phase struct {
	name  string
	fault func()
	least int // per cent of the limit that are used, on a quiet machine
	calm  int // per cent of the calm requests that pass there
}

func (c *cluster) play(f *fleet, phases ...phase) {
	t := c.t
	first := time.Now().Add(window + 6*time.Second).Truncate(window) // after the demand has settled
	var turns []time.Time
	for i, p := range append(phases, phase{}) {
		turn := first.Add(time.Duration(i) * window)
		time.Sleep(time.Until(turn.Add(time.Second)))
		turns = append(turns, turn.Add(c.lag()))
		if p.fault != nil {
			p.fault()
		}
	}
	for i, p := range phases {
		x := f.tally(turns[i], turns[i+1])
		t.Logf("%-25s %4d of %d (%4d surely); calm %v, slowest %v",
			p.name, x.arrived, limit, x.inside, x.calm, x.slowest.Round(time.Millisecond))
		if x.inside > limit {
			t.Errorf("%s: the limit was exceeded", p.name)
		}
		if *quiet && (100*x.arrived < p.least*limit || 100*x.calm[200] < p.calm*x.asked) {
			t.Errorf("%s: want %d %% of the limit, and %d %% of the calm requests", p.name, p.least, p.calm)
		}
	}
	if n := f.tally(first, time.Now()).arrived; n < len(phases)*limit/5 {
		t.Errorf("only %d requests passed, so this run shows nothing", n)
	}
}

func kill(t *testing.T, d time.Duration, all ...*host.Process) {
	for _, p := range all {
		check(t, p.Kill())
	}
	time.Sleep(d)
	for _, p := range all {
		check(t, p.Start())
	}
}

func stop(t *testing.T, d time.Duration, all ...*host.Process) {
	for _, p := range all {
		resume, err := p.Pause()
		check(t, err)
		defer func() { check(t, resume()) }()
	}
	time.Sleep(d)
}

func TestFaults(t *testing.T) {
	if !*long {
		t.Skip("takes two minutes; run it with -long")
	}
	c := startCluster(t, false, faultRules)
	f := c.startFleet(20)
	follower := func() *host.Process {
		if c.find(leads) == &c.nodes[0] {
			return c.nodes[1].Process
		}
		return c.nodes[0].Process
	}
	c.play(f,
		phase{name: "steady", least: 99, calm: 99},
		phase{name: "leader killed", least: 40, calm: 80, fault: func() {
			kill(t, 3*time.Second, c.find(leads).Process)
			for _, e := range f.envoys {
				if n := e.stat("cluster.tkcoord.upstream_rq_timeout"); n != 0 && *quiet {
					t.Errorf("%v calls of RLS had no answer within Envoy's timeout", n)
				}
			}
		}},
		phase{name: "node killed", least: 40, fault: func() { kill(t, time.Second, follower()) }},
		phase{name: "leader stopped for 3 s", least: 40, fault: func() { stop(t, 3*time.Second, c.find(leads).Process) }},
		phase{name: "node stopped for 3 s", least: 40, fault: func() { stop(t, 3*time.Second, follower()) }},
		phase{name: "Envoy killed", least: 20, fault: func() {
			check(t, f.wrk[0].Kill())
			kill(t, 0, f.envoys[0].Process)
			f.envoys[0].await(t)
			check(t, f.wrk[0].Start())
		}},
		phase{name: "Envoy stopped for 5.5 s", least: 20, fault: func() { stop(t, 5500*time.Millisecond, f.envoys[0].Process) }},
		phase{name: "Envoy stopped for 10 s", fault: func() { stop(t, window, f.envoys[0].Process) }},
		phase{name: "Envoy resumed", least: 20},
		phase{name: "node restarted in order", least: 40, calm: 95, fault: func() {
			n := follower()
			check(t, n.Stop(t.Context()))
			check(t, n.Start())
		}},
	)
}

// wrk asks as fast as it can.
func TestFlood(t *testing.T) {
	if !*long || !*quiet {
		t.Skip("takes all processors; run it with -long -quiet")
	}
	c := startCluster(t, false, faultRules)
	f, begin, flood := c.startFleet(0), time.Now(), phase{name: "flood", least: 99}
	c.play(f, flood, flood)
	const all = "http.in.downstream_rq_total"
	t.Logf("%.0f requests a second", (f.envoys[0].stat(all)+f.envoys[1].stat(all))/time.Since(begin).Seconds())
}
