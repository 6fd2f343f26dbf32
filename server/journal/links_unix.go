//go:build unix

package journal

import (
	"os"
	"syscall"
)

// isDeleted reports whether an open file has no name any more.
func isDeleted(info os.FileInfo) bool {
	stat, ok := info.Sys().(*syscall.Stat_t)
	return ok && stat.Nlink == 0
}
