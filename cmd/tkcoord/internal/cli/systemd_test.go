package cli

import (
	"context"
	"crypto/rand"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/internal/security/ca"
	"github.com/tkcoord/tkcoord/internal/testing/docpage"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
	"github.com/tkcoord/tkcoord/server"
)

const unitDir = "../../../../deploy/systemd/"

// Each unit has only directives that systemd knows, and gives its process enough time to stop cleanly.
func TestSystemdUnit(t *testing.T) {
	for name, longestStop := range map[string]time.Duration{
		"tkcoord.service":      server.TransferTimeout + server.DrainTimeout,
		"tkcoord-edge.service": server.DrainTimeout + server.DefaultEdgeConfig().SDK.CloseTimeout,
	} {
		t.Run(name, func(t *testing.T) { checkUnit(t, name, longestStop) })
	}
}

// An edge has the sandbox of a node, without the directories and without Netlink.
func TestSystemdSandboxOfEdge(t *testing.T) {
	sandbox := func(unit string) []string {
		_, text, _ := strings.Cut(docpage.Read(t, unitDir+unit), "\nUMask=")
		return regexp.MustCompile(`(?m)^\w+=.*`).FindAllString(strings.Replace(text, " AF_NETLINK", "", 1), -1)
	}
	if got, want := sandbox("tkcoord-edge.service"), sandbox("tkcoord.service"); len(want) == 0 || !slices.Equal(got, want) {
		t.Errorf("the sandbox is %q, want %q", got, want)
	}
}

func checkUnit(t *testing.T, name string, longestStop time.Duration) {
	text := docpage.Read(t, unitDir+name)
	m := regexp.MustCompile(`(?m)^TimeoutStopSec=(\S+)$`).FindStringSubmatch(text)
	if m == nil {
		t.Fatal("TimeoutStopSec is missing")
	}
	stop, err := time.ParseDuration(m[1])
	if least := 2 * longestStop; err != nil || stop < least {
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
	}{{"etc/systemd/system/" + name, text, 0o644}, {"usr/local/bin/tkcoord", "#!", 0o755}, {"bin/sh", "#!", 0o755}} {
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
	verify := exec.CommandContext(ctx, analyze, "verify", "--root="+root, "--man=no", "--recursive-errors=no", name)
	if out, err := verify.CombinedOutput(); err != nil || len(out) > 0 {
		t.Errorf("systemd-analyze verify: %v\n%s", err, out)
	}
}

// A node starts with the settings of the environment file, once the certificates are at the
// configured paths. With the line for tokens uncommented, it identifies a caller by its token.
func TestSystemdEnvironment(t *testing.T) {
	t.Parallel()
	text, err := os.ReadFile(unitDir + "tkcoord.env")
	if err != nil {
		t.Fatal(err)
	}
	dir := t.TempDir()
	for _, args := range []string{"cert ca", "cert node a --cluster prod --host 127.0.0.1"} {
		tkcoord(t, append(strings.Fields(args), "--dir", dir)...).wants(t, exitDone, "")
	}
	writeGossipKey(t, dir)
	if err := os.WriteFile(dir+"/callers.yaml", []byte(shopCallers), 0o600); err != nil {
		t.Fatal(err)
	}
	settings := strings.NewReplacer("/etc/tkcoord/node", dir+"/node-a", "/etc/tkcoord", dir, "/var/lib/tkcoord", dir+"/data",
		"/var/log/tkcoord", dir, "192.0.2.1", "127.0.0.1", "192.0.2.", "127.0.0.", "#TKCOORD_", "TKCOORD_").Replace(string(text))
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
	if _, err := os.Stat(dir + "/journal.jsonl"); err != nil {
		t.Error("the journal is elsewhere:", err)
	}
	// The node knows the caller's name, although the role may not read the status.
	tkcoord(t, "status", "--addr", c.at["grpc"], "--tls-ca", dir+"/ca.pem", "--token-file", fileOf(t, "token", shopToken)).
		wants(t, exitFailed, "(?s).*shop.*")
}

// notifications collects what a node sends to the socket of systemd.
type notifications struct {
	t *testing.T
	output
}

// listenAsSystemd makes a node send its notifications to the result from its next start on.
func listenAsSystemd(t *testing.T, node *child) *notifications {
	if runtime.GOOS != "linux" {
		t.Skip("only Linux has systemd")
	}
	address := &net.UnixAddr{Net: "unixgram", Name: "@tkcoord-test-" + rand.Text()}
	conn, err := net.ListenUnixgram(address.Net, address)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	node.env = append(node.env, "NOTIFY_SOCKET="+address.Name)
	n := &notifications{t: t}
	go func() {
		for message := make([]byte, 4096); ; {
			size, err := conn.Read(message)
			if err != nil {
				return
			}
			fmt.Fprintf(n, "%s\n", message[:size])
		}
	}()
	return n
}

// await waits until the notifications match a regular expression.
func (n *notifications) await(pattern string) {
	n.t.Helper()
	within(n.t, "the notifications match "+pattern, func() bool { return regexp.MustCompile(pattern).MatchString(n.String()) })
}

// A node that finds a leader reports the end of its startup only when it serves. It also reports a
// reload and its stop.
func TestNotifiesSystemd(t *testing.T) {
	t.Parallel()
	c := startChildren(t, []string{"a", "b", "c"}, onePolicy)
	node := c.nodes[0]
	node.kill()
	// With this setting, the node waits for a leader for longer than the test does, even on a slow machine.
	node.args = append(node.args, "--heartbeat", "30s")
	systemd := listenAsSystemd(t, node)
	node.start()
	systemd.await(`READY=1\n.+\n`)
	if !regexp.MustCompile(`READY=1\nSTATUS=(serving|the leader is changing)`).MatchString(systemd.String()) {
		t.Errorf("the startup has ended before the node served:\n%s", systemd)
	}
	if err := node.cmd.Process.Signal(syscall.SIGHUP); err != nil {
		t.Fatal(err)
	}
	systemd.await(`(?s)RELOADING=1\nMONOTONIC_USEC=\d+\n.*READY=1\n`)
	if err := node.cmd.Process.Signal(syscall.SIGTERM); err != nil {
		t.Fatal(err)
	}
	systemd.await(`STOPPING=1\nEXTEND_TIMEOUT_USEC=30000000\n`)
}

// The startup of a node without a leader ends too, because the operator may be waiting for it to
// start the next node or to bootstrap the cluster. A reload does not end it early.
func TestNotifiesSystemdWithoutLeader(t *testing.T) {
	t.Parallel()
	node := &child{t: t, name: "a", args: []string{"--node-id", "a", "--data", t.TempDir()}}
	systemd := listenAsSystemd(t, node)
	node.start()
	defer node.kill()
	if err := node.cmd.Process.Signal(syscall.SIGHUP); err != nil {
		t.Fatal(err)
	}
	systemd.await(`READY=1\n.+\n`)
	before, after, _ := strings.Cut(systemd.String(), "READY=1\n")
	if strings.Contains(before, "RELOADING") || !strings.HasPrefix(after, "STATUS=it is in no cluster yet") {
		t.Errorf("the startup has not ended with the node's condition:\n%s", systemd)
	}
}

// The units do not restart a process that has exited with the code of a usage error. So that code must be
// reserved for errors that only other settings correct.
func TestExitCodesOfSettings(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	tkcoord(t, "cert", "ca", "--dir", dir).wants(t, exitDone, "")
	serveWith := func(args ...string) result {
		return tkcoord(t, append([]string{"serve", "--node-id", "a", "--data", dir + "/data",
			"--tls-cert", dir + "/node-a.pem", "--tls-key", dir + "/node-a-key.pem", "--tls-ca", dir + "/ca.pem"}, args...)...)
	}
	serveWith().wants(t, exitFailed, `.*node-a.pem: no such file.*\n`)
	serveWith("--gossip-key-file", dir+"/gossip.key").wants(t, exitFailed, `(?s).*gossip.key: no such file.*`)
	if _, err := ca.IssueNode(ca.Request{Dir: dir, Cluster: "tkcoord", Name: "a", Validity: time.Nanosecond}); err != nil {
		t.Fatal(err)
	}
	serveWith().wants(t, exitFailed, `.*node-a.pem expired at .*\n`)
	serveWith("--cluster", "other").wants(t, exitUsage, `.*this node needs one for .*\n`)

	tkcoord(t, "edge", "--token-file", dir+"/edge.token").wants(t, exitFailed, `.*edge.token: no such file.*\n`)
	tkcoord(t, "edge", "--tls-ca", dir+"/ca.pem").wants(t, exitUsage, `(?s).*--tls-cert and --tls-key missing.*`)
}
