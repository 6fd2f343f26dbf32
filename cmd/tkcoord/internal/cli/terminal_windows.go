package cli

import (
	"os"

	"golang.org/x/sys/windows"
)

// terminalSize returns the rows and columns of a terminal.
func terminalSize(f *os.File) (rows, columns int, err error) {
	var info windows.ConsoleScreenBufferInfo
	if err := windows.GetConsoleScreenBufferInfo(windows.Handle(f.Fd()), &info); err != nil {
		return 0, 0, err
	}
	w := info.Window
	return int(w.Bottom-w.Top) + 1, int(w.Right-w.Left) + 1, nil
}
