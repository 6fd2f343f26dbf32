package cli

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"runtime"
	"syscall"
	"time"
	"unsafe"

	"golang.org/x/sys/windows"
)

// Windows needs no supervisor process. The command runs in a job object, and the system kills all processes
// of the job when this process dies.

type frontend struct{}

func (*frontend) commandStarts(time.Duration) <-chan error { return nil }

func runAsSupervisor() (code int, isSupervisor bool) { return 0, false }

func (*cli) superviseLock(_ context.Context, _ time.Duration, lock func() error) error { return lock() }

// stopSignals returns Ctrl-C, and SIGTERM, which stands for a console that closes, a logoff or a shutdown.
func stopSignals() []os.Signal { return []os.Signal{os.Interrupt, syscall.SIGTERM} }

func forwardedSignals() []os.Signal { return stopSignals() }

// A processTree is a running command with all of its descendants.
type processTree struct {
	commandExit <-chan int      // yields the command's exit code
	empty       <-chan struct{} // closed when no process is left

	job windows.Handle // stays open until this process exits
}

// startProcessTree starts a command, whose standard streams must be files. This process joins the job
// itself, so that the command is a member from its first instruction.
func startProcessTree(cmd *exec.Cmd) (*processTree, error) {
	job, err := joinNewJob()
	if err != nil {
		return nil, fmt.Errorf("create a job object: %w", err)
	}
	if err := cmd.Start(); err != nil {
		return nil, err
	}
	commandExit, empty := make(chan int, 1), make(chan struct{})
	t := &processTree{commandExit: commandExit, empty: empty, job: job}
	go func() {
		_ = cmd.Wait() // the exit code is in ProcessState
		commandExit <- cmd.ProcessState.ExitCode()
		for len(t.members()) > 0 {
			time.Sleep(killInterval)
		}
		close(empty)
	}()
	return t, nil
}

func joinNewJob() (windows.Handle, error) {
	job, err := windows.CreateJobObject(nil, nil)
	if err != nil {
		return 0, err
	}
	limits := new(windows.JOBOBJECT_EXTENDED_LIMIT_INFORMATION)
	limits.BasicLimitInformation.LimitFlags = windows.JOB_OBJECT_LIMIT_KILL_ON_JOB_CLOSE
	var pinner runtime.Pinner
	pinner.Pin(limits)
	defer pinner.Unpin()
	address, size := uintptr(unsafe.Pointer(limits)), uint32(unsafe.Sizeof(*limits))
	if _, err := windows.SetInformationJobObject(job, windows.JobObjectExtendedLimitInformation, address, size); err != nil {
		return 0, err
	}
	return job, windows.AssignProcessToJobObject(job, windows.CurrentProcess())
}

// forward does nothing, because a console sends Ctrl-C to all of its processes.
func (*processTree) forward(os.Signal) {}

// terminate kills all processes, because Windows has no way to ask an arbitrary process to exit.
func (t *processTree) terminate() { t.kill() }

func (t *processTree) kill() {
	for _, pid := range t.members() {
		if p, err := os.FindProcess(pid); err == nil {
			_ = p.Kill()    // it may have exited
			_ = p.Release() // only closes the handle
		}
	}
}

// members returns up to 1024 processes of the job, without this process.
func (t *processTree) members() (pids []int) {
	list := new(struct { // JOBOBJECT_BASIC_PROCESS_ID_LIST
		assigned, listed uint32
		pids             [1024]uintptr
	})
	var pinner runtime.Pinner
	pinner.Pin(list)
	defer pinner.Unpin()
	address, size := uintptr(unsafe.Pointer(list)), uint32(unsafe.Sizeof(*list))
	// The call also fills the list when it fails with ERROR_MORE_DATA.
	_ = windows.QueryInformationJobObject(t.job, windows.JobObjectBasicProcessIdList, address, size, nil)
	for _, pid := range list.pids[:list.listed] {
		if int(pid) != os.Getpid() {
			pids = append(pids, int(pid))
		}
	}
	return pids
}
