package main

import (
	"bufio"
	"context"
	"flag"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"strings"
	"syscall"
	"testing"
	"time"
)

var releaseDir = flag.String("release", "", "absolute `directory` with a release for this machine, for TestInstall and TestContainer")

// commandTimeout only ends a command that hangs.
const commandTimeout = 5 * time.Minute

// installBlock matches a block of commands that a page leaves to TestInstall.
var installBlock = regexp.MustCompile("(?s)<!-- test: not run: TestInstall runs it[^>]*-->\n```sh\n(.*?)```")

func requireRelease(t *testing.T, tools ...string) {
	t.Helper()
	if *releaseDir == "" {
		t.Skip("only with -release")
	}
	requireLong(t, tools...)
}

// waitUntil waits until cond is true.
func waitUntil(t *testing.T, what string, cond func() bool) {
	t.Helper()
	for deadline := time.Now().Add(time.Minute); !cond(); time.Sleep(20 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("not within a minute: %s", what)
		}
	}
}

// A user has Python, Node.js and the files of a release, but neither Go nor a clone.
type user struct {
	t *testing.T
	// project is the working directory, and temp is TMPDIR.
	project, temp string
	env           []string
}

func newUser(t *testing.T) *user {
	home, bin := t.TempDir(), t.TempDir()
	u := &user{t: t, project: filepath.Join(home, "project"), temp: t.TempDir()}
	mustRun(t, "ln", "-s", *releaseDir, home+"/tkcoord-release")
	mustRun(t, "ln", "-s", strings.TrimSpace(mustRun(t, "python3", "-c", "import sys; print(sys.executable)")), bin+"/python3")
	for tool := range strings.FieldsSeq("node npm npx sh tar gzip uname") {
		mustRun(t, "sh", "-c", `ln -s "$(command -v "$0")" "$1"`, tool, bin)
	}
	mustRun(t, "cp", "-r", "testdata/project", u.project)
	const quickstart = "../../examples/quickstart/"
	mustRun(t, "cp", "../compose/policies/policies.yaml", quickstart+"check.py", quickstart+"check.mjs", u.project)
	// The user has a home directory of its own, but must use this machine's package mirrors.
	mustRun(t, "sh", "-c", `cd; for f in .npmrc .config/pip/pip.conf .pip/pip.conf; do [ ! -f $f ] || cp --parents $f "$0"; done`, home)
	for _, assignment := range os.Environ() {
		if !strings.HasPrefix(assignment, "TKCOORD_") {
			u.env = append(u.env, assignment)
		}
	}
	u.env = append(u.env, "HOME="+home, "PATH="+bin, "TMPDIR="+u.temp, "TKCOORD_TIMEOUT=30s", "npm_config_audit=false")
	return u
}

// command returns a shell that runs script in a process group of its own.
func (u *user) command(script string) *exec.Cmd {
	ctx, cancel := context.WithTimeout(u.t.Context(), commandTimeout)
	u.t.Cleanup(cancel)
	cmd := exec.CommandContext(ctx, "/bin/sh", "-ec", script)
	cmd.Dir, cmd.Env, cmd.SysProcAttr = u.project, u.env, &syscall.SysProcAttr{Setpgid: true}
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
	return cmd
}

// run runs a script, which must succeed, and returns its output.
func (u *user) run(script string) string {
	u.t.Helper()
	out, err := u.command(script).CombinedOutput()
	if err != nil {
		u.t.Fatalf("%s: %v\n%s", script, err, out)
	}
	return string(out)
}

// wantFailure runs a script, which must fail and print want.
func (u *user) wantFailure(script, want string) {
	u.t.Helper()
	if out, err := u.command(script).CombinedOutput(); err == nil || !strings.Contains(string(out), want) {
		u.t.Errorf("%s ended with %v, want a failure that says %q:\n%s", script, err, want, out)
	}
}

// wantNoNodeLeft waits until every development node has removed its directory, which it does last.
func (u *user) wantNoNodeLeft() {
	u.t.Helper()
	waitUntil(u.t, "all nodes have stopped and cleaned up", func() bool {
		left, err := filepath.Glob(u.temp + "/tkcoord-dev-*")
		return err == nil && len(left) == 0
	})
}

// followQuickstart starts the quickstart's cluster with program, runs check against it, and presses Ctrl-C.
func (u *user) followQuickstart(program, check string) {
	u.t.Helper()
	dev := u.command("exec " + program + " dev --policies policies.yaml --base-port 0")
	dev.Stderr = os.Stderr
	stdout, err := dev.StdoutPipe()
	if err != nil {
		u.t.Fatal(err)
	}
	if err := dev.Start(); err != nil {
		u.t.Fatal(err)
	}
	url := ""
	for lines := bufio.NewScanner(stdout); lines.Scan() && !strings.HasPrefix(lines.Text(), "ready "); {
		if rest, ok := strings.CutPrefix(lines.Text(), "api "); ok {
			url = rest
		}
	}
	if url == "" {
		u.t.Fatalf("tkcoord dev has ended: %v", dev.Wait())
	}
	const want = "allowed, remaining: 1\nallowed, remaining: 0\ndenied: LIMIT\n"
	if got := u.run("TKCOORD_URLS=" + url + " " + check); got != want {
		u.t.Errorf("%s prints\n%swant\n%s", check, got, want)
	}
	if err := syscall.Kill(-dev.Process.Pid, syscall.SIGINT); err != nil {
		u.t.Fatal(err)
	}
	rest, _ := io.ReadAll(stdout) // The pipe stays open until the program has exited.
	_ = dev.Wait()                // npx reports the signal, whatever the program does.
	if !strings.Contains(string(rest), "stopping") {
		u.t.Errorf("after Ctrl-C, tkcoord dev says %q", rest)
	}
	u.wantNoNodeLeft()
}

// A user without Go follows the page on installing, and then runs the quickstart and unit tests.
func TestInstall(t *testing.T) {
	requireRelease(t, "python3", "node", "npm", "npx")
	var blocks []string
	for _, match := range installBlock.FindAllStringSubmatch(readText(t, "../../docs/install.md"), -1) {
		blocks = append(blocks, strings.ReplaceAll(match[1], "linux-amd64", "linux-"+runtime.GOARCH))
	}
	if len(blocks) < 3 {
		t.Fatalf("found the blocks %q, want one for Python, one for Node.js and one for the archive", blocks)
	}
	t.Run("python", func(t *testing.T) { installForPython(newUser(t), blocks[0]) })
	t.Run("node", func(t *testing.T) { installForNode(newUser(t), blocks[1]) })
	t.Run("others", func(t *testing.T) {
		for _, block := range blocks[2:] {
			newUser(t).run(block + "tkcoord version")
		}
	})
}

// installForPython runs the block that installs the packages. The later commands do not activate the virtual environment.
func installForPython(u *user, block string) {
	u.run(block + "pip install pytest")
	u.followQuickstart("venv/bin/tkcoord", "venv/bin/python check.py")
	u.run("venv/bin/pytest")
	u.wantFailure("venv/bin/python killed.py", "started")
	u.wantNoNodeLeft()

	u.run("venv/bin/pip uninstall --yes tkcoord-bin")
	u.wantFailure("venv/bin/pytest", "pip install --no-index --find-links DIRECTORY tkcoord-bin")
	u.run("venv/bin/pip install --no-index --find-links ~/tkcoord-release --target other tkcoord-bin; PYTHONPATH=other venv/bin/pytest")
	u.run(`venv/bin/pip install --no-index --find-links ~/tkcoord-release "tkcoord[bin]"; venv/bin/pytest`)
}

// installForNode runs the block that installs the packages. The test runners start without npx, which would put
// the program on the PATH.
func installForNode(u *user, block string) {
	u.run("npm init --yes\n" + block + "npm install --save-dev --ignore-scripts jest@30.5.2 vitest@3.2.4")
	u.followQuickstart("npx tkcoord", "node check.mjs")
	u.run("node --test node.test.mjs")
	u.run("node_modules/.bin/jest jest.test.js")
	u.run("node_modules/.bin/vitest run vitest.test.mjs")
	u.run("node unclosed.cjs")
	u.wantFailure("node unclosed.cjs killed", "started")
	u.wantNoNodeLeft()

	u.run("npm uninstall tkcoord-bin")
	u.wantFailure("node --test node.test.mjs", "npm install --save-optional DIRECTORY/tkcoord-bin-")
}
