package cli

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
)

// The window of the yearly quota has just begun, so its hold is long on any date.
var heldPolicies = `version: 2
policies:
  api: {strategy: fixedWindow, limit: 5, period: 1s}
  bucket: {strategy: gcra, limit: 50, period: 100d}
  yearly: {limit: 1000, period: 365d, anchor: ` + anHourAgo() + "}\n"

func wantInOutput(t testing.TB, output string, parts ...string) {
	t.Helper()
	for _, part := range parts {
		if !strings.Contains(strings.Join(strings.Fields(strings.ReplaceAll(output, "#", "")), " "), part) {
			t.Errorf("%q is missing from\n%s", part, output)
		}
	}
}

// A long hold needs a choice, which --yes does not make.
func TestRestoreNeedsAChoice(t *testing.T) {
	t.Parallel()
	c := startReal(t, 1, heldPolicies)
	file := filepath.Join(t.TempDir(), "backup.snap")
	tkcoord(t, "snapshot", "save", file, "--addr", c.addresses()).wants(t, exitDone, "")
	data := filepath.Join(t.TempDir(), "data")
	restore := []string{"snapshot", "restore", file, "--data", data, "--force", "--yes"}
	r := tkcoord(t, restore...)
	r.wants(t, exitUsage, `(?s).*--choose safety.*--choose service.*`)
	wantInOutput(t, r.stdout, "yearly denies for", "1000 per key", "bucket refills in 100d0h", "50 per key")
	tkcoord(t, append(restore, "--choose", "both")...).wants(t, exitUsage, `(?s).*want safety or service.*`)
	for _, answer := range []string{"", "\n", "y\n"} {
		tkcoordStdin(t, terminal{strings.NewReader(answer)}, restore...).wants(t, exitFailed, `(?s).*not confirmed.*`)
	}
	if _, err := os.Stat(data); !os.IsNotExist(err) {
		t.Fatalf("without a choice: %v, want no directory", err)
	}
	r = tkcoordStdin(t, terminal{strings.NewReader("service\n")}, append(restore, "-o", "json")...)
	r.wants(t, exitDone, `(?s).*yearly.*Type safety or service: `)
	var report struct{ Choice string }
	if err := json.Unmarshal([]byte(r.stdout), &report); err != nil || report.Choice != "service" {
		t.Errorf("%v: %s", err, r.stdout)
	}
	tkcoord(t, "operator", "recover", "--data", data, "--replaces-generation", generationOf(t, data), "--yes").
		wants(t, exitUsage, `(?s).*--choose safety.*`)
}

// The commands show a hold, and tkcoord policy reopen ends it with the usage kept.
func TestPolicyReopen(t *testing.T) {
	t.Parallel()
	c := startReal(t, 1, heldPolicies)
	run := func(code int, stderr string, args ...string) string {
		t.Helper()
		r := tkcoord(t, append(args, "--addr", c.addresses())...)
		r.wants(t, code, stderr)
		return r.stdout
	}
	run(exitDone, "", "check", "bucket", "ann", "--cost", "20")
	wantInOutput(t, run(exitDone, "", "policy", "reopen", "bucket"), "nothing to reopen")
	node := c.members[0].server.Node()
	if applied, err := node.Propose(t.Context(), fsm.Recover{Generation: 2, To: node.ClusterTime()}); err != nil || applied.Err != nil {
		t.Fatal(err, applied.Err)
	}
	const held = "policy bucket is on hold after a recovery"
	wantInOutput(t, run(exitDone, "", "status"), held, "tkcoord policy reopen bucket")
	if got := c.gauge(t, "tkcoord_recovery_hold_remaining_seconds", ""); got < 86_400 {
		t.Errorf("the metric says that the hold lasts for %v s", got)
	}
	within(t, "the node logs the hold", func() bool { return strings.Contains(c.log.String(), "policies are on hold after a recovery") })
	wantInOutput(t, run(exitDone, "", "policy", "get", "bucket"), held)
	wantInOutput(t, run(exitDone, "", "key", "get", "bucket", "ann"), "tkcoord policy reopen")
	wantInOutput(t, run(exitNo, "", "check", "bucket", "ann"), "recovering")
	added := fileOf(t, "new.yaml", "version: 2\npolicies:\n  new: {strategy: slidingWindow, limit: 1, period: 30d}\n")
	wantInOutput(t, run(exitDone, "", "policy", "apply", "-f", added), "policy new will be on hold", "tkcoord policy reopen new")

	run(exitUsage, `(?s).*--all.*`, "policy", "reopen")
	run(exitFailed, `(?s).*bukcet.*`, "policy", "reopen", "bukcet", "--yes")
	wantInOutput(t, run(exitFailed, `(?s).*--yes.*`, "policy", "reopen", "bucket"), "50 per key")
	run(exitNo, "", "check", "bucket", "ann")
	run(exitDone, "", "policy", "reopen", "bucket", "new", "--yes")
	run(exitNo, "", "check", "bucket", "ann", "--cost", "31")
	run(exitDone, "", "check", "bucket", "ann", "--cost", "30")
	run(exitDone, "", "check", "new", "ann")
	wantInOutput(t, run(exitDone, "", "audit"), "policy reopen", "bucket, new")
}

// No command shows the end of a balance or of its hold as a date.
func TestBalanceThroughARecovery(t *testing.T) {
	t.Parallel()
	c := startReal(t, 1, "policies: {credits: {limit: 0, period: never}}")
	run := func(code int, stderr string, args ...string) string {
		t.Helper()
		r := tkcoord(t, append(args, "--addr", c.addresses())...)
		r.wants(t, code, stderr)
		if strings.Contains(r.stdout, "-01-01T00:00:00") {
			t.Errorf("%v shows the first or the last instant of the clock:\n%s", args, r.stdout)
		}
		return r.stdout
	}
	wantInOutput(t, run(exitNo, "", "check", "credits", "ann"), "never insufficient balance")
	run(exitDone, "", "key", "topup", "credits", "ann", "5")
	run(exitFailed, `(?s).*prepaid.*`, "key", "reset", "credits", "ann", "--yes")
	file := filepath.Join(t.TempDir(), "backup.snap")
	tkcoord(t, "snapshot", "save", file, "--addr", c.addresses()).wants(t, exitDone, "")
	r := tkcoord(t, "snapshot", "restore", file, "--data", filepath.Join(t.TempDir(), "data"), "--force", "--yes")
	r.wants(t, exitUsage, `(?s).*--choose safety.*`)
	wantInOutput(t, r.stdout, "it is reopened each balance again")

	node := c.members[0].server.Node()
	if applied, err := node.Propose(t.Context(), fsm.Recover{Generation: 2, To: node.ClusterTime()}); err != nil || applied.Err != nil {
		t.Fatal(err, applied.Err)
	}
	wantInOutput(t, run(exitDone, "", "status"), "until it is reopened", "tkcoord policy reopen credits")
	wantInOutput(t, tkcoord(t, "doctor", "--addr", c.addresses()).stdout, "until it is reopened")
	wantInOutput(t, run(exitDone, "", "key", "get", "credits", "ann"), "tkcoord policy reopen")
	if got := c.gauge(t, "tkcoord_recovery_hold_remaining_seconds", ""); got != 0 {
		t.Errorf("the metric says that the hold ends in %v s", got)
	}
	run(exitDone, "", "policy", "reopen", "credits", "--yes")
	run(exitDone, "", "check", "credits", "ann", "--cost", "5")
}

func TestHoldCostsAreBounded(t *testing.T) {
	var holds []expectedHold
	for i := range 10_000 {
		h := jsonv1.RecoveryHold{Policy: fmt.Sprint("monthly-", i), UntilMs: int64(clock.MaxInstant) / 2, RemainingMs: 30 * 86_400_000}
		holds = append(holds, expectedHold{RecoveryHold: h, excessText: "1000000000 per key"})
	}
	var out bytes.Buffer
	if err := writeHoldCosts(&out, holds, "SAFETY", "SERVICE: EXCESS"); err != nil || strings.Count(out.String(), "\n") > 25 {
		t.Errorf("%v\n%s", err, &out)
	}
	wantInOutput(t, out.String(), "and 9980 more, held for up to 30d0h")
}
