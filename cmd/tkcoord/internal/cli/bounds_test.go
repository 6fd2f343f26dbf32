package cli

import (
	"log/slog"
	"regexp"
	"strings"
	"testing"

	"github.com/spf13/pflag"
)

func TestBounds(t *testing.T) {
	t.Parallel() // The test mostly waits.
	n := newNode(t, "a", "e2e").start()
	t.Cleanup(func() { stopAll([]*realNode{n}) })
	at := n.cfg.GRPCAddress
	expectRow := func(row string) {
		t.Helper()
		r := tkcoord(t, "operator", "bounds", "--addr", at)
		if !regexp.MustCompile(`(?m)^` + strings.ReplaceAll(row, " ", " +")).MatchString(r.stdout) {
			t.Errorf("want the row %q in\n%s%s", row, r.stdout, r.stderr)
		}
	}
	tkcoord(t, "init", at, "--max-sessions", "2").wants(t, exitUsage, `(?s).*--max-sessions: got 2, want 5 to .*`)
	tkcoord(t, "init", at, "--max-sessions", "10").wants(t, exitDone, "")
	expectRow("sessions cluster 0 10 --max-sessions -")
	expectRow(`connections a \d+ 50000 --max-connections address 127.0.0.1 \(\d+\)`)

	tkcoord(t, "operator", "bounds", "set", "--addr", at).wants(t, exitUsage, `(?s).*no bound is given.*`)
	tkcoord(t, "operator", "bounds", "set", "--max-tickets", "77", "--addr", at).wants(t, exitDone, "")
	expectRow("tickets cluster 0 77 --max-tickets -")
	expectRow("sessions cluster 0 10 --max-sessions -")
	if r := tkcoord(t, "audit", "--addr", at); !strings.Contains(r.stdout, "bounds set") || !strings.Contains(r.stdout, "tickets=77") {
		t.Errorf("the change is not in the audit log:\n%s", r.stdout)
	}
	if _, body := httpGet(t, n.cfg.HTTPAddress, "/metrics"); !strings.Contains(body, `tkcoord_bound_limit{bound="tickets"} 77`) {
		t.Error("the metrics do not have the new limit")
	}

	// The flag that errors and logs name exists, for each bound that a node reports.
	var report struct{ Bounds []boundReport }
	tkcoord(t, "operator", "bounds", "--addr", at, "-o", "json").json(t, &report)
	help := map[string]string{"": tkcoord(t, "operator", "bounds", "set", "--help").stdout, "a": tkcoord(t, "serve", "--help").stdout}
	for _, b := range report.Bounds {
		if !regexp.MustCompile(b.Flag + ` \w+ +\w`).MatchString(help[b.NodeID]) {
			t.Errorf("the bound %s has no flag %s with a help text", b.Name, b.Flag)
		}
	}
}

func TestNodeBoundFlags(t *testing.T) {
	o, flags := defaultServeOptions(), pflag.NewFlagSet("serve", pflag.ContinueOnError)
	o.register(flags)
	if err := flags.Parse([]string{"--max-streams=70", "--max-quota-buckets=80", "--max-waiters=0"}); err != nil {
		t.Fatal(err)
	}
	if err := o.validate(); err == nil || !strings.Contains(err.Error(), "--max-waiters: got 0") {
		t.Errorf("got %v, want an error for --max-waiters", err)
	}
	cfg, err := o.serverConfig(slog.New(slog.DiscardHandler))
	if err != nil || cfg.Limits.RPC.Streams != 70 || cfg.Limits.Quota.Buckets != 80 {
		t.Errorf("got %+v, %v; want the limits of the flags", cfg.Limits, err)
	}
}
