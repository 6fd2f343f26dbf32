package cli

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/health"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
)

// tryPolicies has a policy of each kind that the commands can query.
const tryPolicies = `version: 2
policies:
  api: { strategy: fixedWindow, limit: 3, period: 1h }
  bucket: { strategy: tokenBucket, burst: 4, limit: 0.001, period: 1s }
  tokens:
    limit: 100
    period: 1h
    overdraft: true
  slots:
    concurrency: { limit: 1 }
  reserved: { concurrency: { limit: 1 } }
  global:
    strategy: fixedWindow
    limit: 10
    period: 1h
    leasing: { batch: 1 }
    fleetLeases: true
    failOpen: false
`

// on runs a command line against all nodes of the cluster.
func (c *realCluster) on(args ...string) result {
	c.t.Helper()
	var addrs []string
	for _, m := range c.members {
		addrs = append(addrs, m.addresses().GRPC)
	}
	return tkcoord(c.t, append(args, "--addr", strings.Join(addrs, ","))...)
}

func (r result) json(t testing.TB, into any) {
	t.Helper()
	if err := json.Unmarshal([]byte(r.stdout), into); err != nil {
		t.Fatalf("%v: %s", err, r.stdout)
	}
}

// lines returns the words of each line of a table.
func (r result) lines() (all [][]string) {
	for l := range strings.Lines(r.stdout) {
		all = append(all, strings.Fields(l))
	}
	return all
}

func TestTry(t *testing.T) {
	t.Parallel()
	c := startAtMidday(t, 1, tryPolicies)
	t.Run("check", func(t *testing.T) {
		r := c.on("check", "api", "a")
		r.wants(t, exitDone, "")
		if l := r.lines(); len(l) != 2 || l[0][0] != "ALLOWED" || strings.Join(l[1][:3], " ") != "yes 3 2" ||
			l[1][len(l[1])-1] != "cluster" {
			t.Errorf("got %s", r.stdout)
		}
		r = c.on("check", "api", "b", "--repeat", "5", "-o", "json")
		r.wants(t, exitNo, "")
		var got checkReport
		r.json(t, &got)
		if got.Allowed != 3 || got.Denied != 2 || len(got.Decisions) != 5 || got.Decisions[4].RetryAfterMs <= 0 ||
			got.Decisions[0].Reason != "NONE" || got.Decisions[4].Reason != "LIMIT" || got.Decisions[0].ResetAtMs < c.wall() {
			t.Errorf("got %+v", got)
		}
		if r := c.on("check", "api", "part", "api", "b"); !strings.Contains(r.stdout, "BOUND BY") ||
			!strings.HasSuffix(r.stdout, "api b\n") {
			t.Errorf("the key that is used up is not named:\n%s", r.stdout)
		}
		c.on("check", "api", "part", "bucket", "part", "-n", "3,1", "--local").wants(t, exitDone, "")
		c.on("check", "api", "a", "bucket").wants(t, exitUsage, `tkcoord: check: want a KEY after the policy "bucket".*\n`)
		c.on("check", "api", "a", "-n", "1,2").wants(t, exitUsage, `tkcoord: check: -n: got 2 costs.*\n`)
		c.on("check", "bucket", "a", "-n", "5").wants(t, exitNo, "")
		for _, args := range [][]string{{"-n", "9007199254740991"}, {"-n", "5", "--local"}} {
			r := c.on(append([]string{"check", "bucket", "a"}, args...)...)
			if !strings.Contains(strings.Join(strings.Fields(r.stdout), " "), "never too large") {
				t.Errorf("%v: the output does not say that waiting is useless:\n%s", args, r.stdout)
			}
		}
		c.on("check", "api", "", "-n", "3").wants(t, exitDone, "") // the empty key is valid
		c.on("check", "none", "a").wants(t, exitFailed,
			`tkcoord: check: unknown policy "none"; configured policies: "api", "bucket", "global", "tokens", "reserved", "slots" `+
				`\(tkcoord policy get .*\)\n`)
		c.on("check", "tokens", "checked").wants(t, exitDone, "")
		c.on("check", "slots", "a").wants(t, exitFailed, `tkcoord: check: policy "slots" does not support charge\n`)
		c.on("check", "api", strings.Repeat("k", 1025)).wants(t, exitDone, "") // counted by its hash
		c.on("check", "api", "a", "-n", "0").wants(t, exitUsage, `tkcoord: check: -n: got 0, want 1 to 9007199254740991 \(.*\)\n`)
		c.on("check", "api").wants(t, exitUsage, `tkcoord: check: want POLICY and KEY, got "api" \(.*\)\n`)
		c.on("check", "--local", "bucket", "a").wants(t, exitDone, "") // a node decides
		c.on("check", "--local", "bucket", "a", "-n", "5").wants(t, exitNo, "")
	})
	t.Run("key get", func(t *testing.T) {
		c.on("key", "get", "api", "b").wants(t, exitDone, "")
		var s jsonv1.KeyStatus
		r := c.on("key", "get", "api", "b", "--detailed-exitcode", "-o", "json")
		r.wants(t, exitNo, "")
		r.json(t, &s)
		if s.Remaining != 0 || s.RetryAfterMs <= 0 || s.ResetAtMs < c.wall() {
			t.Errorf("got %+v", s)
		}
		for policy, remaining := range map[string]int64{"api": 3, "bucket": 4, "global": 10} {
			r = c.on("key", "get", policy, "new", "--detailed-exitcode", "-o", "json")
			r.wants(t, exitDone, "")
			r.json(t, &s)
			if !s.Allowed || s.Remaining != remaining {
				t.Errorf("%s: got %+v, want %d remaining", policy, s, remaining)
			}
		}
	})
	t.Run("overdraft in a stack", func(t *testing.T) {
		var before, after jsonv1.KeyStatus
		c.on("key", "get", "tokens", "stacked", "-o", "json").json(t, &before)
		c.on("check", "api", "stacked", "tokens", "stacked", "-n", "1,2").wants(t, exitDone, "")
		c.on("key", "get", "tokens", "stacked", "-o", "json").json(t, &after)
		if after.Remaining != before.Remaining-2 {
			t.Errorf("%d tokens remain of %d, after a cost of 2", after.Remaining, before.Remaining)
		}
		if r := c.on("key", "get", "tokens", "stacked"); !strings.Contains(r.stdout, "Checks are allowed") {
			t.Errorf("key get prints\n%s", r.stdout)
		}
	})
	t.Run("reserve permits", func(t *testing.T) {
		id := strings.TrimSpace(c.on("reserve", "tokens", "p", "reserved", "p", "-n", "70,1", "--quiet").stdout)
		c.on("reserve", "reserved", "q").wants(t, exitNo, "")
		c.on("renew", id).wants(t, exitDone, "")
		if got := c.on("settle", id, "10").stdout; got != "settled: charged 10 1\n" {
			t.Errorf("settle prints %q", got)
		}
		c.on("renew", id).wants(t, exitNo, "")
		c.on("renew", "none").wants(t, exitFailed, `tkcoord: renew: .*\n`)
		if r := c.on("reserve", "reserved", "q"); !strings.Contains(r.stdout, "PERMITS  held for") {
			t.Errorf("reserve prints\n%s", r.stdout)
		}
	})
	t.Run("reserve and settle", func(t *testing.T) {
		var r jsonv1.ReserveResponse
		c.on("reserve", "api", "r", "tokens", "r", "-n", "1,70", "--final", "api", "-o", "json").json(t, &r)
		c.on("reserve", "tokens", "r", "-n", "70").wants(t, exitNo, "")
		c.on("settle", r.ID, "2", "10").wants(t, exitFailed, `tkcoord: settle: .*\n`)
		for _, want := range []string{"settled: charged 1 10\n", "already settled: charged 1 10\n"} {
			if got := c.on("settle", r.ID, "10").stdout; got != want {
				t.Errorf("got %q, want %q", got, want)
			}
		}
		c.on("settle", r.ID, "11").wants(t, exitFailed, `tkcoord: settle: .*other costs.*\n`)
		id := strings.TrimSpace(c.on("reserve", "tokens", "r", "-n", "90", "--quiet").stdout)
		got := c.on("key", "reservation", "list", "tokens", "r").stdout
		if !strings.Contains(strings.Join(strings.Fields(got), " "), id+" r 90 open") {
			t.Errorf("reservation list prints\n%s", got)
		}
		for _, want := range []string{"canceled: charged 0\n", "already canceled: charged 0\n"} {
			if got := c.on("key", "reservation", "cancel", id).stdout; got != want {
				t.Errorf("got %q, want %q", got, want)
			}
		}
		c.on("key", "reservation", "cancel", r.ID).wants(t, exitFailed, `tkcoord: key reservation cancel: .*already settled.*\n`)
		c.on("settle", id, "0").wants(t, exitDone, "")
		c.on("settle", "none", "0").wants(t, exitFailed, `tkcoord: settle: .*\n`)
		c.on("settle", id, "x").wants(t, exitUsage, `tkcoord: settle: COST: got "x", .*\n`)
		c.on("reserve", "tokens", "r", "--ttl", "2h").wants(t, exitUsage, `tkcoord: reserve: --ttl: .*\n`)
		c.on("reserve", "tokens", "r", "--final", "api").wants(t, exitUsage, `tkcoord: reserve: --final: .*\n`)
	})
	t.Run("pause and wait", func(t *testing.T) {
		c.on("key", "pause", "api", "paused", "10m").wants(t, exitDone, "")
		c.on("check", "api", "paused", "--wait", "5m").wants(t, exitNo, "")
		c.on("check", "api", "paused", "--wait", "-1s").wants(t, exitUsage, `tkcoord: check: --wait: .*\n`)
		results := make(chan result, 2)
		for _, command := range []string{"check", "reserve"} {
			go func() { results <- c.on(command, "api", "paused", "--wait", "1h") }()
		}
		var report string
		within(t, "both requests wait", func() bool {
			report = strings.Join(strings.Fields(c.on("key", "get", "api", "paused").stdout), " ")
			return strings.Contains(report, "waiting 2")
		})
		if !strings.Contains(report, "paused until") {
			t.Errorf("key get does not show the pause: %s", report)
		}
		c.on("key", "unblock", "api", "paused")
		for range 2 {
			(<-results).wants(t, exitDone, "")
		}
	})
	t.Run("debit", func(t *testing.T) {
		for policy, limit := range map[string]int64{"api": 3, "bucket": 4, "global": 10, "tokens": 100} {
			var d decisionReport
			r := c.on("debit", policy, "debited", "--cost", fmt.Sprint(limit-1), "-o", "json")
			r.wants(t, exitDone, "")
			r.json(t, &d)
			if !d.Allowed || d.Remaining != 1 || d.Limit != limit {
				t.Errorf("%s: got %+v", policy, d)
			}
			// The first cost crosses the limit, and nothing is left for the second. Both count.
			c.on("debit", policy, "debited", "-n", "2").wants(t, exitNo, "")
			c.on("debit", policy, "debited").wants(t, exitNo, "")
			var s jsonv1.KeyStatus
			c.on("key", "get", policy, "debited", "-o", "json").json(t, &s)
			if s.Used != limit+2 {
				t.Errorf("%s: %d units are used, want %d", policy, s.Used, limit+2)
			}
		}
		c.on("debit", "slots", "a").wants(t, exitFailed, `tkcoord: debit: policy "slots" does not support charge\n`)
		c.on("debit", "api", "a", "--cost", "0").wants(t, exitUsage, `tkcoord: debit: --cost: got 0, .*\n`)
	})
}

// The commands serve converted policies for which throttlekit.v1 refuses Check or Debit.
func TestTryConvertedPolicies(t *testing.T) {
	t.Parallel()
	c := startAtMidday(t, 1, observedPolicies)
	for _, policy := range []string{"api", "tokens", "tenants"} {
		c.on("check", policy, "ann").wants(t, exitDone, "")
		c.on("debit", policy, "ann").wants(t, exitDone, "")
		var s jsonv1.KeyStatus
		c.on("key", "get", policy, "ann", "-o", "json").json(t, &s)
		if s.Used != 2 {
			t.Errorf("%s: %d units are used, want 2", policy, s.Used)
		}
	}
}

// A command fails if the cluster could not decide, regardless of the node's fail mode.
func TestTryLeaderless(t *testing.T) {
	t.Parallel()
	c := startReal(t, 3, tryPolicies)
	alone := c.members[0]
	if alone == c.leader() {
		alone = c.members[1]
	}
	// NB: a node that was cut off before it received the policies cannot build a denial for them.
	within(t, "the node knows the policies", func() (known bool) {
		alone.server.Node().Replica().Query(func(m *fsm.Machine) { known = m.PolicyVersion() > 0 })
		return known
	})
	for _, m := range c.members {
		if m == alone {
			continue
		}
		if err := c.kill(m); err != nil {
			t.Fatal(err)
		}
	}
	// During its first seconds without a leader, a node expects an election and has no advice. That state
	// passes, so TestHintsOfSeveralNodes covers it.
	within(t, "the node reports that it has no leader", func() bool {
		return alone.server.Services().ServiceHealth().Has(health.NoLeader)
	})
	at, lost := alone.addresses().GRPC, refusing(t)
	const problem = `node \S+ cannot get the call decided: .*no leader is known`
	for _, command := range []string{"check api a", "debit tokens a", "key get api a", "policy get"} {
		for addrs, want := range map[string]string{
			at:              at + ": " + problem,
			at + "," + lost: "no node can serve the request now: " + lost + ": connection refused; " + at + ": " + problem,
		} {
			t.Run(command, func(t *testing.T) {
				t.Parallel()
				r := tkcoordAnswered(t, append(strings.Fields(command), "--addr", addrs, "--timeout", "1s")...)
				r.wants(t, exitFailed, `tkcoord: [a-z ]+: `+want+`[^()]* \([^()]+\)\n`)
				if n := strings.Count(r.stderr, "tkcoord status"); n != 1 {
					t.Errorf("the error names tkcoord status %d times, want once: %s", n, r.stderr)
				}
			})
		}
	}
	// A --wait that is shorter than --timeout does not make the outage look like a lock that is held.
	for _, command := range []string{"api -- true", "api --wait 1s -- true"} {
		t.Run("lock "+command, func(t *testing.T) {
			t.Parallel()
			cmd := lockCommand(at+","+lost, strings.Fields(command)...)
			cmd.Args[slices.Index(cmd.Args, "--timeout")+1] = "4s"
			l := startLocked(t, cmd)
			l.exits(t, exitLockFailed)
			if want := "tkcoord: lock: no answer in 4s (" + leaderHint + ")\n"; l.out.String() != want {
				t.Errorf("got %q, want %q", l.out, want)
			}
		})
	}
	tkcoord(t, "check", "api", "a", "--addr", lost).wants(t, exitFailed, "tkcoord: check: "+lost+`: connection refused \(.*\)\n`)
}

// tkcoordAnswered runs a command line until no attempt of it has timed out. A node without a leader
// responds only 100 ms before the command's deadline, which a busy machine may miss.
func tkcoordAnswered(t *testing.T, args ...string) (r result) {
	t.Helper()
	within(t, "the node responds before the deadline", func() bool {
		r = tkcoordOnce(t, args...)
		return !strings.Contains(r.stderr, "no answer in")
	})
	return r
}

func TestLongWaitsAreRoundedUp(t *testing.T) {
	for wait, want := range map[time.Duration]string{
		1500 * time.Millisecond: "1.5s", 124001 * time.Millisecond: "2m5s", time.Hour - time.Millisecond: "1h0m",
		200 * time.Minute: "3h20m", 24*time.Hour - time.Second: "1d0h", 656*time.Hour + 118392*time.Millisecond: "27d9h",
	} {
		var d decisionReport
		d.Reason, d.ResetAtMs, d.ResetAfterMs, d.RetryAfterMs = "LIMIT", 1, wait.Milliseconds(), wait.Milliseconds()
		if row := d.row(); row[4] != want || row[5] != want {
			t.Errorf("a wait of %v is shown as %v, want %s for the reset and the retry", wait, row, want)
		}
	}
}
