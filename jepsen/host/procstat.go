package host

import (
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"
)

// Indexes into the result of procStat. proc(5) numbers these fields 14, 15 and 22.
const (
	statUserTime   = 11
	statSystemTime = 12
	statStartTime  = 19
)

// clockTick is the unit of the times in /proc/PID/stat.
const clockTick = 10 * time.Millisecond

// procStat returns the fields of /proc/PID/stat that follow the name of the program. The name is
// in parentheses and may contain any character.
func procStat(pid int) ([]string, error) {
	data, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	if err != nil {
		return nil, err
	}
	text := string(data)
	fields := strings.Fields(text[strings.LastIndexByte(text, ')')+1:])
	if len(fields) <= statStartTime {
		return nil, fmt.Errorf("/proc/%d/stat has too few fields: %q", pid, text)
	}
	return fields, nil
}

// CPUTime returns the user and system time that the process has used since it was last started.
// It returns 0 if the process is not running, or if the system has no /proc.
func (p *Process) CPUTime() time.Duration {
	fields, err := procStat(p.PID())
	if err != nil {
		return 0
	}
	var total time.Duration
	for _, field := range []int{statUserTime, statSystemTime} {
		ticks, _ := strconv.ParseInt(fields[field], 10, 64) // The kernel writes a decimal number.
		total += time.Duration(ticks) * clockTick
	}
	return total
}

// PeakMemory returns the most resident memory that the process has had since it was last started,
// in bytes. It returns 0 if the process is not running, or if the system has no /proc.
func (p *Process) PeakMemory() int64 {
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", p.PID()))
	if err != nil {
		return 0
	}
	_, rest, _ := strings.Cut(string(status), "VmHWM:")
	var kibibytes int64
	if _, err := fmt.Sscan(rest, &kibibytes); err != nil {
		return 0
	}
	return kibibytes << 10
}
