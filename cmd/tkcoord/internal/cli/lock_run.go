package cli

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"syscall"
	"time"

	"github.com/tkcoord/tkcoord/edge"
)

// lockTokenVariable is the environment variable that passes the permit's fencing token to the
// command.
const lockTokenVariable = "TKCOORD_LOCK_TOKEN"

const (
	// lingerTime is how long background processes may run on after the command has exited, before they get
	// SIGTERM. It lets a process such as tee in `exec > >(tee log)` write its last output.
	lingerTime = 250 * time.Millisecond
	// killInterval is the time between two rounds of SIGKILL. A process can start another one during a round.
	killInterval = 20 * time.Millisecond
	// stuckRounds is the number of rounds of SIGKILL after which the user is told that processes remain.
	stuckRounds = 100
)

// A lockedRun runs one command under a permit, until all processes that the command started have exited.
type lockedRun struct {
	permit   *edge.Permit
	flags    lockFlags
	signals  <-chan os.Signal  // the signals that this process receives
	frontend *frontend         // the process that the user started
	warn     func(text string) // never blocks

	tree   *processTree
	kill   *time.Timer // fires at killAt
	killAt time.Time   // zero until the processes were sent SIGTERM
}

// run returns the command's exit code as an exitError. The caller may release the permit afterwards.
func (r *lockedRun) run(cmd *exec.Cmd) error {
	if !r.permit.Held() { // This process was suspended since it got the permit.
		return exitError{exitLockFailed, edge.ErrLost}
	}
	cmd.Env = append(os.Environ(), lockTokenVariable+"="+strconv.FormatUint(r.permit.Token(), 10))
	unresponsive := r.frontend.commandStarts(r.flags.ttl)
	var err error
	r.tree, err = startProcessTree(cmd)
	if err != nil {
		return exitError{exitCannotRun, err}
	}
	r.kill = time.NewTimer(0)
	r.kill.Stop()

	var (
		exited, lost = r.tree.commandExit, r.permit.Context().Done()
		empty        <-chan struct{}
		lingered     <-chan time.Time
		code, kills  int
		failure      error // why the command was ended, unless a signal asked for it
	)
	// The permit's context ends an eighth of the TTL before the next holder can start. The processes get
	// half of that time to exit, and the other half remains for killing them.
	abortGrace := min(r.flags.killAfter, r.flags.ttl/16)
	for {
		select {
		case code = <-exited:
			exited, empty, lingered = nil, r.tree.empty, time.After(lingerTime)
		case <-empty:
			if failure != nil {
				return exitError{exitLockLost, failure}
			}
			return exitError{code, nil}
		case <-lingered:
			if r.killAt.IsZero() {
				r.warn("the command has exited and left processes running: ending them")
				r.terminate(r.flags.killAfter)
			}
		case s := <-r.signals:
			if s == syscall.SIGTERM {
				r.terminate(r.flags.killAfter)
			} else {
				r.tree.forward(s)
			}
		case <-lost:
			lost, failure = nil, fmt.Errorf("the command was ended: %w", context.Cause(r.permit.Context()))
			r.terminate(abortGrace)
		case err := <-unresponsive:
			failure = fmt.Errorf("the command was ended: %w", err)
			r.terminate(abortGrace)
		case <-r.kill.C:
			r.tree.kill()
			r.kill.Reset(killInterval)
			kills++
			if kills == stuckRounds {
				r.warn("some processes of the command cannot be killed: waiting for them to exit")
			}
		}
	}
}

// terminate asks all processes to exit, and schedules SIGKILL after grace. Later calls can only shorten that time.
func (r *lockedRun) terminate(grace time.Duration) {
	first, killAt := r.killAt.IsZero(), time.Now().Add(grace)
	if first || killAt.Before(r.killAt) {
		r.killAt = killAt
		r.kill.Reset(grace)
	}
	if first {
		r.tree.terminate()
	}
}

// interruptPending empties a channel of signals, and reports whether one of them asks this process to stop.
func interruptPending(signals <-chan os.Signal) (pending bool) {
	for {
		select {
		case s := <-signals:
			pending = pending || slices.Contains(stopSignals(), s)
		default:
			return pending
		}
	}
}
