package cli

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/server/monitor"
)

// The view shows problems first and then the busiest policies. A key cannot inject control
// sequences into the terminal.
func TestTopView(t *testing.T) {
	limit := int64(10)
	s := monitor.Snapshot{
		Meta: monitor.Meta{GeneratedAt: 90_500, NodeID: "a", Nodes: []string{"a", "b"}, Warnings: []string{"node c did not answer\x1b[2J"}},
		Policies: []monitor.PolicyView{
			{Name: "quiet", Kind: "limiter", Strategy: "gcra", Analytics: monitor.Analytics{WindowStartedAt: 60_000}},
			{Name: "busy", Kind: "limiter", Strategy: "quota", Limit: &limit, Latency: &monitor.Latency{P50: 1.5, P99: 20},
				Analytics: monitor.Analytics{
					Allowed: 3, Denied: 1, Total: 4, DenyRate: .25, TopDenied: []monitor.KeyCount{{Key: "\x1b[31mann", Count: 1}},
					RefusedByReason: map[string]int64{"TOO_LARGE": 1, "UNAVAILABLE": 7},
				}},
			{Name: "jobs", Kind: "admitter",
				Analytics: monitor.Analytics{Denied: 2, Total: 2, DenyRate: 1, TopDenied: []monitor.KeyCount{{Key: "", Count: 2}},
					TopRequested: []monitor.KeyCount{{Key: "bob", Count: 2}},
					DeniedByLane: map[string]int64{"rate": 0, "concurrency": 2}, RefusedByReason: map[string]int64{"LIMIT": 2}}},
		},
		ConcurrencyLimits: []monitor.ConcurrencyLimit{{Name: "jobs", Limit: 3, Inflight: 2}},
		RecentDenials: []monitor.RecentDenial{
			{At: 80_000, Policy: "busy", Key: "old", Reason: "TOO_LARGE"},
			{At: 90_000, Policy: "jobs", Key: strings.Repeat("k", 50), Lane: "concurrency", Node: "b", Reason: "LIMIT"},
		},
	}
	raw, err := json.Marshal(s)
	if err != nil {
		t.Fatal(err)
	}
	got, err := newTopView(string(raw), unlimitedScreen)
	if err != nil {
		t.Fatal(err)
	}
	const want = `1970-01-01T00:01:30.500Z  2 nodes reporting through a, 30s into the minute
! node c did not answer�[2J

POLICY  KIND      ALLOWED  DENIED  RATIO    LIMIT  P50      P99       REFUSED FOR
busy    quota     3        1       25.0 %   10     1.50 ms  20.00 ms  too large 1, unavailable 7
jobs    admitter  0        2       100.0 %  -      -        -         limit 2 (concurrency 2)
quiet   gcra      0        0       0.0 %    -      -        -         -

CONCURRENCY  HELD  LIMIT  LOWEST ROUND TRIP  LAST
jobs         2     3      -                  -

BUSIEST KEYS  TIMES  POLICY
bob           2      jobs

DENIED MOST  TIMES  POLICY
""           2      jobs
�[31mann     1      busy

NEWEST DENIALS  POLICY  KEY                             BY           REASON     RETRY AFTER  NODE
00:01:30        jobs    kkkkkkkkkkkkkkkkkkkkkkkkkkk...  concurrency  limit      0s           b
00:01:20        busy    old                             rate         too large  never        -
`
	if got != want {
		t.Errorf("got\n%swant\n%s", got, want)
	}
}

// The view fits a terminal of 80x24 and smaller ones, and each table keeps at least one row if
// there is space.
func TestTopViewFits(t *testing.T) {
	s := monitor.Snapshot{Meta: monitor.Meta{NodeID: "a", Nodes: []string{"a"}, Warnings: []string{strings.Repeat("w", 200)}}}
	for i := range 40 {
		name := fmt.Sprintf("policy-with-a-long-name-%d", i)
		s.Policies = append(s.Policies, monitor.PolicyView{Name: name, Kind: "limiter", Strategy: "fixedWindow",
			Analytics: monitor.Analytics{
				Allowed: 1e9, Denied: 1e9, TopDenied: []monitor.KeyCount{{Key: strings.Repeat("k", 99), Count: 1e9}},
			}})
		s.ConcurrencyLimits = append(s.ConcurrencyLimits, monitor.ConcurrencyLimit{Name: name})
		s.RecentDenials = append(s.RecentDenials, monitor.RecentDenial{Policy: name, Key: "some-key"})
	}
	raw, err := json.Marshal(s)
	if err != nil {
		t.Fatal(err)
	}
	for _, size := range []screenSize{{23, 80}, {14, 40}, {3, 10}, {60, 200}} {
		view, err := newTopView(string(raw), size)
		if err != nil {
			t.Fatal(err)
		}
		lines := strings.Split(strings.TrimSuffix(view, "\n"), "\n")
		if len(lines) > size.rows || size.rows > 13 && size.rows < 50 && len(lines) != size.rows {
			t.Errorf("%+v: %d lines\n%s", size, len(lines), view)
		}
		for _, l := range lines {
			if len([]rune(l)) > size.columns {
				t.Errorf("%+v: %d columns in %q", size, len([]rune(l)), l)
			}
		}
		for _, title := range []string{"\nPOLICY ", "\nCONCURRENCY ", "\nDENIED MOST ", "\nNEWEST DENIALS "} {
			if size.rows > 13 && !strings.Contains(view, title) {
				t.Errorf("%+v: no %q in\n%s", size, title, view)
			}
		}
	}
}

func TestTop(t *testing.T) {
	t.Parallel()
	c := startObserved(t, 1)
	for range 5 {
		c.check(0, "api", "ann")
	}
	at := c.members[0].addresses().GRPC
	r := tkcoord(t, "top", "--addr", at)
	r.wants(t, exitDone, "")
	if !strings.Contains(r.stdout, "1 node reporting through n1") || !strings.Contains(r.stdout, "\nann ") {
		t.Errorf("%s", r.stdout)
	}
	r = tkcoord(t, "top", "--addr", at, "-o", "json")
	r.wants(t, exitDone, "")
	var s monitor.Snapshot
	if err := json.Unmarshal([]byte(r.stdout), &s); err != nil || s.Policies[0].Name != "api" {
		t.Errorf("%v: %s", err, r.stdout)
	}
	tkcoord(t, "top", "--addr", at, "--every", "1ms").wants(t, exitUsage, `.*--every: got 1ms, want at least 200ms.*\n`)
}

// top shows the strategy that a converted policy has, and not the one that its file named.
func TestTopShowsNativeStrategies(t *testing.T) {
	t.Parallel()
	c := startReal(t, 1, "limiters:\n  daily: {strategy: quota, limit: 5, resetCadence: calendar-day}\n")
	r := c.on("top")
	r.wants(t, exitDone, "")
	if !strings.Contains(r.stdout, "fixedWindow") || strings.Contains(r.stdout, "quota") {
		t.Errorf("got\n%swant the strategy fixedWindow", r.stdout)
	}
}

// topViewOf returns the view of a cluster on a small terminal.
func topViewOf(t *testing.T, c *testcluster.Cluster) string {
	t.Helper()
	res, err := tkcoordv1.NewAdminClient(c.Nodes[0].Conn()).GetActivity(t.Context(), &tkcoordv1.GetActivityRequest{})
	if err != nil {
		t.Fatal(err)
	}
	view, err := newTopView(res.Json, screenSize{23, 80})
	if err != nil {
		t.Fatal(err)
	}
	return view
}

// checkOften makes n checks of a key, and sleeps for the pause after each.
func checkOften(t *testing.T, l *edge.Limiter, key string, n int, pause time.Duration) {
	t.Helper()
	for range n {
		if _, err := l.Check(t.Context(), key, 1); err != nil {
			t.Fatal(err)
		}
		time.Sleep(pause)
	}
}

// top recommends a leasing block only for a key that it would make faster.
func TestTopAdvisesLeasing(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := testcluster.NewCluster(t, `version: 2
policies:
  monthly: {limit: 100, period: month, patterns: {"a*": {limit: 1000000}}}
  quiet: {limit: 1000000, period: month}
  flooded: {limit: 1000000, period: month, patterns: {"a*": {limit: 20}}}
  small: {limit: 1000000, period: month, patterns: {"a*": {limit: 390}}}
  leased: {limit: 1000000, period: month, leasing: {}}
  never: {limit: 1000000, period: month, leasing: never}
  hourly: {limit: 1000000, period: 1h}
`)
		e := c.NewEdge()
		requests := map[string]int{"monthly": 200, "quiet": 50, "flooded": 200, "small": 200, "leased": 200, "never": 200, "hourly": 200}
		for policy, n := range requests {
			checkOften(t, e.Limiter(policy), "ann", n, 0)
		}
		time.Sleep(3 * time.Second) // The edge reports the requests that it has decided itself.
		const want = ` into the minute
* monthly is not leased, and its key ann is busy.
  With "leasing: {}", most checks of a busy key need no write to the log,
  unless they reserve, name a plan, are strict or have an idempotency key.
  A crash can then leave up to 1 % of its limit counted as assumed usage.

`
		if view := topViewOf(t, c); !strings.Contains(view, want) {
			t.Errorf("got\n%swant\n%s", view, want)
		}
	})
}

// A key that has a home keeps it until it is much busier than a key that earns a lease elsewhere.
func TestTopAdvisesLeasingInARegion(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		region := testcluster.NewCluster(t, "version: 2\npolicies: {monthly: {limit: 1000000, period: month}}").NewRegion("eu")
		l := region.NewEdge().Limiter("monthly")
		checkOften(t, l, "slow", 300, 25*time.Millisecond)
		if view := topViewOf(t, region); strings.Contains(view, "not leased") {
			t.Errorf("got\n%swant no advice for a key that would stay at home", view)
		}
		checkOften(t, l, "fast", 2000, time.Millisecond)
		const want = "* monthly, a policy of the root, is not leased, and its key fast is busy.\n"
		if view := topViewOf(t, region); !strings.Contains(view, want) {
			t.Errorf("got\n%swant\n%s", view, want)
		}
	})
}

func TestTopWithoutMonitor(t *testing.T) {
	t.Parallel()
	n := newNode(t, "a", "c")
	n.cfg.Monitor = false
	n.start()
	tkcoord(t, "top", "--addr", n.Node().Addresses().GRPC).wants(t, exitFailed, `tkcoord: top: .*--monitor off\n`)
}
