package cli

import (
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
)

// wantSays checks the exit code of a command, and that its output contains the texts.
func wantSays(t *testing.T, r result, code int, texts ...string) {
	t.Helper()
	for _, text := range texts {
		if r.code != code || !contains(r.stdout+r.stderr, text) {
			t.Errorf("exit code %d, want %d and %q:\n%s%s", r.code, code, text, r.stdout, r.stderr)
		}
	}
}

// Each of two regions is the home of the key with its name. Both are cut off, and then declared destroyed.
func TestCommandsShowHomes(t *testing.T) {
	t.Parallel() // it mostly waits
	const policies = "version: 2\npolicies: {api: {strategy: fixedWindow, limit: 1000000, period: 3650d}, login: {limit: 5, period: 1h}}"
	root := startReal(t, 1, policies)
	regions := root.withRegions("eu", "us")
	for _, r := range regions {
		within(t, "a request is decided at home", func() bool {
			r.on("check", "api", r.name)
			return r.gauge(t, "tkcoord_parent_requests_total", `local="true"`) > 0
		})
		wantSays(t, r.on("key", "get", "api", r.name), exitDone, "home "+r.name)
	}
	eu := regions[0]
	eu.on("check", "login", "a")
	// The region sums up its requests periodically, and then reports the sums to the root.
	within(t, "the region reports its requests", func() bool {
		return root.members[0].server.Services().RecentRequestsOf("eu").GetLocal() > 0
	})
	if n := root.gauge(t, "tkcoord_region_recent_requests", `local="true",region="eu"`); n <= 0 {
		t.Errorf("the root's metric has %v requests that the region has decided itself, want some", n)
	}
	atRoot, inRegion := root.gauge(t, "tkcoord_region_delegated_keys", `"eu"`), eu.gauge(t, "tkcoord_parent_delegated_keys", "")
	if atRoot != 1 || inRegion != 1 {
		t.Errorf("the metrics have %v delegated keys at the root and %v in the region, want 1", atRoot, inRegion)
	}
	wantSays(t, eu.on("region", "status"), exitDone, "this region is the home of 1 key, and has decided", "api home", "login root")
	for _, setting := range []string{"leasing: never", "windows: {second: {limit: 2, period: 1s}}"} {
		changed := strings.NewReader(strings.Replace(policies, "3650d", "3650d, "+setting, 1))
		previewed := tkcoordStdin(t, changed, "policy", "preview", "-f", "-", "--addr", root.addresses())
		wantSays(t, previewed, exitDone, "no longer get home regions")
	}
	wantSays(t, root.on("key", "list", "api", "--all"), exitDone, "(eu, ", "(us, ")
	wantSays(t, root.on("policy", "delete", "api", "--yes"), exitFailed, "the unreported usage of 2 keys in home regions")
	backup := filepath.Join(t.TempDir(), "root.snap")
	root.on("snapshot", "save", backup).wants(t, exitDone, "(?s).*")
	wantSays(t, tkcoord(t, "snapshot", "restore", backup, "--data", backup+".data", "--node-id", "a", "--choose", "safety", "--yes"),
		exitFailed, "may still decide delegated keys: eu, us.", "nodes of the old cluster are running")

	for _, r := range regions {
		r.link.Cut(true)
	}
	const pending = "warning: The region eu has not answered"
	wantSays(t, root.on("key", "set", "api", "eu", "other", "--note", "a"), exitDone, pending)
	wantSays(t, root.on("key", "topup", "api", "eu", "1"), exitDone, pending)
	line := strings.NewReader(`{"key": "eu", "note": "b"}`)
	wantSays(t, tkcoordStdin(t, line, "key", "import", "api", "--addr", root.addresses()), exitDone, pending)
	wantSays(t, root.on("key", "reset", "api", "eu", "--yes"), exitFailed, "nothing has changed")
	eu.awaitState("the region notices the cut", func(m *fsm.Machine) bool { return m.Parent().Unreachable })
	wantRefusal(t, "a check without a home", eu.on("check", "login", "a"), "region status shows the link")
	wantSays(t, root.on("region", "remove", "eu"), exitFailed, "region eu is the home of 1 key")
	wantSays(t, root.on("region", "remove", "eu", "--choose", "service"), exitUsage, "needs --destroyed")

	for name, flags := range map[string][]string{"eu": nil, "us": {"--choose", "service"}} {
		r := root.declareDestroyed(name, append(flags, "--yes")...)
		if r.code != exitDone {
			t.Fatalf("declaring region %s destroyed: %+v", name, r)
		}
		if !contains(r.stderr, "exceeded by up to half") || contains(r.stderr, "no limit is exceeded") {
			t.Errorf("the warning is:\n%s", r.stderr)
		}
		var s jsonv1.KeyStatus
		within(t, "the key has no home", func() bool {
			s = jsonv1.KeyStatus{}
			root.on("key", "get", "api", name, "-o", "json").json(t, &s)
			return s.Home == nil
		})
		if isHalfSpent := s.Used+s.Assumed >= 500_000; isHalfSpent != (flags == nil) || s.Used > 1000 {
			t.Errorf("with the flags %q, the key has used %d, and %d are assumed", flags, s.Used, s.Assumed)
		}
	}
}

func TestRegionStatusListsPoliciesWithoutFallback(t *testing.T) {
	t.Parallel() // it mostly waits
	root := startReal(t, 1, `
version: 2
policies:
  api: {limit: 100, period: 1h, fallback: {limit: 10, period: 1h}}
  login: {limit: 5, period: 1h}
  jobs: {concurrency: {limit: 1}}
domains:
  web: {user: {policy: api}}
`)
	const heading = "POLICY WITHOUT A FALLBACK\n"
	if text := root.on("region", "status").stdout; strings.Contains(text, heading) {
		t.Errorf("a cluster without regions lists fallbacks:\n%s", text)
	}
	eu := root.withRegions("eu")[0]
	local := strings.NewReader("version: 2\npolicies: {exports: {limit: 10, period: 1h}}")
	wantSays(t, tkcoordStdin(t, local, "policy", "apply", "-f", "-", "--local", "--yes", "--addr", eu.addresses()), exitDone, "exports")
	for _, c := range []*realCluster{root, eu} {
		text := c.on("region", "status").stdout
		_, rest, _ := strings.Cut(text, heading)
		listed, _, _ := strings.Cut(rest, "\n\n")
		var report struct {
			Names []string `json:"policies_without_fallback"`
		}
		c.on("region", "status", "-o", "json").json(t, &report)
		if want := []string{"jobs", "login"}; !slices.Equal(strings.Fields(listed), want) || !slices.Equal(report.Names, want) {
			t.Errorf("want the policies %q, got %q in JSON, and the text:\n%s", want, report.Names, text)
		}
	}

	many := &tkcoordv1.RegionsGetResponse{Parent: &tkcoordv1.ParentStatus{}, PoliciesWithoutFallback: slices.Repeat([]string{"p"}, 23)}
	wantSays(t, result{stdout: regionsText(many)}, exitDone, "p p and 3 more")
}

func TestRegionStatusOfHomes(t *testing.T) {
	recent := &tkcoordv1.RecentRequests{Total: 8, Local: 6}
	text := regionsText(&tkcoordv1.RegionsGetResponse{Regions: []*tkcoordv1.RegionStatus{
		{Name: "eu", Draining: true, DrainAcknowledged: true, DelegatedKeys: 7, RecentRequests: recent},
		{Name: "us", Draining: true, DrainAcknowledged: true, MayHoldLostKeys: true},
	}})
	wantSays(t, result{stdout: text}, exitDone, "eu draining", "us draining", " 7 75% ", "tkcoord region remove us --destroyed")
}
