//go:build !windows

package cli

import (
	"os"

	"golang.org/x/sys/unix"
)

// terminalSize returns the rows and columns of a terminal.
func terminalSize(f *os.File) (rows, columns int, err error) {
	size, err := unix.IoctlGetWinsize(int(f.Fd()), unix.TIOCGWINSZ)
	if err != nil {
		return 0, 0, err
	}
	return int(size.Row), int(size.Col), nil
}
