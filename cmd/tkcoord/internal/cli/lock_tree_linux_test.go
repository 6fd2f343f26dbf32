package cli

import (
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"
)

// signalIgnoringScript starts three workers that ignore all signals that they can: a child, a grandchild, and a
// daemon that forks twice into a session of its own. Each prints its pid. The script then waits for them, or
// with the argument "exit" exits with 7 when its input is closed.
const signalIgnoringScript = `
worker='trap "" TERM INT HUP QUIT; echo $0=$$; exec sleep 60'
ulimit -c 0
echo supervisor=$PPID
trap 'exit 9' INT
sh -c "$worker" child &
(sh -c "$worker" nested; true) &
(setsid sh -c "$worker" daemon &)
if [ "$1" = exit ]; then
	read line
	exit 7
fi
wait
`

func needPrograms(t *testing.T, names ...string) {
	t.Helper()
	for _, name := range names {
		if _, err := exec.LookPath(name); err != nil {
			t.Skip(err)
		}
	}
}

// stubbornWorkers waits until the workers of signalIgnoringScript run, and returns their pids.
func (l *locked) stubbornWorkers(t *testing.T) []int {
	t.Helper()
	return []int{l.number(t, "child"), l.number(t, "daemon"), l.number(t, "nested")}
}

// startNextHolder queues for a key with a command that fails if one of the processes exists.
func startNextHolder(t *testing.T, c *realCluster, key string, pids []int) *locked {
	t.Helper()
	list := strings.Trim(fmt.Sprint(pids), "[]")
	script := "for pid in " + list + "; do if [ -e /proc/$pid ]; then echo $pid still runs; exit 1; fi; done"
	return startLock(t, c, "locks", "--key", key, "--", "sh", "-c", script)
}

func wantGone(t *testing.T, pids []int) {
	t.Helper()
	for _, pid := range pids {
		if err := syscall.Kill(pid, 0); !errors.Is(err, syscall.ESRCH) {
			t.Errorf("process %d of the command still exists", pid)
		}
	}
}

// runsUnderNohup is true if the processes that the tests start may ignore SIGHUP. It is read before any test runs. Once a test has
// handled that signal, signal.Ignored reports false, even though the signal is ignored again afterwards.
var runsUnderNohup = signal.Ignored(syscall.SIGHUP)

func TestLockEndsProcessTreeBeforeRelease(t *testing.T) {
	t.Parallel()
	needPrograms(t, "setsid")
	c := startReal(t, 1, lockPolicies)
	const killed = -1
	for _, tt := range []struct {
		name     string
		signal   syscall.Signal // 0 lets the command exit
		group    bool           // the signal goes to the whole process group
		wantCode int
	}{
		{"command exits", 0, false, 7},
		{"SIGTERM", syscall.SIGTERM, false, exitSignal + int(syscall.SIGTERM)},
		{"SIGINT", syscall.SIGINT, false, 9},
		{"SIGHUP", syscall.SIGHUP, false, exitSignal + int(syscall.SIGHUP)},
		{"SIGQUIT", syscall.SIGQUIT, false, exitSignal + int(syscall.SIGQUIT)},
		{"SIGKILL", syscall.SIGKILL, false, killed},
		{"SIGKILL to the group", syscall.SIGKILL, true, killed},
	} {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			if tt.signal == syscall.SIGHUP && runsUnderNohup {
				t.Skip("the test runs under nohup")
			}
			mode := "wait"
			if tt.signal == 0 {
				mode = "exit"
			}
			cmd := lockCommand(c.addresses(), "locks", "--key", tt.name, "--ttl", "30s", "--kill-after", "200ms",
				"--", "sh", "-c", signalIgnoringScript, "sh", mode)
			input, err := cmd.StdinPipe()
			if err != nil {
				t.Fatal(err)
			}
			holder := startLocked(t, cmd)
			next := startNextHolder(t, c, tt.name, holder.stubbornWorkers(t))
			next.says(t, "waiting for")
			if tt.group {
				sendSignal(t, -holder.Process.Pid, tt.signal)
			} else {
				sendSignal(t, holder.Process.Pid, tt.signal)
			}
			_ = input.Close() // Wait may have closed it
			next.exits(t, exitDone)
			holder.exits(t, tt.wantCode)
		})
	}
	t.Run("SIGKILL to the supervisor", func(t *testing.T) {
		t.Parallel()
		holder := startLock(t, c, "locks", "--key", t.Name(), "--ttl", "30s", "--", "sh", "-c", signalIgnoringScript)
		workers := holder.stubbornWorkers(t)
		sendSignal(t, holder.number(t, "supervisor"), syscall.SIGKILL)
		holder.exits(t, exitLockLost)
		wantGone(t, workers)
	})
	t.Run("SIGSTOP to the supervisor", func(t *testing.T) {
		t.Parallel()
		holder := startLock(t, c, "locks", "--key", t.Name(), "--ttl", "30s", "--", "sh", "-c", "kill -STOP $PPID; exit 7")
		holder.exits(t, 7)
	})
}

func TestLockEndsProcessTreeAfterTTL(t *testing.T) {
	t.Parallel()
	needPrograms(t, "setsid")
	start := func(t *testing.T) (*realCluster, *locked, []int) {
		t.Parallel()
		c := startReal(t, 1, lockPolicies)
		holder := startLock(t, c, "locks", "--key", "k", "--ttl", "3s", "--kill-after", "1h", "--", "sh", "-c", signalIgnoringScript)
		return c, holder, holder.stubbornWorkers(t)
	}
	t.Run("the permit is lost", func(t *testing.T) {
		c, holder, workers := start(t)
		c.on("policy", "delete", "locks", "--yes").wants(t, exitDone, "")
		holder.exits(t, exitLockLost)
		holder.says(t, "the command was ended: the permits are lost")
		wantGone(t, workers)
	})
	t.Run("SIGSTOP without a terminal", func(t *testing.T) {
		c, holder, workers := start(t)
		sendSignal(t, holder.Process.Pid, syscall.SIGSTOP)
		startNextHolder(t, c, "k", workers).exits(t, exitDone)
		sendSignal(t, holder.Process.Pid, syscall.SIGCONT)
		holder.exits(t, exitLockLost)
	})
}

func TestLockWaiterLeavesQueueOnSignal(t *testing.T) {
	t.Parallel()
	c := startReal(t, 1, lockPolicies)
	holder := startLock(t, c, "deploy", "--ttl", "30s", "--", "sh", "-c", "echo started; exec sleep 600")
	holder.says(t, "started")
	for _, s := range []syscall.Signal{syscall.SIGHUP, syscall.SIGQUIT, syscall.SIGTERM} {
		if s == syscall.SIGHUP && runsUnderNohup {
			continue
		}
		waiter := startLock(t, c, "deploy", "--ttl", "30s", "--", "true")
		waiter.says(t, "waiting for")
		sendSignal(t, waiter.Process.Pid, s)
		waiter.exits(t, exitLockFailed)
	}
	sendSignal(t, holder.Process.Pid, syscall.SIGTERM)
	holder.exits(t, exitSignal+int(syscall.SIGTERM))
	startLock(t, c, "deploy", "--wait", "0s", "--", "true").exits(t, exitDone)
}

// The command gets the descriptors of its caller and no others, and still ignores SIGHUP under nohup.
func TestLockedCommandInheritsFromCaller(t *testing.T) {
	t.Parallel()
	needPrograms(t, "nohup")
	c := startReal(t, 1, lockPolicies)
	outputOf := func(args ...string) string {
		args = append(args, "sh", "-c", `kill -HUP $$; echo descriptor >&3; ls /proc/self/fd`)
		cmd := exec.Command("sh", append([]string{"-c", `exec nohup "$@" 3>&1`, "sh"}, args...)...)
		cmd.Env = append(os.Environ(), asProgram+"=1")
		l := startLocked(t, cmd)
		l.exits(t, exitDone)
		return l.out.String()
	}
	if got, want := outputOf(lockCommand(c.addresses(), "deploy", "--").Args...), outputOf(); got != want {
		t.Errorf("the command printed %q under the lock, and %q without it", got, want)
	}
}

// A pty is a program that runs as the session leader of a pseudoterminal.
type pty struct {
	*locked
	master *os.File
}

func startOnPty(t *testing.T, cmd *exec.Cmd) *pty {
	t.Helper()
	master, err := os.OpenFile("/dev/ptmx", os.O_RDWR|syscall.O_NOCTTY, 0)
	if err != nil {
		t.Skip(err)
	}
	number, err := unix.IoctlGetUint32(int(master.Fd()), unix.TIOCGPTN)
	if err := errors.Join(err, unix.IoctlSetPointerInt(int(master.Fd()), unix.TIOCSPTLCK, 0)); err != nil {
		t.Fatal(err)
	}
	slave, err := os.OpenFile(fmt.Sprint("/dev/pts/", number), os.O_RDWR|syscall.O_NOCTTY, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer slave.Close()
	cmd.Stdin, cmd.Stdout, cmd.Stderr = slave, slave, slave
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true, Setctty: true}
	p := &pty{startLocked(t, cmd), master}
	go func() {
		defer master.Close()
		_, _ = io.Copy(p.out, master) // ends with EIO when the last process has closed the terminal
	}()
	return p
}

func (p *pty) types(t *testing.T, keys string) {
	t.Helper()
	if _, err := p.master.WriteString(keys); err != nil {
		t.Fatal(err)
	}
}

// detachedSupervisor waits until the supervisor has left the terminal's session, and returns its pid.
func (p *pty) detachedSupervisor(t *testing.T) int {
	t.Helper()
	pid := p.number(t, "supervisor")
	within(t, "the supervisor leaves the session", func() bool {
		session, err := unix.Getsid(pid)
		return err == nil && session == pid
	})
	return pid
}

// echoScript prints each line of its input, until a line is "quit".
const echoScript = `echo supervisor=$PPID; while read line; do echo "got $line"; [ "$line" = quit ] && exit 7; done`

const ctrlC, ctrlZ = "\x03", "\x1a"

func TestLockOnTerminal(t *testing.T) {
	t.Parallel()
	needPrograms(t, "bash")
	c := startReal(t, 1, lockPolicies)
	// startShell starts an interactive shell, in which $LOCK runs a script under the lock with the test's name.
	startShell := func(t *testing.T, script string) *pty {
		t.Parallel()
		dir := t.TempDir()
		if err := os.WriteFile(filepath.Join(dir, "script"), []byte(script), 0o600); err != nil {
			t.Fatal(err)
		}
		lock := lockCommand(c.addresses(), "locks", "--key", t.Name(), "--ttl", "30s", "--kill-after", "100ms", "--", "sh", dir+"/script")
		cmd := exec.Command("bash", "--norc", "--noediting", "-i")
		cmd.Env = append(lock.Env, "LOCK="+strings.Join(lock.Args, " "), "HISTFILE=", "LC_ALL=C")
		return startOnPty(t, cmd)
	}
	tryLock := func(t *testing.T, wantCode int) {
		t.Helper()
		startLock(t, c, "locks", "--key", t.Name(), "--wait", "0s", "--", "true").exits(t, wantCode)
	}
	t.Run("input, Ctrl-Z and fg", func(t *testing.T) {
		shell := startShell(t, echoScript)
		shell.types(t, "$LOCK\n")
		shell.detachedSupervisor(t)
		shell.types(t, "one\n")
		shell.says(t, "got one")
		shell.types(t, ctrlZ)
		shell.says(t, "Stopped")
		tryLock(t, exitLockTimeout)
		shell.types(t, "fg; echo code=$?\nquit\n")
		if code := shell.number(t, "code"); code != 7 {
			t.Errorf("exit code %d, want 7", code)
		}
		tryLock(t, exitDone)
	})
	t.Run("Ctrl-C", func(t *testing.T) {
		needPrograms(t, "setsid")
		shell := startShell(t, signalIgnoringScript)
		shell.types(t, "$LOCK; echo code=$?\n")
		workers := shell.stubbornWorkers(t)
		shell.types(t, ctrlC)
		if code := shell.number(t, "code"); code != 9 {
			t.Errorf("exit code %d, want 9", code)
		}
		wantGone(t, workers)
		tryLock(t, exitDone)
	})
	t.Run("Ctrl-C that the command handles", func(t *testing.T) {
		shell := startShell(t, `n=0; trap 'n=$((n+1)); echo interrupted' INT; trap 'exit $n' USR1
			echo supervisor=$PPID; while :; do sleep 0.02; done`)
		shell.types(t, "$LOCK; echo code=$?\n")
		supervisor := shell.detachedSupervisor(t)
		shell.types(t, ctrlC)
		shell.says(t, "interrupted")
		tryLock(t, exitLockTimeout)
		sendSignal(t, supervisor, syscall.SIGUSR1)
		if n := shell.number(t, "code"); n != 1 {
			t.Errorf("the command got SIGINT %d times, want once", n)
		}
	})
	t.Run("pipeline whose other command reads the terminal", func(t *testing.T) {
		shell := startShell(t, `echo ready >&2; read line; echo "got $line"`)
		shell.types(t, "head -n 1 | $LOCK | tr a-z A-Z\n")
		shell.says(t, "ready")
		shell.types(t, "one\n")
		shell.says(t, "GOT ONE")
	})
	t.Run("Ctrl-Z without a shell is ignored", func(t *testing.T) {
		t.Parallel()
		l := startOnPty(t, lockCommand(c.addresses(), "locks", "--key", t.Name(), "--ttl", "30s", "--", "sh", "-c", echoScript))
		l.detachedSupervisor(t)
		l.types(t, ctrlZ+"quit\n")
		l.exits(t, 7)
	})
}
