package cli

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"sync"
	"time"

	"github.com/spf13/cobra"
	"github.com/tkcoord/tkcoord/edge"
	"google.golang.org/grpc/status"
)

// Exit codes of tkcoord lock, in addition to those of the command that it runs. They are modeled on
// those of timeout(1).
const (
	exitLockLost    = 123 // the permit was lost, and the command was terminated
	exitLockTimeout = 124 // --wait expired, and the command did not run
	exitLockFailed  = 125 // the command did not run for another reason
	exitCannotRun   = 126
	exitNotFound    = 127
	exitSignal      = 128 // plus the number of the signal that ended the command
)

// lockFlags are the flags of tkcoord lock.
type lockFlags struct {
	key     string
	permits int64
	ttl     time.Duration
	wait    time.Duration // negative means no timeout

	killAfter time.Duration // between SIGTERM and SIGKILL
}

func newLockCommand(a *cli) *cobra.Command {
	flags := lockFlags{permits: 1, ttl: 10 * time.Second, wait: -1, killAfter: 5 * time.Second}
	cmd := &cobra.Command{
		Use:     "lock POLICY -- COMMAND [ARGUMENT...]",
		GroupID: groupPolicies,
		Short:   "Run a command under a distributed lock or semaphore",
		Long: `Wait for a permit of a concurrency policy, run COMMAND, and release the permit.
A policy with a limit of 1 is a lock. Waiters are served in order of arrival,
across all machines.

COMMAND receives a fencing token in ` + lockTokenVariable + `. The token is larger than
that of every earlier holder. A resource that COMMAND changes should reject
tokens that are smaller than the largest one it has seen.

The permit is held until COMMAND and all processes that it started have exited.
Processes that COMMAND leaves behind get SIGTERM, and SIGKILL after
--kill-after. SIGTERM to tkcoord lock ends all of them in the same way. SIGINT,
SIGHUP and SIGQUIT are passed on to all of them. If the permit is revoked, or
lost because no node answered in time, or tkcoord lock is killed, SIGKILL
follows SIGTERM after a sixteenth of --ttl. A job that is suspended with Ctrl-Z
keeps its permit. On macOS, a process that detaches from COMMAND quickly can be
missed.

The exit code is that of COMMAND, or 128 plus the number of the signal that
terminated it, or one of these:

  123  the permit was lost, and COMMAND was terminated
  124  --wait expired before a permit was available
  125  COMMAND did not run for another reason
  126  COMMAND could not be started
  127  COMMAND was not found`,
		Example: `  tkcoord lock deploy -- ./deploy.sh production
  tkcoord lock deploy --wait 1m -- sh -c 'echo "token: $` + lockTokenVariable + `"'`,
		Args: func(cmd *cobra.Command, args []string) error {
			if cmd.ArgsLenAtDash() != 1 || len(args) < 2 {
				return usagef("want POLICY -- COMMAND, got %q", args)
			}
			return nil
		},
		ValidArgsFunction: a.completePolicies(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if cmd.Flags().Changed("wait") && flags.wait < 0 {
				return usagef("--wait: got %v, want a duration that is not negative", flags.wait)
			}
			if flags.permits < 1 {
				return usagef("--permits: got %d, want 1 or more", flags.permits)
			}
			if flags.ttl < time.Second || flags.ttl > 30*time.Second {
				return usagef("--ttl: got %v, want 1s to 30s", flags.ttl)
			}
			if flags.killAfter < 0 {
				return usagef("--kill-after: got %v, want a duration that is not negative", flags.killAfter)
			}
			return a.superviseLock(cmd.Context(), flags.ttl, func() error {
				c, err := a.connect(cmd)
				if err != nil {
					return err
				}
				defer c.Close()
				return a.lock(cmd.Context(), c, args[0], args[1:], flags)
			})
		},
	}
	f := cmd.Flags()
	f.StringVar(&flags.key, "key", "", "`name` of the lock, for a policy with perKey")
	f.Int64VarP(&flags.permits, "permits", "n", flags.permits, "how many permits to take")
	f.DurationVar(&flags.wait, "wait", flags.wait, "how long to wait for a permit; 0 means not at all, and the default is forever")
	f.DurationVar(&flags.ttl, "ttl", flags.ttl, "how long the permit stays held after this process has died, 1s to 30s")
	f.DurationVar(&flags.killAfter, "kill-after", flags.killAfter, "how long processes of COMMAND have between SIGTERM and SIGKILL")
	f.Lookup("wait").DefValue = "0s" // NB: help omits a default of zero, and -1ns would be confusing.
	return cmd
}

// lock acquires permits of a policy and runs a command while it holds them.
func (a *cli) lock(ctx context.Context, c *client, policy string, command []string, f lockFlags) (err error) {
	path, err := exec.LookPath(command[0])
	if err != nil {
		return exitError{exitNotFound, err}
	}
	signals := make(chan os.Signal, 8)
	// The handler stays until the process exits, so that no signal prevents the release.
	signal.Notify(signals, forwardedSignals()...)
	ctx, stop := signal.NotifyContext(ctx, stopSignals()...)
	defer stop()
	var warnings sync.WaitGroup
	defer warnings.Wait()
	if err := c.checkReachable(ctx); err != nil {
		return exitError{exitLockFailed, err}
	}
	cfg := c.edgeConfig()
	// The default ID names the machine, which tells waiters who holds the permit.
	cfg.EdgeID = edge.DefaultConfig().EdgeID
	e, err := edge.Open(ctx, cfg)
	if err != nil {
		return exitError{exitLockFailed, err}
	}
	// NB: the error is ignored, because the edge has no credits and the permit is released first.
	defer e.Close()
	timeout := c.timeout
	s, err := e.Semaphore(policy, edge.SemaphoreOptions{TTL: f.ttl, Waiting: func(q edge.Queue) {
		timeout = f.ttl // A caller in the queue waits for the cluster until its place expires.
		a.printWaiting(policy, q)
	}})
	if err != nil {
		return exitError{exitLockFailed, err}
	}
	p, err := f.acquire(ctx, s)
	switch {
	case interruptPending(signals) || ctx.Err() != nil:
		if p != nil {
			p.Release()
		}
		return exitError{exitLockFailed, errInterrupted}
	case errors.Is(err, edge.ErrFull):
		return exitError{exitLockTimeout, fmt.Errorf("%s was not free within %v", policy, f.wait)}
	case err != nil:
		return exitError{exitLockFailed, explainEdgeError(permitError(err), timeout)}
	}
	defer p.Release()
	r := lockedRun{permit: p, flags: f, signals: signals, frontend: a.frontend, warn: func(text string) {
		warnings.Go(func() { fmt.Fprintln(a.stderr, "tkcoord: lock: "+text) }) // stderr may be blocked
	}}
	return r.run(&exec.Cmd{Path: path, Args: command, Stdin: a.stdin, Stdout: a.stdout, Stderr: a.stderr})
}

// acquire waits for permits as long as --wait allows, and then fails with edge.ErrFull. It returns
// that error only after the cluster has said that the permits are not free, however short --wait is.
func (f *lockFlags) acquire(ctx context.Context, s *edge.Semaphore) (*edge.Permit, error) {
	if f.wait < 0 {
		return s.Acquire(ctx, f.key, f.permits)
	}
	deadline := time.Now().Add(f.wait)
	p, err := s.TryAcquire(ctx, f.key, f.permits)
	if f.wait == 0 || !errors.Is(err, edge.ErrFull) {
		return p, err
	}
	ctx, cancel := context.WithDeadlineCause(ctx, deadline, edge.ErrFull)
	defer cancel()
	return s.Acquire(ctx, f.key, f.permits)
}

func (a *cli) printWaiting(policy string, q edge.Queue) {
	text := "waiting for " + policy
	if q.Key != "" {
		text += "/" + q.Key
	}
	if q.Holder != "" {
		text += ", held by " + q.Holder
	}
	if q.Ahead > 0 {
		text += fmt.Sprintf("; %d ahead in the queue", q.Ahead)
	}
	fmt.Fprintln(a.stderr, "tkcoord: lock: "+oneLine(text))
}

// permitError reduces an error from the cluster to the cluster's message, without the context that
// the edge added. It returns other errors unchanged.
func permitError(err error) error {
	if s, ok := errors.AsType[interface {
		error
		GRPCStatus() *status.Status
	}](err); ok && !errors.Is(err, edge.ErrUnavailable) {
		return errors.New(s.GRPCStatus().Message())
	}
	return err
}
