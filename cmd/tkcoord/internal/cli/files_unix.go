//go:build unix

package cli

import (
	"math"
	"syscall"
)

// maxOpenFiles returns how many files the process may have open, or 0 if that is unknown. Go has already raised the soft limit as
// far as the system allows.
func maxOpenFiles() int {
	var limit syscall.Rlimit
	if syscall.Getrlimit(syscall.RLIMIT_NOFILE, &limit) != nil {
		return 0
	}
	return int(min(limit.Cur, math.MaxInt32))
}
