package cli

import (
	"encoding/json"
	"fmt"
	"regexp"
	"strings"
	"testing"
)

// must runs a command line that has to succeed, and returns its output.
func (c *realCluster) must(args ...string) string {
	c.t.Helper()
	r := c.on(args...)
	if r.code != exitDone {
		c.t.Fatalf("%v: exit code %d: %s", args, r.code, r.stderr)
	}
	return r.stdout
}

// wantsOutput checks the exit code, and that stdout is want after each time in it is replaced by TIME.
func (r result) wantsOutput(t *testing.T, code int, want string) {
	t.Helper()
	if got := regexp.MustCompile(`\d{4}-\S+Z`).ReplaceAllString(r.stdout, "TIME"); r.code != code || got != want {
		t.Errorf("got exit code %d and\n%s%swant %d and\n%s", r.code, got, r.stderr, code, want)
	}
}

func gcraLimit(name string, limit int) string {
	return fmt.Sprintf("%s: {strategy: gcra, limit: %d, burst: 5, period: 1h},", name, limit)
}

func TestPolicyHistoryAndRollback(t *testing.T) {
	t.Parallel()
	c := startReal(t, 1, "version: 2\npolicies: {"+gcraLimit("a", 5)+gcraLimit("b", 5)+"}")
	first := c.must("policy", "get")
	c.applyText(t, gcraLimit("a", 6)+gcraLimit("c", 5), "--prune", "--yes", "-m", "raise a").wants(t, exitDone, "")
	second := c.must("policy", "get")

	c.on("policy", "diff", "1", "--policy", "a").wantsOutput(t, exitNo,
		"~ update a\n    limit: 5 -> 6\nfrom version 1 to version 2: 0 added, 1 updated, 0 deleted\n")
	c.on("policy", "diff", "3").wants(t, exitFailed, `.*got 3, and the current version is 2 \(tkcoord policy history .*\n`)
	c.on("policy", "diff", "a").wants(t, exitUsage, `(?s).*name a policy with --policy.*`)
	c.on("policy", "history", "typo").wants(t, exitFailed, `.*"typo": unknown policy.*\n`)
	c.on("policy", "rollback", "1", "--policy", "typo").wants(t, exitFailed, `.*no policy is named "typo".*\n`)
	c.on("policy", "rollback", "1").wants(t, exitFailed, `(?s).*add --yes.*`)
	c.must("policy", "rollback", "1", "--dry-run")
	c.on("policy", "get").wantsOutput(t, exitDone, second)

	c.must("policy", "rollback", "1", "--policy", "b")
	c.check(0, "c", "ann") // The rollback now has usage to forget.
	c.on("policy", "rollback", "1", "--yes").wants(t, exitFailed, `(?s).*add --forget-usage c if.*`)
	c.must("policy", "rollback", "1", "--yes", "--forget-usage", "c", "-m", "too high")
	c.on("policy", "get").wantsOutput(t, exitDone, first)
	c.on("policy", "get", "--at", "2").wantsOutput(t, exitDone, second)
	c.on("policy", "diff", "1", "4").wantsOutput(t, exitDone, "from version 1 to version 4: no difference\n")
	c.on("policy", "history", "-n", "3").wantsOutput(t, exitDone, `version 4  TIME  policy rollback to version 1
    by anonymous: too high
    ~ update a
        limit: 6 -> 5
    - delete c
version 3  TIME  policy rollback to version 1
    by anonymous
    + add b
version 2  TIME  policy apply
    by anonymous: raise a
    ~ update a
        limit: 5 -> 6
    - delete b
    + add c
there are older versions: --max-results shows more
`)
	var report historyReport
	if err := json.Unmarshal([]byte(c.must("policy", "history", "c", "-o", "json")), &report); err != nil {
		t.Fatal(err)
	}
	if v := report.Versions; len(v) != 2 || v[0].Version != 4 || v[1].Version != 2 || len(v[1].Changes) != 1 || report.More {
		t.Errorf("the history of a deleted policy: got %+v, want the versions 4 and 2", report)
	}
	if audit := c.must("audit", "--action", "policy rollback"); !contains(audit, "message: too high") {
		t.Errorf("the audit log lacks the rollback:\n%s", audit)
	}
}

// An Envoy domain is rolled back together with the policies that were generated for its rules.
func TestRollbackOfADomain(t *testing.T) {
	t.Parallel()
	c := startReal(t, 1, shopDomain)
	first := c.must("policy", "get")
	changed := strings.Replace(shopDomain, "5}", "9}", 1) + "  - key: ip\n    rate_limit: {unit: day, requests_per_unit: 5}\n"
	c.must("policy", "apply", "-f", fileOf(t, "shop.yaml", changed))
	c.must("policy", "rollback", "1", "--policy", "shop/", "--yes")
	c.on("policy", "get").wantsOutput(t, exitDone, first)
	c.must("policy", "diff", "-f", fileOf(t, "shop.yaml", shopDomain))
}

// The policies of a relay follow its gateway. Only a command that names them changes them.
func TestPoliciesOfARelayAreLeftAlone(t *testing.T) {
	t.Parallel()
	const relayed = "envoy-gateway:main:a"
	c := startReal(t, 1, "version: 2\npolicies: {"+gcraLimit("a", 5)+gcraLimit(`"`+relayed+`"`, 5)+"}")
	c.applyText(t, gcraLimit(`"`+relayed+`"`, 6)).wants(t, exitDone, "")
	want := c.must("policy", "get", relayed)
	c.applyText(t, gcraLimit("b", 5), "--prune", "--yes").wants(t, exitDone, "")
	c.must("policy", "diff", "-f", fileOf(t, "limits.yaml", "version: 2\npolicies: {"+gcraLimit("b", 5)+"}"))
	c.must("policy", "rollback", "1", "--yes")
	c.on("policy", "rollback", "1", "--policy", relayed).wants(t, exitFailed, `.*follows Envoy Gateway.*\n`)
	c.on("policy", "shadow", relayed, "--yes").wants(t, exitFailed, `.*follows Envoy Gateway.*\n`)
	c.on("policy", "get", relayed).wantsOutput(t, exitDone, want)

	c.must("policy", "delete", relayed, "--yes")
	c.on("policy", "get", relayed).wants(t, exitFailed, `.*unknown policy.*\n`)
	if history := c.must("policy", "history", "-n", "1"); !strings.Contains(history, relayed) {
		t.Errorf("the history lacks the deletion:\n%s", history)
	}
}

func TestHistoryInARegion(t *testing.T) {
	t.Parallel()
	root := startReal(t, 1, "version: 2\npolicies: {"+gcraLimit("global", 5)+"}")
	eu := root.withRegions("eu")[0]
	wantSays(t, eu.on("policy", "history"), exitDone, "copied from the root + add global")
	eu.applyText(t, gcraLimit("own", 5), "--local").wants(t, exitDone, "")
	eu.applyText(t, gcraLimit("own", 6), "--local").wants(t, exitDone, "")
	root.applyText(t, gcraLimit("global", 7)).wants(t, exitDone, "")
	eu.awaitSynced()
	wantSays(t, eu.on("policy", "history", "global"), exitDone, "limit: 5 -> 7")

	eu.on("policy", "rollback", "2", "--policy", "global").wants(t, exitFailed, `.*"global" belongs to the root.*\n`)
	eu.on("policy", "rollback", "2").wants(t, exitDone, "warning: the root's policies are left as they are.*\n")
	eu.on("policy", "diff", "2").wantsOutput(t, exitNo,
		"~ update global\n    limit: 5 -> 7\nfrom version 2 to version 5: 0 added, 1 updated, 0 deleted\n")
	// The root's policies are no drift in a region.
	eu.must("policy", "diff", "-f", fileOf(t, "eu.yaml", "version: 2\npolicies: {"+gcraLimit("own", 5)+"}"))
}

func TestApplyAFallback(t *testing.T) {
	t.Parallel()
	const definition = ": {limit: 100, period: month, fallback: {limit: 5, period: 1h}}"
	root := startReal(t, 1, "version: 2\npolicies: {"+gcraLimit("global", 5)+"}")
	eu := root.withRegions("eu")[0]
	root.applyText(t, "orders"+definition).wants(t, exitDone, "")
	eu.awaitSynced()
	wantSays(t, eu.on("policy", "history"), exitDone, "add orders")
	eu.applyText(t, "own"+definition, "--local").wants(t, exitFailed, `.*remove its fallback\n`)
}

func TestDirectoryAsTheWholeTruth(t *testing.T) {
	c := startCluster(t, 1).withPolicies(limiterFile("a", "manual"))
	chdirToTree(t, map[string]string{
		"dir/a.yaml": limiterFile("a"), "dir/team/b.yaml": limiterFile("b"), "none/a.yaml": "version: 2\npolicies: {}\n",
		"truncated/a.yaml": limiterFile("a"), "truncated/b.yaml": "",
	})
	c.on("policy", "diff", "-f", "dir").wants(t, exitNo, "")
	for _, dir := range []string{"dri", "none", "truncated"} {
		c.on("policy", "apply", "-f", dir, "--prune", "--yes").wants(t, exitFailed, `(?s).+`)
	}
	c.on("policy", "diff", "-f", "dri").wants(t, exitFailed, `.*no such file or directory\n`)
	c.on("policy", "apply", "-f", "dir", "--prune", "--yes").wants(t, exitDone, "")
	c.on("policy", "diff", "-f", "dir").wantsOutput(t, exitDone, "from version 2 to the files: no difference\n")
	c.withPolicies(limiterFile("manual"))
	c.on("policy", "diff", "-f", "dir").wants(t, exitNo, "")
}
