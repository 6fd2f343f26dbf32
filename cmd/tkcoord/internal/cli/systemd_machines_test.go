//go:build systemd && linux

package cli

import (
	"flag"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"
)

// This file has the tools of the tests that run inside testdata/machines/run.

var releaseDir = flag.String("release", "", "absolute `directory` with the output of deploy/release for this machine")

// A machine is one of the machines of the guides, with the name of its node.
type machine struct{ node, ip string }

var (
	machineA, machineB, machineC = machine{"a", "192.0.2.1"}, machine{"b", "192.0.2.2"}, machine{"c", "192.0.2.3"}
	allMachines                  = []machine{machineA, machineB, machineC}
	backupMachine                = machine{ip: "192.0.2.9"} // It runs no node.
)

const (
	deployGuide   = "docs/operators/deploy.md"
	recoveryGuide = "docs/operators/recovery.md"
	tutorial      = "docs/operators/production-cluster.md"
)

// A workstation is a reader whose ssh reaches machines with a real systemd. It replaces no address and
// no path in the pages. Its methods end the test if a command fails.
type workstation struct {
	*reader
	// t is the current subtest. The reader keeps the whole test, which its programs outlive.
	t *testing.T
}

func newWorkstation(t *testing.T) *workstation {
	roots := os.Getenv("TKTEST_MACHINES")
	if _, err := net.InterfaceByName("switch"); err != nil || roots == "" || *releaseDir == "" {
		t.Fatal("this test needs its own namespaces and a release: run .ci/nightly systemd")
	}
	r := &reader{t: t, dir: t.TempDir(), isIsolated: true, dataDirs: roots + "/*/var/lib/tkcoord", logCommand: "journalctl -u tkcoord"}
	r.base = 7700
	r.replace("-linux-amd64", "-linux-"+runtime.GOARCH)
	r.write("environment", "", 0o644)
	r.write(".curlrc", "noproxy = \"*\"\n", 0o644)
	w := &workstation{r, t}
	scripts, err := filepath.Abs("testdata/machines")
	if err != nil {
		t.Fatal(err)
	}
	w.do("cp %q/{SHA256SUMS,tkcoord-*-linux-amd64.{deb,tar.gz}} .", *releaseDir)
	w.do("mkdir bin; cp %q/{ssh,scp} bin/", scripts)
	t.Cleanup(func() {
		r.stop()
		for _, m := range allMachines {
			if t.Failed() {
				out, _ := w.try("ssh %s journalctl --unit tkcoord --unit tkcoord-edge --lines 30", m.ip) // The output has the error too.
				t.Logf("the journal of %s ends with:\n%s", m.ip, out)
			}
		}
	})
	for _, m := range append(allMachines, backupMachine) {
		w.await("ssh %s systemctl is-active multi-user.target", m.ip)
	}
	return w
}

// try runs a shell script on the workstation, and returns its output without the final newline.
// The script fails at its first command that fails, by the rules of "set -e".
func (w *workstation) try(format string, args ...any) (string, error) {
	err := w.shell(&block{page: "the test"}, fmt.Sprintf(format, args...)+"\n", w.dir)
	return strings.TrimSpace(w.output), err
}

// do is like try for a script that must succeed.
func (w *workstation) do(format string, args ...any) string {
	w.t.Helper()
	out, err := w.try(format, args...)
	if err != nil {
		w.t.Fatal(err)
	}
	return out
}

// fail is like try for a script that must fail.
func (w *workstation) fail(format string, args ...any) string {
	w.t.Helper()
	out, err := w.try(format, args...)
	if err == nil {
		w.t.Fatalf("%s has succeeded, want a failure:\n%s", fmt.Sprintf(format, args...), out)
	}
	return out
}

// await repeats a script until it succeeds. The timeout only ends a test that would hang.
func (w *workstation) await(format string, args ...any) {
	w.t.Helper()
	for deadline := time.Now().Add(2 * time.Minute); ; time.Sleep(200 * time.Millisecond) {
		_, err := w.try(format, args...)
		if err == nil {
			return
		}
		if time.Now().After(deadline) {
			w.t.Fatal(err)
		}
	}
}

// doOn runs a shell script as root on a machine.
func (w *workstation) doOn(m machine, script string) string {
	w.t.Helper()
	return w.do("ssh %s bash -eu <<'END_OF_SCRIPT'\n%s\nEND_OF_SCRIPT", m.ip, script)
}

// findBlock returns the first block of a page that contains text.
func (w *workstation) findBlock(page, text string) *block {
	w.t.Helper()
	all := blocksOf(w.t, page)
	i := slices.IndexFunc(all, func(b block) bool { return strings.Contains(b.text, text) })
	if i < 0 {
		w.t.Fatalf("no block of %s contains %q", page, text)
	}
	return &all[i]
}

// followBlock executes the first block of a page that contains text, on the workstation.
func (w *workstation) followBlock(page, text string) {
	w.t.Helper()
	if err := w.execute(w.findBlock(page, text)); err != nil {
		w.t.Fatal(err)
	}
}

// followPage executes the blocks of a page that TestDocuments runs with -long.
func (w *workstation) followPage(page string) {
	w.t.Helper()
	for _, b := range blocksOf(w.t, page) {
		if b.notRun != "" {
			continue
		}
		if err := w.execute(&b); err != nil {
			w.t.Fatal(err)
		}
	}
}

// installPackage copies a deb package to a machine, and installs it with the guide's command.
func (w *workstation) installPackage(m machine, pattern string) string {
	w.t.Helper()
	w.do("ssh %[1]s 'rm -f *.deb'; scp %s %[1]s:", m.ip, pattern)
	withApt, _, _ := strings.Cut(w.findBlock(deployGuide, "apt install").text, "\n")
	return w.doOn(m, withApt)
}

// installArchive copies the release's archive to a machine, and installs it with the guide's commands.
func (w *workstation) installArchive(m machine) {
	w.t.Helper()
	w.do("scp tkcoord-*.tar.gz %s:", m.ip)
	w.doOn(m, "tar -xf tkcoord-*.tar.gz; cd tkcoord-*/\n"+w.findBlock(deployGuide, "systemd-sysusers").text)
}

// configureAndEnable follows the section "systemd" of the guide on a machine.
func (w *workstation) configureAndEnable(m machine) {
	w.t.Helper()
	w.do("scp tls/{ca.pem,gossip.key} tls/node-%s{,-key}.pem %s:", m.node, m.ip)
	w.doOn(m, strings.ReplaceAll(w.findBlock(deployGuide, "node-a.pem").text, "node-a", "node-"+m.node))
	w.setVariable(m, "TKCOORD_NODE_ID", m.node)
	w.setVariable(m, "TKCOORD_ADVERTISE", m.ip)
	w.doOn(m, w.findBlock(deployGuide, "systemctl enable").text)
}

// setVariable edits the settings of a machine's node. An empty value removes the setting.
func (w *workstation) setVariable(m machine, name, value string) {
	w.t.Helper()
	w.doOn(m, fmt.Sprintf("sed -i /^%s=/d /etc/tkcoord/tkcoord.env", name))
	if value != "" {
		w.doOn(m, fmt.Sprintf("echo %s=%s >>/etc/tkcoord/tkcoord.env", name, value))
	}
}

// property returns a property of the unit on a machine.
func (w *workstation) property(m machine, name string) string {
	w.t.Helper()
	return w.do("ssh %s systemctl show --value --property %s tkcoord", m.ip, name)
}

// wantProperty checks that a property of the unit on a machine has a value.
func (w *workstation) wantProperty(m machine, name, want string) {
	w.t.Helper()
	if got := w.property(m, name); got != want {
		w.t.Fatalf("%s on %s is %q, want %q", name, m.ip, got, want)
	}
}

// awaitStatus waits until the status line of the unit on a machine contains text.
func (w *workstation) awaitStatus(m machine, text string) {
	w.t.Helper()
	w.await("ssh %s systemctl status tkcoord | grep 'Status:.*%s'", m.ip, text)
}

// enableEdge follows the section "An edge under systemd" of the guide on a machine.
func (w *workstation) enableEdge(m machine) {
	w.t.Helper()
	w.do("scp tls/ca.pem edge.token %s:", m.ip)
	w.doOn(m, w.findBlock(deployGuide, "--now tkcoord-edge").text)
}

// wantEdgeProperties checks that the edge's unit on a machine has properties, each of which has the form NAME=VALUE.
func (w *workstation) wantEdgeProperties(m machine, properties ...string) {
	w.t.Helper()
	for _, want := range properties {
		name, _, _ := strings.Cut(want, "=")
		if got := w.do("ssh %s systemctl show --property %s tkcoord-edge", m.ip, name); got != want {
			w.t.Fatalf("the edge on %s has %s, want %s", m.ip, got, want)
		}
	}
}

// awaitEdgeStatus waits until the status line of the edge's unit on a machine begins with text.
func (w *workstation) awaitEdgeStatus(m machine, text string) {
	w.t.Helper()
	w.await(`ssh %s systemctl status tkcoord-edge | grep 'Status: "%s'`, m.ip, text)
}

// awaitEdgeServes waits until the cluster is healthy and the edge on a machine is ready. The edge must then admit a request without
// a token.
func (w *workstation) awaitEdgeServes(m machine) {
	w.t.Helper()
	w.awaitHealthy()
	w.awaitEdgeStatus(m, "serving")
	const check = `curl --silent --noproxy '*' http://127.0.0.1:7605/v1/check -d '{"policy": "monthly", "key": "eve"}'`
	wantInOutput(w.t, w.doOn(m, check), `"allowed":true`)
}

// readinessProbe returns a command that succeeds if the node on m is ready.
func (m machine) readinessProbe() string {
	return "curl --silent --fail-with-body http://" + m.ip + ":7703/readyz"
}

// awaitHealthy waits until all three nodes are ready, and one of them may be stopped.
func (w *workstation) awaitHealthy() {
	w.t.Helper()
	for _, m := range allMachines {
		w.await("%s; tkcoord operator member safe %s", m.readinessProbe(), m.node)
	}
}

// systemctlOnAll runs a verb of systemctl on one machine after the other.
func (w *workstation) systemctlOnAll(verb string) {
	w.t.Helper()
	for _, m := range allMachines {
		w.do("ssh %s systemctl %s tkcoord", m.ip, verb)
	}
}

// cutOff makes the network silently drop the packets between m and the other machines, until the
// returned function is called. The workstation still reaches all machines.
func (w *workstation) cutOff(m machine) (reconnect func()) {
	onEachLink := func(format string) {
		for _, other := range allMachines {
			if other != m {
				w.do(format, m.ip, other.ip)
				w.do(format, other.ip, m.ip)
			}
		}
	}
	onEachLink("ip -netns %s neighbour replace %s dev eth0 lladdr 02:00:00:00:00:00")
	return func() { onEachLink("ip -netns %s neighbour delete %s dev eth0") }
}
