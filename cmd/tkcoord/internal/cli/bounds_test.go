package cli

import (
	"fmt"
	"log/slog"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/pflag"

	"github.com/tkcoord/tkcoord/fsm"
)

func TestBounds(t *testing.T) {
	t.Parallel() // The test mostly waits.
	n := newNode(t, "a", "e2e")
	n.cfg.Node.MemoryBytes = 2 << 30
	n.start()
	t.Cleanup(func() { stopAll([]*realNode{n}) })
	at := n.cfg.GRPCAddress
	// expect checks that the output of a command has a line that begins with a pattern, in which a space stands for several.
	expect := func(pattern string, args ...string) {
		t.Helper()
		r := tkcoord(t, append(args, "--addr", at)...)
		if !regexp.MustCompile(`(?m)^` + strings.ReplaceAll(pattern, " ", `\s+`)).MatchString(r.stdout + r.stderr) {
			t.Errorf("want %q in the output of %v:\n%s%s", pattern, args, r.stdout, r.stderr)
		}
	}
	tkcoord(t, "init", at, "--max-state-bytes", "2KiB").wants(t, exitUsage, `(?s).*--max-state-bytes: got 2KiB, want 1 MiB to .*`)
	policies := fileOf(t, "policies.yaml", "version: 2\npolicies:\n  api: {limit: 10, period: 100d}\n")
	tkcoord(t, "init", at, "--policies", policies).wants(t, exitDone, "")
	expect(`the state takes [\d.]+ KiB of its maximum size of 469 MiB`, "operator", "bounds")
	expect(`connections \d+ \d+ --max-connections address 127.0.0.1 \(\d+\)`, "operator", "bounds")
	tkcoord(t, "operator", "bounds", "set", "--addr", at).wants(t, exitUsage, `(?s).*no size is given.*`)

	tkcoord(t, "operator", "bounds", "set", "--max-state-bytes", "1GiB", "--addr", at).wants(t, exitFailed,
		`(?s).*but a has 2 GiB.*can be killed.*from 469 MiB to 1 GiB.*--yes.*`)
	expect(`the state takes [\d.]+ KiB of its maximum size of 469 MiB`, "operator", "bounds")
	tkcoord(t, "operator", "bounds", "set", "--max-state-bytes", "1GiB", "--yes", "--addr", at).wants(t, exitDone,
		"warning: a node needs 2.83 GiB of memory for this maximum state size, but a has 2 GiB\n")
	expect("! node a: it has 2 GiB of memory, and needs 2.83 GiB .* --max-state-bytes 704MiB", "status")
	expect("(?i:fail) memory a: it has 2 GiB", "doctor")

	tkcoord(t, "operator", "bounds", "set", "--max-state-bytes", "1MiB", "--addr", at).wants(t, exitDone, "")
	expect(`ok memory the state takes [\d.]+ KiB of 1 MiB`, "doctor")
	keys := make([]string, 4096)
	for i := range keys {
		keys[i] = fmt.Sprintf("%030d", i)
	}
	if _, err := n.Server.Node().Propose(t.Context(), fsm.NewCheck("api", 1, keys...)); err != nil {
		t.Fatal(err)
	}
	expect(`state \d+ KiB of 1 MiB; most by policy api \(\d+ KiB\)`, "status")
	expect(`! the state, of at most 1 MiB, has no room for new records of policy api`, "status")
	expect(`(?i:fail) memory the state, of at most 1 MiB, has no room`, "doctor")
	expect(`(?i:fail) memory policy api has no more room in the maximum state size, so it may deny a key because of other keys`, "doctor")
	if _, err := n.Server.Node().Propose(t.Context(), fsm.NewCheck("api", 1, slices.Repeat([]string{"new"}, 10)...)); err != nil {
		t.Fatal(err)
	}
	expect(`(?s:.*)To change that, give the nodes more memory`, "key", "get", "api", "new")
	expect(`Other keys may have caused this denial.* more memory`, "check", "api", "new")
	expect(`policy api \d+ KiB \d+ B`, "operator", "bounds")
	expect(".*state_bytes=1048576", "audit")
	_, metrics := httpGet(t, n.cfg.HTTPAddress, "/metrics")
	for _, want := range []string{
		`tkcoord_bound_limit{bound="state_bytes"} 1.048576e+06`, `tkcoord_health_condition{cause="state-full",stops_service="false"} 1`,
	} {
		if !strings.Contains(metrics, want) {
			t.Errorf("the metrics lack %s", want)
		}
	}

	tkcoord(t, "operator", "bounds", "set", "--max-state-bytes", "64MiB", "--addr", at).wants(t, exitDone, "")
	tkcoord(t, "operator", "bounds", "set", "--max-state-bytes", "1MiB", "--addr", at).wants(t, exitFailed,
		`(?s).*no room for new records of policy api.*from 64 MiB to 1 MiB.*--yes.*`)
	expect(`the state takes \d+ KiB of its maximum size of 64 MiB`, "operator", "bounds")

	// The flag that errors and logs name exists, for each bound that a node reports.
	var report boundsReport
	tkcoord(t, "operator", "bounds", "--addr", at, "-o", "json").json(t, &report)
	help := tkcoord(t, "serve", "--help").stdout
	for _, b := range report.NodeBounds {
		if !regexp.MustCompile(b.Flag + ` \w+ +\w`).MatchString(help) {
			t.Errorf("the bound %s has no flag %s with a help text", b.Name, b.Flag)
		}
	}
}

func TestNodeBoundFlags(t *testing.T) {
	o, flags := defaultServeOptions(), pflag.NewFlagSet("serve", pflag.ContinueOnError)
	o.register(flags)
	if err := flags.Parse([]string{"--max-streams=70", "--max-scans=80", "--max-waiters=0"}); err != nil {
		t.Fatal(err)
	}
	if err := o.validate(); err == nil || !strings.Contains(err.Error(), "--max-waiters: got 0") {
		t.Errorf("got %v, want an error for --max-waiters", err)
	}
	cfg, err := o.serverConfig(slog.New(slog.DiscardHandler))
	if err != nil || cfg.Limits.Streams != 70 || cfg.Limits.Scans != 80 {
		t.Errorf("got %+v, %v; want the limits of the flags", cfg.Limits, err)
	}
}
