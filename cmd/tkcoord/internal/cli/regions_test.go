package cli

import (
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
	"github.com/tkcoord/tkcoord/policy/policyproto"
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
	place := devPosition{name: name, nodes: nodes, parent: c.devCluster, link: newWANLink(0)}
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

// awaitState waits until the state machine of the cluster's first node satisfies cond.
func (c *realCluster) awaitState(what string, cond func(*fsm.Machine) bool) {
	c.t.Helper()
	within(c.t, what, func() (holds bool) {
		c.query(func(m *fsm.Machine) { holds = cond(m) })
		return holds
	})
}

func (c *realCluster) awaitAlarm(kind string) {
	c.t.Helper()
	c.awaitState(c.name+" raises the alarm "+kind, func(m *fsm.Machine) bool { return m.HasAlarm(kind) })
}

// awaitSynced waits until a region has a session and the current policies of the root.
func (c *realCluster) awaitSynced() {
	c.t.Helper()
	within(c.t, c.name+" has the root's policies", func() bool { return c.checkSyncedWithParent() == nil })
}

// awaitRefusal repeats a status command until it shows a refusal by the parent, and returns that
// result. A region shows only the error of its latest exchange, which may be a timeout instead.
func (c *realCluster) awaitRefusal(refusal string, args ...string) (r result) {
	c.t.Helper()
	within(c.t, fmt.Sprintf("%v at %s says %q", args, c.name, refusal), func() bool {
		r = c.on(args...)
		return contains(r.stdout, refusal)
	})
	return r
}

// declareDestroyed steps the cluster's clock until a region that is cut off has been silent for long
// enough, and returns the result of declaring it destroyed. A terminal confirms the command.
func (c *realCluster) declareDestroyed(name string, flags ...string) (r result) {
	c.t.Helper()
	args := append([]string{"region", "remove", name, "--destroyed", "--addr", c.addresses()}, flags...)
	node := c.members[0].server.Node()
	// An exchange that was in flight when the link was cut may be applied after a step.
	within(c.t, "region "+name+" is silent", func() bool {
		if _, err := node.Propose(c.t.Context(), fsm.Step{To: node.ClusterTime() + 11_000}); err != nil {
			c.t.Fatal(err)
		}
		r = tkcoordStdin(c.t, terminal{strings.NewReader("y\n")}, args...)
		return !contains(r.stderr, "it is still running")
	})
	return r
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
	wantSays(t, eu.on("policy", "get"), exitDone, "# Policies of the root, which can be changed only there: api, db")
	root.on("region", "drain", "ue").wants(t, exitFailed, `(?s).*no region "ue".*`)
	root.on("region", "drain", "eu", "--undo", "--wait", "1s").wants(t, exitUsage, `(?s).*--wait.*`)
	root.on("region", "replace", "eu", "--yes", "--wait", "0s").wants(t, exitFailed, `(?s).*no such copy of region eu.*`)

	wantSays(t, root.on("region", "drain", "eu", "--wait", "1m"), exitDone, "region eu is drained")
	wantSays(t, root.on("region", "status"), exitDone, "eu drained")
	wantInOutput(t, eu.on("status").stdout, "this region is drained")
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
	within(t, "the root refuses the cluster", func() bool { return contains(root.log.String(), "the parent refuses this cluster") })
	const command = "tkcoord region add eu"
	wantInOutput(t, root.log.String(), command)
	wantInOutput(t, root.on("status").stdout, command)
	wantInOutput(t, eu.awaitRefusal("has not been added", "status").stdout, command)
	for _, c := range []*realCluster{eu, root} {
		wantSays(t, c.on("region", "status"), exitDone, command)
	}
	wantRefusal(t, "check", eu.on("check", "api", "k"), "has not joined its parent")
	if n := eu.gauge(t, "tkcoord_node_ready", ""); n != 0 {
		t.Errorf("tkcoord_node_ready is %v before the region has joined", n)
	}
	if n := eu.gauge(t, "tkcoord_parent_unreachable", ""); n != 1 {
		t.Errorf("tkcoord_parent_unreachable is %v before the region has joined", n)
	}
	if n := root.gauge(t, "tkcoord_region_applicants", ""); n != 1 {
		t.Errorf("tkcoord_region_applicants is %v, want 1", n)
	}
	wantSays(t, root.on("region", "add", "ue"), exitDone, "no cluster named ue has asked to join yet, but cluster eu has")
	root.on("region", "add", "eu").wants(t, exitDone, "")
	if err := eu.waitReady(t.Context(), testTimeout); err != nil {
		t.Fatal(err)
	}
	eu.on("check", "api", "k").wants(t, exitDone, "")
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
	const access = "may use api, and its staff may change keys"
	wantSays(t, root.on("region", "add", "eu", "--policy", " api", "--allow-key-changes"), exitDone, "it "+access)
	wantSays(t, root.on("region", "status"), exitDone, "region eu "+access)
	eu.awaitSynced() // A region that loses policies starts a new session.
	wantSays(t, eu.on("key", "block", "api", "2001:db8::5"), exitDone, "2001:db8::/64")
	root.on("region", "add", "eu", "--allow-key-changes=false").wants(t, exitDone, "")
	wantRefusal(t, "key unblock", eu.on("key", "unblock", "api", "2001:db8::5"), "send this request there")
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
			for _, command := range []string{"preview", "apply"} {
				wantRefusal(t, command+" "+when, tkcoord(t, "policy", command, "-f", domain, "--addr", addr), "--local")
			}
			req := &tkcoordv1.ApplyPoliciesRequest{Put: []*tkcoordv1.Policy{wire}}
			admin := tkcoordv1.NewAdminClient(dialPlain(t, addr))
			var err error
			within(t, "the gRPC call reaches a leader "+when, func() bool {
				_, err = admin.ApplyPolicies(t.Context(), req)
				return !isLeaderMissed(err)
			})
			if reason.Of(err) != reason.Region {
				t.Fatalf("the gRPC call %s: got %v, want the reason %s", when, err, reason.Region)
			}
		}
	}
	refusedEverywhere("before the region has joined")
	root.awaitState("the applicant reports its policy", func(m *fsm.Machine) bool {
		return slices.ContainsFunc(m.Applicants(), func(r fsm.RegionState) bool { return len(r.Local.Policies) > 0 })
	})
	wantSays(t, root.on("region", "status"), exitDone, "tkcoord region add eu")
	wantSays(t, root.on("region", "add", "eu"), exitDone, `has policies of its own, such as "day"`)
	eu.awaitSynced()
	refusedEverywhere("after the region has joined")
	eu.on("policy", "apply", "-f", domain, "--local").wants(t, exitDone, "")
	if r := eu.on("status"); contains(r.stdout, fsm.AlarmUndeclared) {
		t.Errorf("status with policies that were declared local:\n%s", r.stdout)
	}

	wantRefusal(t, "--local at the root", root.on("policy", "preview", "-f", limits, "--local"), "cannot be local")
	root.awaitState("the region reports both policies", func(m *fsm.Machine) bool { return len(m.Regions()[0].Local.Policies) > 1 })
	wantSays(t, root.on("region", "status"), exitDone, "eu day")
	for _, file := range []string{limits, domain} {
		wantSays(t, root.on("policy", "preview", "-f", file), exitDone, "replaces the local policy of the same name in region eu")
	}
	root.on("policy", "apply", "-f", limits).wants(t, exitDone, "")
	wantInOutput(t, root.on("status").stdout, `ALARM policy: the root's policy replaces the local policy "day" of region eu`)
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
	eu.awaitAlarm(fsm.AlarmUndeclared)
	wantInOutput(t, eu.on("status").stdout, "ALARM "+fsm.AlarmUndeclared)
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
	for name, stdin := range map[string]io.Reader{"a pipe": strings.NewReader("y\n"), "a terminal": terminal{strings.NewReader("n\n")}} {
		r := tkcoordStdin(t, stdin, destroy...)
		wantRefusal(t, "on "+name, r, "cannot tell whether")
		wantRefusal(t, "on "+name, r, "not confirmed")
	}
	wantSays(t, root.declareDestroyed("eu"), exitDone, "region eu is declared destroyed")
	eu.link.Cut(false)
	alarms := map[*realCluster]string{root: fsm.AlarmReturned, eu: fsm.AlarmDestroyed}
	for c, kind := range alarms {
		c.awaitAlarm(kind)
		wantInOutput(t, c.on("status").stdout, "ALARM "+kind)
		wantSays(t, c.awaitRefusal("was declared destroyed", "region", "status"), exitDone, "ALARM", "tkcoord region add eu")
		if n := c.gauge(t, "tkcoord_alarms", kind); n != 1 {
			t.Errorf("tkcoord_alarms of kind %s is %v, want 1", kind, n)
		}
	}
	wantRefusal(t, "clear-alarm", root.on("region", "clear-alarm", "eu"), "it is still running")
	wantSays(t, root.on("region", "add", "eu"), exitDone, "this takes back region eu")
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
		paris.awaitSynced()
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
	var beat *throttlekitv1.HeartbeatResponse
	// On a busy machine, the slots may expire before their heartbeat. Only such an attempt is repeated.
	within(t, "the permit is back, and a heartbeat follows two slots in time", func() bool {
		begin := time.Now()
		id := admit(paris, "one")
		if id == "" {
			return false
		}
		ids = []string{admit(paris, "own"), id}
		beat, err = paris.rateLimiter(0).Heartbeat(t.Context(), &throttlekitv1.HeartbeatRequest{LeaseIds: append(ids, "up.none")})
		return time.Since(begin).Milliseconds() < int64(fsm.SlotTTL/2)
	})
	if err != nil || !slices.Equal(beat.LiveIds, ids) || !slices.Equal(beat.ReclaimedIds, []string{"up.none"}) {
		t.Errorf("a heartbeat for slots of two clusters: got %v and %v, want %q live and up.none reclaimed", beat, err, ids)
	}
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
	cl, err := e.ConcurrencyLimiter("db", edge.ConcurrencyOptions{Mode: edge.Shares})
	if err != nil {
		t.Fatal(err)
	}
	serves := func() error {
		slot, err := cl.Acquire(t.Context(), 1)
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
	const cutOffError = "the region is cut off from its parent (tkcoord region status shows the link to the parent)\n"
	paris.on("check", "--local", "api", "new").wants(t, exitFailed, regexp.QuoteMeta("tkcoord: check: "+cutOffError))
	l := startLock(t, paris, "one", "--", "true")
	l.exits(t, exitLockFailed)
	if want := "tkcoord: lock: " + cutOffError; l.out.String() != want {
		t.Errorf("got %q, want %q", l.out, want)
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
		"dev --regions eu --kill-leader 5s":           "without --demo",
		"dev --regions eu --for 5s":                   "without --demo",
		"dev --round-trip 80ms":                       "needs --regions",
	} {
		tkcoord(t, strings.Fields(args)...).wants(t, exitUsage, "(?s).*"+strings.ReplaceAll(want, " ", `\s+`)+".*")
	}
}
