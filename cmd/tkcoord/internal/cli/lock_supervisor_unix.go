//go:build !windows

package cli

import (
	"context"
	"encoding/gob"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"os/signal"
	"strconv"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// A process cannot clean up after its own SIGKILL, so `tkcoord lock` runs as two processes:
//
//   - The frontend is the process that the user started. It passes signals to the supervisor and exits
//     with the supervisor's exit code.
//   - The supervisor is its child. It waits for the permit, renews it, runs the command, and releases the
//     permit after the last process of the command has exited.
//
// If either is killed, the other ends the command's processes. docs/decisions/concurrency.md has the reasons.

const (
	// supervisorName is the supervisor's name in process lists. Its command line contains neither "tkcoord"
	// nor the command, so that killing those by name leaves the supervisor alive to clean up.
	supervisorName = "lock-supervisor"
	supervisorFlag = "--supervisor-pipes"

	// The supervisor reports its progress to the frontend with these bytes.
	progressStarted = "s" // the command is about to start
	progressDone    = "d" // no process of the command is left, and any error was printed
)

// stopSignals returns the signals that make a waiter leave the queue, and that go to all processes of a
// running command. Under nohup SIGHUP is left out, because a handler would keep the command from ignoring it.
func stopSignals() []os.Signal {
	signals := []os.Signal{syscall.SIGINT, syscall.SIGTERM, syscall.SIGQUIT}
	if !signal.Ignored(syscall.SIGHUP) {
		signals = append(signals, syscall.SIGHUP)
	}
	return signals
}

// forwardedSignals returns all signals that are passed on to a running command.
func forwardedSignals() []os.Signal { return append(stopSignals(), syscall.SIGUSR1, syscall.SIGUSR2) }

// superviseLock calls lock if this process is the supervisor. Otherwise this process is the frontend: it
// starts a supervisor with the same command line, and waits for it.
func (a *cli) superviseLock(ctx context.Context, ttl time.Duration, lock func() error) error {
	if a.frontend != nil {
		return lock()
	}
	signals, childChanged := make(chan os.Signal, 8), make(chan os.Signal, 1)
	signal.Notify(signals, forwardedSignals()...)
	signal.Notify(childChanged, syscall.SIGCHLD)
	if ctx.Err() != nil {
		return exitError{exitLockFailed, errInterrupted}
	}
	orphans, err := watchDescendants()
	if err != nil {
		return exitError{exitLockFailed, err}
	}
	cmd, control, progress, err := a.startSupervisor()
	if err != nil {
		return exitError{exitLockFailed, fmt.Errorf("start the supervisor process: %w", err)}
	}
	if interruptPending(signals) { // A Ctrl-C before the supervisor existed has not reached it.
		_ = cmd.Process.Signal(syscall.SIGTERM) // it may have exited
	}
	go sendHeartbeats(control, a.args, ttl/8)
	exited := make(chan error, 1)
	go func() { exited <- cmd.Wait() }()
	for {
		select {
		case s := <-signals:
			if !fromTerminal(s) {
				_ = cmd.Process.Signal(s) // it may have exited
			}
		case <-childChanged:
			// A supervisor that is stopped neither renews the permit nor ends the command.
			_ = cmd.Process.Signal(syscall.SIGCONT) // it may have exited
		case err := <-exited:
			reported, _ := io.ReadAll(progress) // after an error the supervisor counts as failed
			if strings.Contains(string(reported), progressDone) && cmd.ProcessState.Exited() {
				return exitError{cmd.ProcessState.ExitCode(), nil}
			}
			orphans.killAll()
			if strings.Contains(string(reported), progressStarted) {
				return exitError{exitLockLost, fmt.Errorf("the command was ended: the supervisor process failed: %w", err)}
			}
			return exitError{exitLockFailed, fmt.Errorf("the supervisor process failed: %w", err)}
		}
	}
}

// startSupervisor starts the supervisor, and returns a pipe to it and a pipe from it.
func (a *cli) startSupervisor() (cmd *exec.Cmd, control, progress *os.File, err error) {
	path, err := ownExecutable()
	if err != nil {
		return nil, nil, nil, err
	}
	controlEnd, control, err := os.Pipe()
	if err != nil {
		return nil, nil, nil, err
	}
	defer controlEnd.Close()
	progress, progressEnd, err := os.Pipe()
	if err != nil {
		return nil, nil, nil, err
	}
	defer progressEnd.Close()
	cmd = &exec.Cmd{Path: path, Args: []string{supervisorName, supervisorFlag}, Stdin: a.stdin, Stdout: a.stdout, Stderr: a.stderr}
	// The pipes keep their numbers. ExtraFiles would replace descriptors 3 and 4, which may be meant for the command.
	for _, end := range []*os.File{controlEnd, progressEnd} {
		if _, err := unix.FcntlInt(end.Fd(), unix.F_SETFD, 0); err != nil {
			return nil, nil, nil, err
		}
		cmd.Args = append(cmd.Args, strconv.Itoa(int(end.Fd())))
	}
	return cmd, control, progress, cmd.Start()
}

// sendHeartbeats sends the command line to the supervisor, and then heartbeats until the supervisor exits.
func sendHeartbeats(control *os.File, args []string, interval time.Duration) {
	out := gob.NewEncoder(control)
	for err := out.Encode(args); err == nil; err = out.Encode(true) {
		time.Sleep(interval)
	}
}

// fromTerminal reports whether a signal probably came from the keyboard of the terminal in whose foreground
// this process runs. The whole process group has got it then, and many programs take a second Ctrl-C as
// the order to exit without cleaning up.
func fromTerminal(s os.Signal) bool {
	if s != syscall.SIGINT && s != syscall.SIGQUIT {
		return false
	}
	group, err := foregroundGroup()
	return err == nil && group == unix.Getpgrp()
}

// foregroundGroup returns the foreground process group of the controlling terminal. It fails if there is no terminal.
func foregroundGroup() (int, error) {
	tty, err := os.OpenFile("/dev/tty", os.O_RDONLY|syscall.O_NONBLOCK, 0)
	if err != nil {
		return 0, err
	}
	defer tty.Close()
	return unix.IoctlGetInt(int(tty.Fd()), unix.TIOCGPGRP)
}

// A frontend is the supervisor's connection to the process that the user started.
type frontend struct {
	heartbeats chan struct{} // closed when the frontend has died
	progress   *os.File
}

// runAsSupervisor does the work of a supervisor and returns its exit code, if this process was started as one.
func runAsSupervisor() (code int, isSupervisor bool) {
	if len(os.Args) != 4 || os.Args[1] != supervisorFlag {
		return 0, false
	}
	setProcessName(supervisorName)
	signal.Notify(make(chan os.Signal, 1), syscall.SIGPIPE) // A message to a closed stderr must not kill the supervisor.
	in := gob.NewDecoder(inheritedFile(os.Args[2]))
	f := &frontend{heartbeats: make(chan struct{}, 1), progress: inheritedFile(os.Args[3])}
	var args []string
	if err := in.Decode(&args); err != nil {
		return exitLockFailed, true
	}
	ctx, cancel := context.WithCancel(context.Background())
	go func() {
		defer cancel()
		defer close(f.heartbeats)
		for in.Decode(new(bool)) == nil {
			select {
			case f.heartbeats <- struct{}{}:
			default:
			}
		}
	}()
	a := &cli{stdin: os.Stdin, stdout: os.Stdout, stderr: os.Stderr, args: args, opts: defaultOptions(), frontend: f}
	code = a.execute(ctx)
	_, _ = f.progress.WriteString(progressDone) // the frontend may have died
	return code, true
}

// inheritedFile returns the file with a descriptor number, and keeps the command from inheriting it. If
// number is not that of an open file, all operations on the result fail.
func inheritedFile(number string) *os.File {
	fd, err := strconv.Atoi(number)
	if err != nil {
		return nil
	}
	syscall.CloseOnExec(fd)
	return os.NewFile(uintptr(fd), "pipe")
}

// commandStarts tells the frontend that the command is about to start. The returned channel yields one
// error when the frontend has died, or has been stopped for longer than ttl. A frontend with a terminal
// may be stopped for any time: its user has suspended the job and expects to resume it.
func (f *frontend) commandStarts(ttl time.Duration) <-chan error {
	_, _ = f.progress.WriteString(progressStarted) // the frontend may have died
	_, err := foregroundGroup()
	hasTerminal := err == nil
	failed := make(chan error, 1)
	go func() {
		for {
			select {
			case _, alive := <-f.heartbeats:
				if !alive {
					failed <- errors.New("tkcoord lock was killed")
					return
				}
			case <-time.After(ttl):
				if !hasTerminal {
					failed <- errors.New("tkcoord lock was stopped for longer than --ttl")
					return
				}
			}
		}
	}()
	return failed
}
