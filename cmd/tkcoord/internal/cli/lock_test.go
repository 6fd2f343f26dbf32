package cli

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/edge"
)

const lockPolicies = `version: 2
policies:
  deploy: { concurrency: { limit: 1 } }
  jobs:   { concurrency: { limit: 3 } }
  locks:  { concurrency: { limit: 1, perKey: true } }
  api:    { strategy: gcra, limit: 5, period: 1s }
`

func (c *realCluster) addresses() string {
	var all []string
	for _, m := range c.members {
		all = append(all, m.addresses().GRPC)
	}
	return strings.Join(all, ",")
}

// A locked is a `tkcoord lock` in a process of its own.
type locked struct {
	*exec.Cmd
	out   *output // stdout and stderr, including the command's
	ended chan struct{}
}

// lockCommand returns a `tkcoord lock` in a session of its own, without a terminal. The command cannot run
// inside the test's process, because it starts its own executable again and adopts orphans.
func lockCommand(addresses string, args ...string) *exec.Cmd {
	cmd := exec.Command(os.Args[0], append([]string{"lock", "--addr", addresses, "--timeout", testTimeout.String()}, args...)...)
	cmd.Env = append(os.Environ(), asProgram+"=1")
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
	return cmd
}

func startLock(t *testing.T, c *realCluster, args ...string) *locked {
	t.Helper()
	return startLocked(t, lockCommand(c.addresses(), args...))
}

func startLocked(t *testing.T, cmd *exec.Cmd) *locked {
	t.Helper()
	l := &locked{cmd, &output{}, make(chan struct{})}
	if l.Stdout == nil {
		l.Stdout, l.Stderr = l.out, l.out
	}
	l.WaitDelay = time.Second
	if err := l.Start(); err != nil {
		t.Fatal(err)
	}
	go func() {
		_ = l.Wait() // ProcessState has the result
		close(l.ended)
	}()
	t.Cleanup(func() {
		_ = l.Process.Kill() // it may have exited
		<-l.ended
		if t.Failed() {
			t.Logf("%v said:\n%s", cmd.Args[1:], l.out)
		}
	})
	return l
}

func (l *locked) says(t *testing.T, text string) {
	t.Helper()
	within(t, fmt.Sprintf("a lock says %q", text), func() bool { return strings.Contains(l.out.String(), text) })
}

// number waits until the command has printed a line name=NUMBER, and returns the number.
func (l *locked) number(t *testing.T, name string) int {
	t.Helper()
	line := regexp.MustCompile(name + `=(\d+)\r?\n`)
	within(t, "the command prints "+name, func() bool { return line.MatchString(l.out.String()) })
	n, err := strconv.Atoi(line.FindStringSubmatch(l.out.String())[1])
	if err != nil {
		t.Fatal(err)
	}
	return n
}

// sendSignal sends a signal to a process, or to a process group if pid is negative.
func sendSignal(t *testing.T, pid int, s syscall.Signal) {
	t.Helper()
	if err := syscall.Kill(pid, s); err != nil {
		t.Fatalf("send %v to %d: %v", s, pid, err)
	}
}

func (l *locked) exits(t *testing.T, code int) {
	t.Helper()
	select {
	case <-l.ended:
	case <-time.After(testTimeout):
		_ = l.Process.Signal(syscall.SIGQUIT) // The program prints its goroutines, which tell a hang from a slow machine.
		select {
		case <-l.ended:
		case <-time.After(testTimeout):
		}
		t.Fatalf("the program did not end within %v", testTimeout)
	}
	if got := l.ProcessState.ExitCode(); got != code {
		t.Errorf("exit code %d, want %d; it said:\n%s", got, code, l.out)
	}
}

func TestLock(t *testing.T) {
	t.Parallel()
	c := startReal(t, 1, lockPolicies)
	lock := func(args ...string) result {
		t.Helper()
		var stdout, stderr strings.Builder
		cmd := lockCommand(c.addresses(), args...)
		cmd.Stdout, cmd.Stderr = &stdout, &stderr
		if err := cmd.Run(); cmd.ProcessState == nil {
			t.Fatal(err)
		}
		return result{cmd.ProcessState.ExitCode(), stdout.String(), stderr.String()}
	}
	t.Run("the token is in the environment, and grows", func(t *testing.T) {
		var last uint64
		for range 3 {
			r := lock("deploy", "--", "sh", "-c", "echo $"+lockTokenVariable)
			token, err := strconv.ParseUint(strings.TrimSpace(r.stdout), 10, 64)
			if r.code != exitDone || err != nil || token <= last {
				t.Fatalf("%+v: token %d after %d, %v", r, token, last, err)
			}
			last = token
		}
	})
	t.Run("exit codes", func(t *testing.T) {
		for _, tt := range []struct {
			args string
			code int
			want string // of stderr
		}{
			{"deploy -- false", 1, ""},
			{"deploy -- sh -c exit\t7", 7, ""},
			{"deploy -- sh -c kill\t-9\t$$", exitSignal + 9, ""},
			{"locks --key a -- true", exitDone, ""},
			{"jobs -n 3 -- true", exitDone, ""},
			{"deploy -- no-such-program", exitNotFound, `tkcoord: lock: .*not found.*`},
			{"depoy -- true", exitLockFailed, `tkcoord: lock: unknown policy "depoy"; policies with permits: "deploy", "jobs", "locks"`},
			{"api -- true", exitLockFailed, `tkcoord: lock: policy "api" has no permits; .*`},
			{"jobs -n 4 -- true", exitLockFailed, `tkcoord: lock: n: got 4, want at most 3.*`},
			{"deploy --key a -- true", exitLockFailed, `tkcoord: lock: key: got "a", want none.*perKey.*`},
			{"deploy --kill-after -1s -- true", exitUsage, `tkcoord: lock: --kill-after: got -1s, .*`},
			{"deploy true", exitUsage, `tkcoord: lock: want POLICY -- COMMAND, .*`},
		} {
			args := strings.Fields(tt.args)
			if before, script, ok := strings.Cut(tt.args, "sh -c "); ok {
				args = append(strings.Fields(before), "sh", "-c", strings.ReplaceAll(script, "\t", " "))
			}
			want := tt.want
			if want != "" {
				want += "\n"
			}
			lock(args...).wants(t, tt.code, want)
		}
	})
	t.Run("waiting", func(t *testing.T) {
		first := startLock(t, c, "deploy", "--", "sh", "-c", "echo started; exec sleep 60")
		first.says(t, "started")
		if r := lock("deploy", "--wait", "0s", "--", "true"); r.code != exitLockTimeout {
			t.Errorf("%+v: want exit code %d", r, exitLockTimeout)
		}
		lock("locks", "--key", "free", "--wait", "1ns", "--", "true").wants(t, exitDone, "")
		lock("deploy", "--wait", "1ns", "--", "true").wants(t, exitLockTimeout, "tkcoord: lock: deploy was not free within 1ns\n")
		second := startLock(t, c, "deploy", "--", "echo", "second")
		second.says(t, "waiting for deploy, held by ")
		if err := second.Process.Signal(syscall.SIGINT); err != nil {
			t.Fatal(err)
		}
		second.exits(t, exitLockFailed)
		third := startLock(t, c, "deploy", "--wait", "1h", "--", "echo", "third")
		// No waiter is ahead of the third, because the second left no ticket behind.
		third.says(t, "waiting for deploy, held by ")
		if strings.Contains(third.out.String(), "ahead in the queue") {
			t.Errorf("it waits for one who is gone: %s", third.out)
		}
		if err := first.Process.Signal(syscall.SIGTERM); err != nil { // forwarded to sleep
			t.Fatal(err)
		}
		first.exits(t, exitSignal+int(syscall.SIGTERM))
		third.says(t, "third")
		third.exits(t, exitDone)
	})
}

// A holder is suspended for longer than its TTL, and then writes to the protected resource. The
// resource has seen the next holder's token, and rejects the write.
func TestFencing(t *testing.T) {
	t.Parallel()
	c := startReal(t, 1, lockPolicies)
	dir := t.TempDir()
	fenced, db, wait := filepath.Join(dir, "fenced"), filepath.Join(dir, "state.db"), filepath.Join(dir, "go-on")
	if out, err := exec.Command("go", "build", "-ldflags=-s", "-buildvcs=false", "-o", fenced, "../../../../examples/fenced").
		CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	paused := startLock(t, c, "deploy", "--ttl", "4s", "--", "sh", "-c",
		fmt.Sprintf("echo supervisor=$PPID; until [ -e %s ]; do sleep 0.02; done; %s %s old; echo ended with $?", wait, fenced, db))
	supervisor := paused.number(t, "supervisor")
	sendSignal(t, paused.Process.Pid, syscall.SIGSTOP)
	within(t, "the frontend is stopped", func() bool { // Until then it would resume the supervisor.
		var status syscall.WaitStatus
		pid, _ := syscall.Wait4(paused.Process.Pid, &status, syscall.WUNTRACED|syscall.WNOHANG, nil)
		return pid > 0
	})
	// NB: the command keeps running, unaware that the lock is lost.
	sendSignal(t, supervisor, syscall.SIGSTOP)
	t.Cleanup(func() { _ = syscall.Kill(supervisor, syscall.SIGCONT) }) // it has exited unless the test failed
	next := startLock(t, c, "deploy", "--", fenced, db, "new")
	next.exits(t, exitDone)
	if err := os.WriteFile(wait, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	paused.says(t, "old is refused: its lock was lost, and new was deployed since")
	paused.says(t, "ended with 1")
	if err := paused.Process.Signal(syscall.SIGCONT); err != nil {
		t.Fatal(err)
	}
	// The exit code is 123 or 0, because the command may exit before the supervisor notices the
	// loss.
	<-paused.ended
}

// A waiter that loses the cluster gives up after --ttl, not after --timeout, and says so.
func TestLockWaiterLosesCluster(t *testing.T) {
	t.Parallel()
	c := startReal(t, 1, lockPolicies)
	startLock(t, c, "deploy", "--ttl", "30s", "--", "sh", "-c", "echo held; exec sleep 120").says(t, "held")
	waiter := startLock(t, c, "deploy", "--ttl", "2s", "--", "true")
	waiter.says(t, "waiting for deploy")
	if err := c.kill(c.members[0]); err != nil {
		t.Fatal(err)
	}
	waiter.exits(t, exitLockFailed)
	if want := "tkcoord: lock: no answer in 2s (" + leaderHint + ")\n"; !strings.HasSuffix(waiter.out.String(), want) {
		t.Errorf("got %q, want it to end with %q", waiter.out, want)
	}
}

// Waiters are served in order, even if the leader is killed while they wait.
func TestQueueOutlivesLeader(t *testing.T) {
	t.Parallel()
	c := startReal(t, 3, lockPolicies)
	cfg := edge.DefaultConfig()
	cfg.Addresses, cfg.Logger, cfg.UnavailableAfter, cfg.CloseTimeout = strings.Split(c.addresses(), ","), textLog(c.log),
		testTimeout, testTimeout
	open := func() *edge.Edge {
		e, err := edge.Open(t.Context(), cfg)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { e.Close() })
		cfg.EdgeID += "+"
		return e
	}
	const ttl = 30 * time.Second // NB: on a busy machine renewals are late
	s, err := open().Semaphore("deploy", edge.SemaphoreOptions{TTL: ttl})
	if err != nil {
		t.Fatal(err)
	}
	held, err := s.Acquire(t.Context(), "", 1)
	if err != nil {
		t.Fatal(err)
	}
	const waiters = 5
	order := make(chan int, waiters)
	for i := range waiters {
		var first atomic.Pointer[edge.Queue] // the first position that the waiter is told
		s, err := open().Semaphore("deploy", edge.SemaphoreOptions{TTL: ttl, Waiting: func(q edge.Queue) { first.CompareAndSwap(nil, &q) }})
		if err != nil {
			t.Fatal(err)
		}
		go func() {
			p, err := s.Acquire(context.Background(), "", 1)
			if err != nil {
				t.Errorf("waiter %d: %v", i, err)
				order <- -1
				return
			}
			if held.Held() {
				t.Errorf("waiter %d has the lock, and so has the first", i)
			}
			order <- i
			p.Release()
		}()
		within(t, "the next one waits", func() bool { return first.Load() != nil })
		if ahead := first.Load().Ahead; ahead != int64(i) {
			t.Fatalf("waiter %d is told that %d are ahead of it", i, ahead)
		}
	}
	if err := c.kill(c.awaitLeader()); err != nil {
		t.Fatal(err)
	}
	held.Release()
	if !errors.Is(context.Cause(held.Context()), edge.ErrReleased) {
		t.Errorf("the permit ended with %v", context.Cause(held.Context()))
	}
	for i := range waiters {
		select {
		case got := <-order:
			if got != i {
				t.Fatalf("waiter %d was served in the place of %d", got, i)
			}
		case <-time.After(testTimeout):
			t.Fatalf("waiter %d was not served", i)
		}
	}
}

// An operator finds the token of a stuck holder and revokes it. The holder's command ends, and the waiter gets the lock.
func TestRevokeALock(t *testing.T) {
	t.Parallel()
	c := startReal(t, 1, lockPolicies)
	stuck := startLock(t, c, "locks", "--key", "ann", "--", "sh", "-c", "echo token=$"+lockTokenVariable+"; sleep 600")
	token := fmt.Sprint(stuck.number(t, "token"))
	waiter := startLock(t, c, "locks", "--key", "ann", "--", "true")
	waiter.says(t, "waiting for locks/ann")
	if status := c.on("policy", "status", "locks", "ann").stdout; !strings.Contains(status, "holds, token "+token) {
		t.Errorf("the status lacks the token %s:\n%s", token, status)
	}
	c.on("policy", "revoke", "locks", "web-1", "--yes").wants(t, exitUsage, `(?s).*shares and waiters cannot be revoked.*`)
	c.on("policy", "revoke", "deploy", token, "--yes").wants(t, exitFailed, `(?s).*no permits and no slot are held under this token.*`)
	c.on("policy", "revoke", "locks", token, "--yes").wants(t, exitDone, "")
	stuck.exits(t, exitLockLost)
	stuck.says(t, "an operator has revoked them")
	waiter.exits(t, exitDone)
	audit := c.on("audit", "--action", "locks ann").stdout
	if !strings.Contains(audit, "policy revoke") || !strings.Contains(audit, token) {
		t.Errorf("the audit log has:\n%s", audit)
	}
}
