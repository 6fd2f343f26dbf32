package cli

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/tkcoord/tkcoord/internal/testing/debs"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
)

// A program is a block that keeps running, as it would in a terminal of its own.
type program struct {
	cmd   *exec.Cmd
	text  string     // the block, as the page has it
	ended chan error // receives the result of cmd.Wait
}

// keepRunning waits until the program that b has started is ready, and leaves it running.
func (r *reader) keepRunning(b *block, cmd *exec.Cmd, out *output) error {
	p := program{cmd, b.text, make(chan error, 1)}
	go func() { p.ended <- cmd.Wait() }()
	r.running = append(r.running, p)
	for deadline := time.Now().Add(blockTimeout); ; time.Sleep(10 * time.Millisecond) {
		hasEnded := len(p.ended) > 0 // It is read first, so that the output of an ended program is complete.
		r.output = out.String()
		if strings.Contains(r.output, b.says) && r.listens(b.answers) {
			return nil
		}
		if hasEnded || time.Now().After(deadline) {
			return fmt.Errorf("%s: it did not say %q and answer at %q (it has ended: %t):\n%s", b, b.says, b.answers, hasEnded, r.output)
		}
	}
}

// provide puts a third-party program on the reader's PATH, or skips the test.
func (r *reader) provide(name string) {
	if name == "nginx" { // Installing the package would start a server.
		dir, err := debs.Get(r.t.Context(), name)
		if err != nil {
			testenv.SkipMissing(r.t, name, err)
		}
		r.write("bin/nginx", fmt.Sprintf("#!/bin/sh\nexec %q \"$@\"\n", filepath.Join(dir, "usr/sbin/nginx")), 0o755)
		return
	}
	if _, err := exec.LookPath(name); err != nil {
		testenv.SkipMissing(r.t, name, err)
	}
	// The pages install the client packages from a clone in ~/tkcoord, and building them writes to it.
	clone := exec.CommandContext(r.t.Context(), "sh", "-c", `mkdir -p "$0" && git ls-files clients | xargs cp --parents -t "$0"`,
		filepath.Join(r.dir, "tkcoord"))
	clone.Dir = "../../../.."
	if output, err := clone.CombinedOutput(); err != nil {
		r.t.Fatalf("cannot copy the client packages: %v\n%s", err, output)
	}
	// The reader has a home directory of its own, but must use this machine's package mirrors.
	for _, settings := range []string{".npmrc", ".config/pip/pip.conf", ".pip/pip.conf"} {
		text, err := os.ReadFile(filepath.Join(os.Getenv("HOME"), settings))
		if err == nil {
			r.write(settings, string(text), 0o600)
		}
	}
}

// stopProgram stops the program that the directive "stops" of b names.
func (r *reader) stopProgram(b *block) error {
	i := slices.IndexFunc(r.running, func(p program) bool { return strings.Contains(p.text, b.stops) })
	if i < 0 {
		return fmt.Errorf("%s: no running block contains %q", b, b.stops)
	}
	p := r.running[i]
	r.running = slices.Delete(r.running, i, i+1)
	r.terminate(p)
	return nil
}

// stop terminates the nodes and the programs that still run.
func (r *reader) stop() {
	r.stopNodes()
	for _, p := range slices.Backward(r.running) {
		r.terminate(p)
	}
}

// terminate ends a program, and checks that it exits cleanly if it is one of ours. tkcoord gets
// Ctrl-C, and other programs get SIGTERM, as they would from a service manager.
func (r *reader) terminate(p program) {
	isExample := strings.Contains(p.text, "go run ./examples/")
	isCommand := strings.Contains(p.text, "tkcoord ") && !isExample
	signal := syscall.SIGTERM
	if isCommand || strings.Contains(p.text, "/celery ") { // Celery can hang if its pool's processes get a SIGTERM too.
		signal = syscall.SIGINT
	}
	if len(p.ended) == 0 {
		_ = syscall.Kill(-p.cmd.Process.Pid, signal) // Wait reports the result
	}
	within(r.t, "a program ends after its signal: "+p.text, func() bool { return len(p.ended) > 0 })
	if err := <-p.ended; err != nil && (isExample || isCommand) {
		r.t.Errorf("%safter the signal %q: %v", p.text, signal, err)
	}
}
