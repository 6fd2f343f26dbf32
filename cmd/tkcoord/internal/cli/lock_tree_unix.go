//go:build !windows

package cli

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"runtime"
	"slices"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// A processTree is a running command with all of its descendants. It reaps all children of this process.
type processTree struct {
	commandExit <-chan int      // yields the command's exit code
	empty       <-chan struct{} // closed when no process is left

	command     *os.Process
	descendants *descendants
}

// startProcessTree starts a command, whose standard streams must be files.
//
// The command runs in the frontend's process group and session, so the terminal and the shell treat it as if
// the user had started it. The supervisor, which calls this function, moves to a session of its own, where no
// signal for that group reaches it.
func startProcessTree(cmd *exec.Cmd) (*processTree, error) {
	all, err := watchDescendants()
	if err != nil {
		return nil, err
	}
	runtime.LockOSThread() // The thread must not end before the process does; see commandAttributes.
	cmd.SysProcAttr = commandAttributes()
	// This process leaves the group before the command runs, so that one SIGKILL cannot hit both. The group is
	// 0, and could not be joined again, if its leader is outside of this PID namespace.
	group := unix.Getpgrp()
	if group != 0 && unix.Setpgid(0, 0) == nil {
		cmd.SysProcAttr.Setpgid, cmd.SysProcAttr.Pgid = true, group
	}
	err = cmd.Start()
	// A parent in another group of the same session would keep the command's group from being orphaned, and
	// Ctrl-Z could then stop it with no shell to resume it. Only a process that leads no group can call setsid.
	// If these calls fail, the group is gone already.
	_ = unix.Setpgid(0, group)
	_, _ = unix.Setsid()
	if err != nil {
		return nil, err
	}
	commandExit, empty := make(chan int, 1), make(chan struct{})
	go func() {
		reapChildren(cmd.Process.Pid, commandExit)
		for !all.adoptsOrphans && len(all.list()) > 0 {
			time.Sleep(killInterval)
		}
		close(empty)
	}()
	if !all.adoptsOrphans {
		go all.track(empty)
	}
	return &processTree{commandExit: commandExit, empty: empty, command: cmd.Process, descendants: all}, nil
}

// reapChildren returns when this process has no children. It sends the exit code of the child with the given pid.
func reapChildren(pid int, exit chan<- int) {
	for {
		var status syscall.WaitStatus
		switch child, err := syscall.Wait4(-1, &status, 0, nil); {
		case errors.Is(err, syscall.EINTR):
		case err != nil:
			return
		case child != pid:
		case status.Signaled():
			exit <- exitSignal + int(status.Signal())
			pid = 0
		default:
			exit <- status.ExitStatus()
			pid = 0
		}
	}
}

// forward sends one of stopSignals to all processes, and any other signal to the command alone.
func (t *processTree) forward(s os.Signal) {
	if slices.Contains(stopSignals(), s) {
		t.signal(s.(syscall.Signal))
		return
	}
	_ = t.command.Signal(s) // it may have exited
}

// terminate asks all processes to exit. SIGCONT lets stopped processes handle SIGTERM.
func (t *processTree) terminate() { t.signal(syscall.SIGTERM, syscall.SIGCONT) }

func (t *processTree) kill() { t.signal(syscall.SIGKILL) }

func (t *processTree) signal(signals ...syscall.Signal) {
	pids := t.descendants.list()
	for _, s := range signals {
		if len(pids) == 0 { // The processes may be impossible to list.
			_ = t.command.Signal(s) // it may have exited
		}
		for _, pid := range pids {
			_ = syscall.Kill(pid, s) // it may have exited, or belong to another user
		}
	}
}

// A processID identifies a process even after its pid was reused.
type processID struct {
	pid     int
	started int64 // in a unit of the operating system
}

// descendants finds the processes that descend from this one. Safe for concurrent use.
type descendants struct {
	// earlier are the children that this process had before watchDescendants. A shell can leave some when it
	// replaces itself with this program. They and their descendants are left alone.
	earlier       []processID
	adoptsOrphans bool

	mu    sync.Mutex         // guards known
	known map[processID]bool // the result of the previous call of list
}

// watchDescendants makes this process adopt the orphans among its descendants, if the system can do that.
func watchDescendants() (*descendants, error) {
	children, err := childrenByParent()
	if err != nil {
		return nil, fmt.Errorf("list processes: %w", err)
	}
	return &descendants{earlier: children[os.Getpid()], adoptsOrphans: adoptOrphans()}, nil
}

// list returns the pids of the descendants, or nil if the processes cannot be listed. A parent comes before
// its children, so that a script gets a signal before it can see a step fail and start the next one. A
// process that an earlier call returned remains a descendant when its parent exits.
func (d *descendants) list() (pids []int) {
	d.mu.Lock()
	defer d.mu.Unlock()
	children, err := childrenByParent()
	if err != nil {
		return nil
	}
	queue := slices.DeleteFunc(slices.Clone(children[os.Getpid()]), func(p processID) bool { return slices.Contains(d.earlier, p) })
	for _, p := range children[1] {
		if d.known[p] {
			queue = append(queue, p)
		}
	}
	d.known = make(map[processID]bool)
	for ; len(queue) > 0; queue = queue[1:] {
		if p := queue[0]; !d.known[p] {
			d.known[p] = true
			pids = append(pids, p.pid)
			queue = append(queue, children[p.pid]...)
		}
	}
	return pids
}

// trackInterval is how often descendants are listed on a system where this process cannot adopt orphans.
const trackInterval = 100 * time.Millisecond

// track lists the descendants regularly until done is closed, so that list knows them when they become orphans.
func (d *descendants) track(done <-chan struct{}) {
	for {
		d.list()
		select {
		case <-time.After(trackInterval):
		case <-done:
			return
		}
	}
}

// killAll kills and reaps the descendants, and returns when none is left.
func (d *descendants) killAll() {
	for pids := d.list(); len(pids) > 0; pids = d.list() {
		for _, pid := range pids {
			_ = syscall.Kill(pid, syscall.SIGKILL) // it may have exited, or belong to another user
		}
		time.Sleep(killInterval)
		for _, pid := range pids {
			_, _ = syscall.Wait4(pid, nil, syscall.WNOHANG, nil) // it may not be a child yet
		}
	}
}
