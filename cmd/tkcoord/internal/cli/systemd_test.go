package cli

import (
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/internal/testing/testenv"
	"github.com/tkcoord/tkcoord/server"
)

const unitFile = "../../../../deploy/systemd/tkcoord.service"

// The unit has only directives that systemd knows, and gives a node enough time to stop cleanly.
func TestSystemdUnit(t *testing.T) {
	text, err := os.ReadFile(unitFile)
	if err != nil {
		t.Fatal(err)
	}
	m := regexp.MustCompile(`(?m)^TimeoutStopSec=(\S+)$`).FindSubmatch(text)
	if m == nil {
		t.Fatal("TimeoutStopSec is missing")
	}
	stop, err := time.ParseDuration(string(m[1]))
	if least := 2 * (server.TransferTimeout + server.DrainTimeout); err != nil || stop < least {
		t.Errorf("TimeoutStopSec=%s, %v, want %v or more", m[1], err, least)
	}
	analyze, err := exec.LookPath("systemd-analyze")
	if err != nil {
		testenv.SkipMissing(t, "systemd-analyze", err)
	}
	// Use a separate root directory, in which the program is installed.
	root := t.TempDir()
	for _, f := range []struct {
		name, text string
		mode       os.FileMode
	}{{"etc/systemd/system/tkcoord.service", string(text), 0o644}, {"usr/local/bin/tkcoord", "#!", 0o755}, {"bin/sh", "#!", 0o755}} {
		path := filepath.Join(root, f.name)
		if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(path, []byte(f.text), f.mode); err != nil {
			t.Fatal(err)
		}
	}
	ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
	defer cancel()
	verify := exec.CommandContext(ctx, analyze, "verify", "--root="+root, "--man=no", "--recursive-errors=no", "tkcoord.service")
	if out, err := verify.CombinedOutput(); err != nil || len(out) > 0 {
		t.Errorf("systemd-analyze verify: %v\n%s", err, out)
	}
}

// A node starts with the settings of the environment file, once the certificates are at the
// configured paths.
func TestSystemdEnvironment(t *testing.T) {
	t.Parallel()
	text, err := os.ReadFile("../../../../deploy/systemd/tkcoord.env")
	if err != nil {
		t.Fatal(err)
	}
	dir := t.TempDir()
	for _, args := range []string{"cert ca", "cert node a --cluster prod --host 192.0.2.1"} {
		tkcoord(t, append(strings.Fields(args), "--dir", dir)...).wants(t, exitDone, "")
	}
	writeGossipKey(t, dir)
	settings := strings.NewReplacer("/etc/tkcoord/node", dir+"/node-a", "/etc/tkcoord", dir, "/var/lib/tkcoord", dir+"/data",
		"192.0.2.1", "127.0.0.1", "192.0.2.", "127.0.0.").Replace(string(text))
	testenv.RequireLocal(t, "deploy/systemd/tkcoord.env", settings)
	// The addresses are given as flags, since tests share this machine.
	c := &child{t: t, name: "a", args: []string{"--api=127.0.0.1:0"}}
	for line := range strings.Lines(settings) {
		line = strings.TrimSpace(line)
		if line != "" && !strings.HasPrefix(line, "#") {
			c.env = append(c.env, line)
		}
	}
	if !slices.Contains(c.env, "TKCOORD_API=:7705") {
		t.Error("the HTTP API and the console are off")
	}
	c.start()
	defer c.kill()
	if said := c.out.String(); strings.Contains(said, "variables that are not settings") || len(c.env) < 10 {
		t.Errorf("of %d variables some are no settings:\n%s", len(c.env), said)
	}
	if _, err := os.Stat(dir + "/data"); err != nil {
		t.Error("the data directory is another:", err)
	}
}
