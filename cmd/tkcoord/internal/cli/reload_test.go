package cli

import (
	"bufio"
	"net/http"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/internal/security/ca"
)

// SIGHUP makes a node reload its certificates, and never terminates it.
func TestHangup(t *testing.T) {
	t.Parallel()
	if testing.Short() {
		t.Skip("starts a process")
	}
	c := startChildren(t, []string{"a"}, onePerHour)
	n := c.nodes[0]
	hangup := func(want ...string) {
		t.Helper()
		before := len(n.out.String())
		n.signal(syscall.SIGHUP)
		wantInOutput(t, n.awaitOutput(before, `reload: SIGHUP.*\n`), want...)
	}
	hangup("certificates=unchanged")

	// The node rejects a wrong certificate and keeps its current one.
	r := ca.Request{Dir: c.dir, Cluster: "other", Name: "a", Validity: time.Hour}
	if _, err := ca.IssueNode(r); err != nil {
		t.Fatal(err)
	}
	hangup("keeping the TLS certificates in use", "this node needs one for a.e2e.tkcoord", "certificates=kept")
	r.Cluster = "e2e"
	if _, err := ca.IssueNode(r); err != nil {
		t.Fatal(err)
	}
	within(t, "the right one is read", func() bool {
		return strings.Contains(n.out.String(), "TLS certificates reloaded") || strings.Contains(n.out.String(), "certificates=new")
	})
	within(t, "it says that its certificate expires soon", func() bool { // within the hour
		return strings.Contains(n.out.String(), "certificate expires soon")
	})
	c.waitReady(t)
}

// A node keeps running after the reader of its log has exited.
func TestReaderGoesAway(t *testing.T) {
	r, w, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	cmd := exec.Command(os.Args[0], "serve", "--node-id", "a", "--data", t.TempDir(),
		"--grpc", "127.0.0.1:0", "--raft", "127.0.0.1:0", "--gossip", "127.0.0.1:0", "--http", "127.0.0.1:0")
	cmd.Env, cmd.Stdout, cmd.Stderr = append(os.Environ(), asProgram+"=1"), w, w
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	defer func() { _ = cmd.Process.Kill(); _ = cmd.Wait() }()
	w.Close()
	at := ""
	for lines := bufio.NewScanner(r); at == "" && lines.Scan(); {
		if m := listening.FindStringSubmatch(lines.Text()); m != nil {
			at = m[4]
		}
	}
	r.Close()
	for range 5 { // each signal causes a log line
		if err := cmd.Process.Signal(syscall.SIGHUP); err != nil {
			t.Fatal(err)
		}
		time.Sleep(20 * time.Millisecond)
		if code, _ := httpGet(t, at, "/healthz"); code != http.StatusOK {
			t.Fatalf("/healthz: %d, want that it goes on", code)
		}
	}
}
