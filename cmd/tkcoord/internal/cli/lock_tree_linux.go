package cli

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"strconv"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"
)

// adoptOrphans makes this process, instead of init, the new parent of each descendant whose parent exits. No
// descendant can leave its process tree then. It returns false under emulators that do not support that.
func adoptOrphans() bool { return unix.Prctl(unix.PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) == nil }

// commandAttributes has the kernel kill the command when the thread that started it ends. That is the last
// resort if the frontend and the supervisor are killed together.
func commandAttributes() *syscall.SysProcAttr {
	return &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
}

// ownExecutable returns a path of this program that stays valid when its file is replaced.
func ownExecutable() (string, error) { return "/proc/self/exe", nil }

// setProcessName sets the name that ps shows, at most 15 bytes.
func setProcessName(name string) {
	_ = os.WriteFile("/proc/self/comm", []byte(name), 0) // nothing depends on the name
}

// childrenByParent lists all processes, by the pid of their parent.
func childrenByParent() (map[int][]processID, error) {
	self, err := os.Readlink("/proc/self")
	if err != nil {
		return nil, fmt.Errorf("/proc must be mounted: %w", err)
	}
	if self != strconv.Itoa(os.Getpid()) {
		return nil, errors.New("/proc shows the processes of another PID namespace")
	}
	entries, err := os.ReadDir("/proc")
	if err != nil {
		return nil, err
	}
	children := make(map[int][]processID)
	for _, entry := range entries {
		pid, err := strconv.Atoi(entry.Name())
		if err != nil {
			continue
		}
		if parent, started, ok := readProcessStat(pid); ok {
			children[parent] = append(children[parent], processID{pid, started})
		}
	}
	return children, nil
}

// readProcessStat reads fields 4 and 22 of proc_pid_stat(5). ok is false if the process is gone.
func readProcessStat(pid int) (parent int, started int64, ok bool) {
	stat, err := os.ReadFile("/proc/" + strconv.Itoa(pid) + "/stat")
	if err != nil {
		return 0, 0, false
	}
	// Field 2 is the name in parentheses, which may itself contain spaces and parentheses.
	const first = 3
	fields := strings.Fields(string(stat[bytes.LastIndexByte(stat, ')')+1:]))
	if len(fields) <= 22-first {
		return 0, 0, false
	}
	parent, parentErr := strconv.Atoi(fields[4-first])
	started, startedErr := strconv.ParseInt(fields[22-first], 10, 64)
	return parent, started, parentErr == nil && startedErr == nil
}
