package cli

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/escrow"
)

// wantOutput checks stdout against a regular expression, regardless of where its lines wrap.
func (r result) wantOutput(t *testing.T, pattern string) {
	t.Helper()
	if got := strings.Join(strings.Fields(r.stdout), " "); !regexp.MustCompile(pattern).MatchString(got) {
		t.Errorf("got %s\nwant %s", r.stdout, pattern)
	}
}

// The windows last years, so that none ends during the test.
func TestForgetUsage(t *testing.T) {
	t.Parallel()
	const right = "api: {strategy: fixedWindow, limit: 10, period: 3650d}"
	const mistaken = "api: {strategy: fixedWindow, limit: 10, period: 3600d}"
	c := startReal(t, 1, "version: 2\npolicies: {"+right+"}")
	c.on("check", "api", "ann", "--cost", "7").wants(t, exitDone, "")
	c.on("check", "api", "bob").wants(t, exitDone, "")
	c.on("key", "block", "api", "mallory").wants(t, exitDone, "")

	r := c.applyText(t, mistaken, "--yes")
	r.wants(t, exitFailed, `.*nothing was applied: the change forgets the usage of 2 keys \(8 units\) \(add --forget-usage api if .*\n`)
	r.wantOutput(t, `forgets the usage of 2 keys \(8 units\) for good .* applying it needs --forget-usage api$`)
	c.applyText(t, mistaken, "--forget-usage", "api").wants(t, exitFailed, `(?s).*there is no terminal to ask on: add --yes.*`)
	c.on("check", "api", "ann", "--cost", "4").wants(t, exitNo, "")
	c.applyText(t, mistaken, "--forget-usage", "api", "--yes").wants(t, exitDone, "")
	c.on("check", "api", "ann", "--cost", "10").wants(t, exitDone, "")
	c.on("check", "api", "mallory").wants(t, exitNo, "")

	r = c.on("policy", "delete", "api", "--yes")
	r.wants(t, exitFailed, `.*forgets the usage of 1 key \(10 units\) and 1 key record .*\n`)
	r.wantOutput(t, `forgets 1 key record \(plans, limits and blocks\), unless a policy of this name is added before 2\d+-`)
	c.on("policy", "delete", "api", "--yes", "--forget-usage", "api", "-o", "json").
		wantOutput(t, `"keys": 1, "units": 10, "key_records": 1,`)
	c.applyText(t, right).wantOutput(t, `restores 1 key record of the deleted policy .* applied`)
	c.on("check", "api", "mallory").wants(t, exitNo, "")
	c.applyText(t, strings.Replace(right, "10", "11", 1)).wants(t, exitDone, "")
}

// The windows last years, so that none ends during the test.
func TestForgetUsageNamesPolicies(t *testing.T) {
	t.Parallel()
	const window = "strategy: fixedWindow, limit: 10, period: 3650d"
	const before = "api: {" + window + ", windows: {long: {" + window + "}}}, api2: {" + window + "}, 'a,b': {" + window + "}"
	after := strings.ReplaceAll(before, "3650d", "3600d")
	c := startReal(t, 1, "version: 2\npolicies: {"+before+"}")
	spendAll := func(want int) {
		t.Helper()
		for _, name := range []string{"api", "api2", "a,b"} {
			c.on("check", name, "ann", "--cost", "10").wants(t, want, "")
		}
	}
	spendAll(exitDone)

	const wantsNames = `(?s).*--forget-usage: got the flag -.*, want the names of policies.*`
	c.applyText(t, after, "--forget-usage", "--yes").wants(t, exitUsage, wantsNames)
	c.on("policy", "rollback", "0", "--forget-usage", "-y").wants(t, exitUsage, wantsNames)
	c.on("policy", "delete", "--yes", "--forget-usage", "api", "api2").wants(t, exitUsage, `(?s).*"api" covers none of the policies.*`)
	c.applyText(t, after, "--yes", "--forget-usage=true").wants(t, exitFailed, `.*\(add --forget-usage '"a,b",api,api2' if .*\n`)
	c.applyText(t, after, "--yes", "--forget-usage", `api,"a,b"`).
		wants(t, exitFailed, `.*of 1 key \(10 units\) \(add --forget-usage api2 if .*\n`)
	spendAll(exitNo)

	c.applyText(t, after, "--yes", "--forget-usage", `"a,b",api`, "--forget-usage", "api2").wants(t, exitDone, "")
	spendAll(exitDone)
	c.on("policy", "rollback", "0", "--yes", "--forget-usage", "api*").wants(t, exitFailed, `.*\(add --forget-usage '"a,b"' if .*\n`)
	spendAll(exitNo)
	c.on("policy", "rollback", "0", "--yes", "--forget-usage", "a*").wants(t, exitDone, "")
}

// An answer on the standard input of a script is not a confirmation.
func TestDestructiveCommandsNeedYes(t *testing.T) {
	c := startCluster(t, 3).withPolicies(twoPolicies)
	addr := " --addr " + c.nodes[0].addr
	for _, args := range []string{
		"policy delete api" + addr,
		"policy apply --prune -f " + fileOf(t, "one.yaml", onePolicy) + addr,
		"key reset api ann" + addr,
		"operator member remove n3" + addr,
		"operator raise-version" + addr,
		"cert revoke --name n3 --deny-list " + filepath.Join(t.TempDir(), "deny.txt"),
	} {
		tkcoordStdin(t, strings.NewReader("y\n"), strings.Fields(args)...).wants(t, exitFailed,
			`(?s).*: not confirmed: nothing was changed \(there is no terminal to ask on: add --yes\)\n`)
	}
	if v := c.fake.Machine().PolicyVersion(); v != 1 {
		t.Errorf("the policies are at version %d, want 1", v)
	}
}

func TestPreviewCountsDowngradedKeys(t *testing.T) {
	t.Parallel()
	const before = "api: {limit: 10, period: 3650d, plans: {pro: {limit: 1000}}}"
	c := startReal(t, 1, "policies: {"+before+"}")
	c.on("key", "set", "api", "ann", "bob", "--plan", "pro").wants(t, exitDone, "")
	c.on("check", "api", "ann", "--cost", "50").wants(t, exitDone, "")

	renamed := strings.Replace(before, "pro", "premium", 1)
	r := c.applyText(t, renamed, "--yes")
	r.wants(t, exitFailed,
		`.*nothing was applied: the change forgets the present plan or billing period of 2 keys \(add --forget-usage api if .*\n`)
	r.wantOutput(t, `gives 2 keys another plan or billing period .* denies 1 key at once`)
	c.on("check", "api", "ann").wants(t, exitDone, "")
	c.applyText(t, renamed, "--forget-usage", "api", "--yes").wants(t, exitDone, "")
	c.on("check", "api", "ann").wants(t, exitNo, "")
}

// An export has the shortened form of a long key, and marks it, so that an import finds the same key.
func TestExportOfALongKey(t *testing.T) {
	t.Parallel()
	c, long := startReal(t, 1, "policies: {api: {limit: 10, period: 3650d}}"), strings.Repeat("k", 200)
	c.on("key", "block", "api", long).wants(t, exitDone, "")
	file := filepath.Join(t.TempDir(), "keys.jsonl")
	if err := os.WriteFile(file, []byte(c.on("key", "export", "api").stdout), 0o600); err != nil {
		t.Fatal(err)
	}
	c.on("key", "unblock", "api", escrow.KeyOf(long)).wants(t, exitDone, "")
	c.on("check", "api", long).wants(t, exitNo, "")
	c.on("key", "unblock", "api", escrow.KeyOf(long), "--shortened").wants(t, exitDone, "")
	c.on("check", "api", long).wants(t, exitDone, "")
	c.on("key", "import", "api", file).wants(t, exitDone, "")
	c.on("check", "api", long).wants(t, exitNo, "")
}

func TestPreviewWarnsOfDrawnUnits(t *testing.T) {
	t.Parallel()
	c := startReal(t, 1, "version: 2\npolicies: {trial: {limit: 10, period: never, then: credits}, credits: {limit: 0, period: never}}")
	c.on("check", "trial", "ann").wants(t, exitDone, "")
	c.on("policy", "delete", "trial", "--yes").wantOutput(t, `drawn from "credits" stays spent`)
}
