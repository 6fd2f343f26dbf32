package cli

import (
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/policyproto"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
	"github.com/tkcoord/tkcoord/internal/wan"
)

// The windows are ten years long, so that no test crosses a window boundary.
const rootPolicies = `version: 2
policies:
  api:    { strategy: fixedWindow, limit: 100, period: 3650d, leasing: { batch: 10 }, fleetLeases: true, failOpen: false }
  login:  { strategy: gcra, limit: 2, period: 1h }
  tokens: { limit: 1000, period: 3650d, overdraft: true }
  db:     { concurrency: { limit: 20 } }
  one:    { concurrency: { limit: 1 } }
`

// withRegions starts regions below a cluster.
func (c *realCluster) withRegions(names ...string) (all []*realCluster) {
	c.t.Helper()
	if err := c.openRegions(c.members[0].parentCtx, &devOptions{regions: devRegionOptions{names, 4 * time.Millisecond}}, c.dir,
		textLog(c.log)); err != nil {
		c.t.Fatal(err)
	}
	for _, r := range c.regions {
		all = append(all, &realCluster{devCluster: r, t: c.t, log: c.log})
	}
	return all
}

// startApplicant starts a cluster with c as its parent. The cluster is neither bootstrapped nor
// added at c.
func (c *realCluster) startApplicant(name string, nodes int) *realCluster {
	c.t.Helper()
	place := devPosition{name: name, nodes: nodes, parent: c.devCluster, link: wan.New(0)}
	r, err := startDevCluster(c.members[0].parentCtx, &devOptions{}, place, filepath.Join(c.dir, "regions", name), textLog(c.log))
	if err != nil {
		c.t.Fatal(err)
	}
	c.regions = append(c.regions, r)
	return &realCluster{devCluster: r, t: c.t, log: c.log}
}

// contains reports whether text contains want, regardless of line wrapping.
func contains(text, want string) bool {
	return strings.Contains(strings.Join(strings.Fields(text), " "), want)
}

// awaitOutput repeats a command until its output contains want.
func (c *realCluster) awaitOutput(t *testing.T, want string, args ...string) {
	t.Helper()
	within(t, fmt.Sprintf("%v at %s says %q", args, c.name, want), func() bool {
		r := c.on(args...)
		return contains(r.stdout+r.stderr, want)
	})
}

// gauge returns the value of the series whose name is given and whose labels contain label, or -1.
func (c *realCluster) gauge(t *testing.T, name, label string) float64 {
	for _, s := range scrapeOf(t, c.members[0].addresses().HTTP) {
		if s.name == name && strings.Contains(s.labels, label) {
			return s.value
		}
	}
	return -1
}

func TestRegionDrainAndReplaceCommands(t *testing.T) {
	t.Parallel() // it mostly waits
	root := startReal(t, 1, rootPolicies)
	eu := root.withRegions("eu")[0]
	eu.awaitOutput(t, "# Policies of the root, which can be changed only there: api, db", "policy", "get")
	root.on("region", "drain", "ue").wants(t, exitFailed, `(?s).*no region "ue".*`)
	root.on("region", "drain", "eu", "--undo", "--wait", "1s").wants(t, exitUsage, `(?s).*--wait.*`)
	root.on("region", "replace", "eu", "--yes", "--wait", "0s").wants(t, exitFailed, `(?s).*no such copy of region eu.*`)

	root.awaitOutput(t, "region eu is drained", "region", "drain", "eu", "--wait", "1m")
	root.awaitOutput(t, "eu drained", "region", "status")
	eu.awaitOutput(t, "this region is drained", "status")
	if n := eu.gauge(t, "tkcoord_node_ready", ""); n != 0 {
		t.Errorf("tkcoord_node_ready is %v in a drained region", n)
	}
	eu.on("check", "api", "k").wants(t, exitDone, "")
	root.on("region", "drain", "eu", "--undo").wants(t, exitDone, "")
	within(t, "the region is ready", func() bool { return eu.gauge(t, "tkcoord_node_ready", "") == 1 })
}

// A cluster gets nothing until it is added, and both clusters show the command that adds it.
func TestRegionMustBeAdded(t *testing.T) {
	t.Parallel() // it mostly waits
	root := startReal(t, 1, rootPolicies)
	eu := root.startApplicant("eu", 1)
	if err := eu.bootstrap(t.Context(), nil); err != nil {
		t.Fatal(err)
	}
	for _, c := range []*realCluster{eu, root} {
		c.awaitOutput(t, "tkcoord region add eu", "status")
		c.awaitOutput(t, "tkcoord region add eu", "region", "status")
	}
	within(t, "the log names the command", func() bool { return contains(root.log.String(), "tkcoord region add eu") })
	eu.awaitOutput(t, "has not joined its parent", "check", "api", "k")
	if n := eu.gauge(t, "tkcoord_node_ready", ""); n != 0 {
		t.Errorf("tkcoord_node_ready is %v before the region has joined", n)
	}
	if n := eu.gauge(t, "tkcoord_parent_unreachable", ""); n != 1 {
		t.Errorf("tkcoord_parent_unreachable is %v before the region has joined", n)
	}
	if n := root.gauge(t, "tkcoord_region_applicants", ""); n != 1 {
		t.Errorf("tkcoord_region_applicants is %v, want 1", n)
	}
	root.awaitOutput(t, "no cluster named ue has asked to join yet, but cluster eu has", "region", "add", "ue")
	root.on("region", "add", "eu").wants(t, exitDone, "")
	within(t, "the region joins by itself", func() bool { return eu.on("check", "api", "k").code == exitDone })
	if n := eu.gauge(t, "tkcoord_parent_unreachable", ""); n != 0 {
		t.Errorf("tkcoord_parent_unreachable is %v after the region has joined", n)
	}
	for _, c := range []*realCluster{eu, root} {
		if r := c.on("status"); contains(r.stdout, "region add") {
			t.Errorf("status after the region has joined:\n%s", r.stdout)
		}
	}
	root.on("region", "add", "eu", "--policy", "").wants(t, exitUsage, `.*--policy: got an empty name.*\n`)
	root.on("region", "add", "eu", "--policy", "api, ap*, nope").wants(t, exitDone, `warning: --policy "nope" matches no present policy\n`)
	root.awaitOutput(t, "it may use api, and its staff may change keys", "region", "add", "eu", "--policy", " api", "--allow-key-changes")
	root.awaitOutput(t, "region eu may use api, and its staff may change keys", "region", "status")
	eu.awaitOutput(t, "2001:db8::/64", "key", "block", "api", "2001:db8::5")
	root.on("region", "add", "eu", "--allow-key-changes=false").wants(t, exitDone, "")
	eu.awaitOutput(t, "send this request there", "key", "unblock", "api", "2001:db8::5")
}

// wantRefusal checks that a command failed with a message that contains want.
func wantRefusal(t *testing.T, what string, r result, want string) {
	t.Helper()
	if r.code != exitFailed || !contains(r.stderr, want) {
		t.Errorf("%s: exit code %d, want a refusal with %q:\n%s%s", what, r.code, want, r.stdout, r.stderr)
	}
}

// A region refuses policies that are not declared local, however they arrive, before and after it has joined.
func TestRegionRefusesUndeclaredPolicies(t *testing.T) {
	t.Parallel() // it mostly waits
	root := startReal(t, 1, rootPolicies)
	eu := root.startApplicant("eu", 3)
	dir := t.TempDir()
	limits, domain := filepath.Join(dir, "limits.yaml"), filepath.Join(dir, "domain.yaml")
	if err := errors.Join(
		os.WriteFile(limits, []byte("version: 2\npolicies: {day: {strategy: fixedWindow, limit: 20, period: 1d}}"), 0o600),
		os.WriteFile(domain, []byte("domain: web\ndescriptors: [{key: user, rate_limit: {unit: day, requests_per_unit: 20}}]"), 0o600),
	); err != nil {
		t.Fatal(err)
	}
	bootstrap := append([]string{"init"}, eu.devCluster.addresses()...)
	wantRefusal(t, "init", tkcoord(t, append(bootstrap, "--policies", limits)...), "--local")
	tkcoord(t, append(bootstrap, "--policies", limits, "--local")...).wants(t, exitDone, "")

	refusedEverywhere := func(when string) {
		wire := policyproto.ToProto(parse(t, "version: 2\npolicies: {day: {strategy: fixedWindow, limit: 21, period: 1d}}")[0])
		for _, addr := range eu.devCluster.addresses() {
			for _, command := range []string{"plan", "apply"} {
				wantRefusal(t, command+" "+when, tkcoord(t, "policy", command, "-f", domain, "--addr", addr), "--local")
			}
			req := &tkcoordv1.ApplyPoliciesRequest{Put: []*tkcoordv1.Policy{wire}}
			within(t, "the gRPC call is refused "+when, func() bool {
				// retried while the region has no leader
				_, err := tkcoordv1.NewAdminClient(dialPlain(t, addr)).ApplyPolicies(t.Context(), req)
				if err == nil {
					t.Fatalf("the gRPC call %s changed a policy", when)
				}
				return reason.Of(err) == reason.Region
			})
		}
	}
	refusedEverywhere("before the region has joined")
	root.awaitOutput(t, "tkcoord region add eu", "region", "status")
	root.awaitOutput(t, `has policies of its own, such as "day"`, "region", "add", "eu")
	within(t, "the region has joined", func() bool { return eu.checkSyncedWithParent() == nil })
	refusedEverywhere("after the region has joined")
	eu.on("policy", "apply", "-f", domain, "--local").wants(t, exitDone, "")
	if r := eu.on("status"); contains(r.stdout, fsm.AlarmUndeclared) {
		t.Errorf("status with policies that were declared local:\n%s", r.stdout)
	}

	wantRefusal(t, "--local at the root", root.on("policy", "plan", "-f", limits, "--local"), "cannot be local")
	root.awaitOutput(t, "eu day", "region", "status")
	for _, file := range []string{limits, domain} {
		root.awaitOutput(t, "replaces the local policy of the same name in region eu", "policy", "plan", "-f", file)
	}
	root.on("policy", "apply", "-f", limits).wants(t, exitDone, "")
	root.awaitOutput(t, `ALARM policy: the root's policy replaces the local policy "day" of region eu`, "status")
}

// A cluster that has policies and then becomes a region raises an alarm until they are declared local.
func TestClusterWithPoliciesBecomesRegion(t *testing.T) {
	t.Parallel() // it mostly waits
	const own = "own: {strategy: fixedWindow, limit: 20, period: 1d}"
	root := startReal(t, 1, rootPolicies)
	eu := root.startApplicant("eu", 1)
	m := eu.members[0]
	restart := func(parents []string) {
		if err := eu.kill(m); err != nil {
			t.Fatal(err)
		}
		m.cfg.Parent.Addresses = parents
		if err := eu.start(m); err != nil {
			t.Fatal(err)
		}
	}
	restart(nil)
	if err := eu.bootstrap(t.Context(), parse(t, "version: 2\npolicies: {"+own+"}")); err != nil {
		t.Fatal(err)
	}
	root.on("region", "add", "eu").wants(t, exitDone, "")
	restart(root.devCluster.addresses())
	eu.awaitOutput(t, "ALARM "+fsm.AlarmUndeclared, "status")
	if r := eu.applyText(t, own, "--local"); r.code != exitDone || !contains(r.stdout, "applied") {
		t.Fatalf("declaring the unchanged policy local: exit code %d:\n%s%s", r.code, r.stdout, r.stderr)
	}
	if n := eu.gauge(t, "tkcoord_alarms", fsm.AlarmUndeclared); n != 0 {
		t.Errorf("tkcoord_alarms is %v after the policy was declared local, want 0", n)
	}
}

// Declaring a region destroyed needs a confirmation, and a region that returns raises alarms on both sides.
func TestDestroyedRegionReturns(t *testing.T) {
	t.Parallel() // it mostly waits
	root := startReal(t, 1,
		"version: 2\npolicies: {api: {limit: 20, period: 10s, leasing: {}, fleetLeases: true, failOpen: false}}")
	eu := root.withRegions("eu")[0]
	eu.link.Cut(true)
	destroy := []string{"region", "remove", "eu", "--destroyed", "--addr", root.addresses()}
	// passTime steps the root's clock, so that the region has been silent for long enough.
	passTime := func() {
		node := root.members[0].server.Node()
		if _, err := node.Propose(t.Context(), fsm.Step{To: node.ClusterTime() + 11_000}); err != nil {
			t.Fatal(err)
		}
	}
	for name, stdin := range map[string]io.Reader{"a pipe": strings.NewReader("y\n"), "a terminal": terminal{strings.NewReader("n\n")}} {
		r := tkcoordStdin(t, stdin, destroy...)
		wantRefusal(t, "on "+name, r, "cannot tell whether")
		wantRefusal(t, "on "+name, r, "not confirmed")
	}
	within(t, "the region is declared destroyed", func() bool {
		passTime() // each time, in case an exchange was in flight when the link was cut
		return tkcoordStdin(t, terminal{strings.NewReader("y\n")}, destroy...).code == exitDone
	})
	eu.link.Cut(false)
	alarms := map[*realCluster]string{root: fsm.AlarmReturned, eu: fsm.AlarmDestroyed}
	for c, kind := range alarms {
		c.awaitOutput(t, "ALARM "+kind, "status")
		c.awaitOutput(t, "ALARM", "region", "status")
		c.awaitOutput(t, "tkcoord region add eu", "region", "status")
		if n := c.gauge(t, "tkcoord_alarms", kind); n != 1 {
			t.Errorf("tkcoord_alarms of kind %s is %v, want 1", kind, n)
		}
	}
	root.awaitOutput(t, "it is still running", "region", "clear-alarm", "eu")
	root.awaitOutput(t, "this takes back region eu", "region", "add", "eu")
	for c, kind := range alarms {
		within(t, "the alarm "+kind+" ends", func() bool { return c.gauge(t, "tkcoord_alarms", kind) == 0 })
	}
}

func (c *realCluster) openEdge(t *testing.T, fail edge.Fail) *edge.Edge {
	cfg := edge.DefaultConfig()
	cfg.Addresses, cfg.Fail, cfg.UnavailableAfter, cfg.Logger = c.devCluster.addresses(), fail, 20*time.Second,
		slog.New(slog.DiscardHandler)
	e, err := edge.Open(t.Context(), cfg)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(e.Abandon)
	return e
}

func (c *realCluster) applyText(t *testing.T, limiters string, flags ...string) result {
	return tkcoordStdin(t, strings.NewReader("version: 2\npolicies: {"+limiters+"}"),
		append([]string{"policy", "apply", "-f", "-", "--addr", c.addresses()}, flags...)...)
}

// Clients and edges use a tree of three levels as they use one cluster.
func TestRegions(t *testing.T) {
	t.Parallel() // it mostly waits
	root := startReal(t, 1, rootPolicies)
	regions := root.withRegions("eu", "eu/paris")
	eu, paris := regions[0], regions[1]
	t.Run("one limit", func(t *testing.T) {
		paris.on("check", "api", "k", "-n", "60").wants(t, exitDone, "")
		eu.on("check", "api", "k", "-n", "60").wants(t, exitNo, "")
		for c, want := range []int{exitDone, exitDone, exitNo} {
			regions[c%2].on("check", "login", "k").wants(t, want, "")
			regions[c%2].on("debit", "tokens", "k", "-n", "500").wants(t, want, "")
		}
	})
	t.Run("policies", func(t *testing.T) {
		const local = "own: {concurrency: {limit: 512, adaptive: {min: 4}}}, rate: {strategy: gcra, limit: 9, period: 1h}"
		paris.applyText(t, local, "--prune", "--local", "--yes", "--forget-usage", "*").wants(t, exitDone, "")
		paris.applyText(t, "login: {concurrency: {limit: 512, adaptive: {min: 4}}}").wants(t, exitFailed,
			`(?s).*"login" belongs to the root.*`)
		short := "short: {limit: 9, period: 50ms, leasing: {}, fleetLeases: true, failOpen: false}"
		if r := root.applyText(t, short); !strings.Contains(r.stdout, "warning: region eu has no credits for") {
			t.Errorf("no warning of short windows:\n%s%s", r.stdout, r.stderr)
		}
		within(t, "the new policy is two levels down", func() bool { return paris.checkSyncedWithParent() == nil })
		res, err := paris.rateLimiter(0).Check(t.Context(), &throttlekitv1.CheckRequest{
			Policy: "rate", Also: []*throttlekitv1.Part{{Policy: "login"}},
		})
		if err != nil || len(res.Parts) != 2 {
			t.Errorf("a request under limits of two clusters: %v, %v", res, err)
		}
	})
	t.Run("slots and permits", func(t *testing.T) { slotsOverRegions(t, eu, paris) })
	t.Run("cut off", func(t *testing.T) { cutOff(t, eu, paris) })
	t.Run("removed", func(t *testing.T) {
		root.on("region", "remove", "ue", "--yes").wants(t, exitFailed, `(?s).*no region "ue".*`)
		const warning = `(?s)(?:warning: region eu is the home of .*--destroyed\n)?` // The earlier requests may have earned a home.
		root.on("region", "remove", "eu").wants(t, exitFailed, warning+`This is cluster dev.*not confirmed.*`)
		root.on("region", "leave", "--yes").wants(t, exitFailed, `(?s).*not a region.*`)
		root.on("region", "remove", "eu", "--yes").wants(t, exitDone, warning)
		var r regionsReport
		root.on("region", "status", "-o", "json").json(t, &r)
		if r.Parent != nil || !r.Regions[0].Removed || len(r.Regions[0].Holdings) == 0 {
			t.Errorf("the root says %+v", r)
		}
		for line := range strings.Lines(eu.on("region", "status").stdout) {
			if len(line) > 81 {
				t.Errorf("too wide: %s", line)
			}
		}
	})
}

func slotsOverRegions(t *testing.T, eu, paris *realCluster) {
	admit := func(c *realCluster, policy string) string {
		res, err := c.rateLimiter(0).Admit(t.Context(), &throttlekitv1.AdmitRequest{Policy: policy})
		if err != nil {
			t.Fatal(err)
		}
		return res.LeaseId
	}
	one, err := paris.openEdge(t, edge.FailClosed).Semaphore("one", edge.SemaphoreOptions{})
	if err != nil {
		t.Fatal(err)
	}
	permit, err := one.Acquire(t.Context(), "", 1)
	if err != nil || admit(eu, "one") != "" {
		t.Fatalf("a slot was given beside the permit, or %v", err)
	}
	permit.Release()
	var ids []string
	within(t, "the permit is back, and a heartbeat keeps slots of two clusters", func() bool {
		ids = []string{admit(paris, "own"), admit(paris, "one")}
		res, err := paris.rateLimiter(0).Heartbeat(t.Context(), &throttlekitv1.HeartbeatRequest{LeaseIds: append(ids, "up.none")})
		return err == nil && slices.Equal(res.LiveIds, ids) && slices.Equal(res.ReclaimedIds, []string{"up.none"})
	})
	if _, err := paris.rateLimiter(0).Release(t.Context(), &throttlekitv1.ReleaseRequest{LeaseId: ids[1]}); err != nil ||
		admit(eu, "one") == "" {
		t.Errorf("the slot is not free after its release: %v", err)
	}
}

// cutOff checks that requests wait for the root while it is reachable, and follow the fail policy
// while it is not.
func cutOff(t *testing.T, eu, paris *realCluster) {
	eu.link.Cut(true)
	e, open := paris.openEdge(t, edge.FailClosed), paris.openEdge(t, edge.FailOpen).Limiter("api")
	g, err := e.Guard("db", edge.GuardOptions{Mode: edge.Shares})
	if err != nil {
		t.Fatal(err)
	}
	serves := func() error {
		slot, err := g.Acquire(t.Context(), 1)
		if err == nil {
			slot.Release(edge.OK)
		}
		_, unchecked := e.Limiter("api").Check(t.Context(), "new", 1)
		return errors.Join(err, unchecked)
	}
	if d, err := open.Check(t.Context(), "new", 1); !errors.Is(err, edge.ErrUnavailable) || !d.Allowed {
		t.Errorf("an edge that fails open: %+v, %v", d, err)
	}
	within(t, "TryAllow fails open too", func() bool { return testenv.Value(open.TryAllow("new", 1)) })
	if err := serves(); err == nil || strings.Count(err.Error(), "cut off from its parent") != 2 {
		t.Errorf("an edge that fails closed: %v", err)
	}
	if r := eu.on("region", "status"); !strings.Contains(r.stdout, "the parent is unreachable") {
		t.Errorf("region status says:\n%s", r.stdout)
	}
	if r := eu.on("status"); !strings.Contains(r.stdout, "cut off from its parent") {
		t.Errorf("status says:\n%s", r.stdout)
	}
	eu.link.Cut(false)
	within(t, "the edge is served again", func() bool { return serves() == nil })
}

func TestParentSettings(t *testing.T) {
	for args, want := range map[string]string{
		"serve --parent 127.0.0.1:1":                  "a name of its own",
		"serve --cluster eu --parent http://root":     "HOST:PORT",
		"serve --cluster eu --parent root":            "root:7700 is on another machine",
		"serve --cluster eu --parent 127.0.0.1:7700":  "this node itself",
		"serve --cluster eu --parent 10.0.0.1:7700":   "on another machine",
		"serve --cluster eu --parent-token-file file": "need --parent",
		"dev --regions eu/paris,eu":                   "after PARENT",
		"dev --regions eu,eu":                         "a new name",
		"dev --round-trip 80ms":                       "needs --regions",
	} {
		tkcoord(t, strings.Fields(args)...).wants(t, exitUsage, "(?s).*"+strings.ReplaceAll(want, " ", `\s+`)+".*")
	}
}
