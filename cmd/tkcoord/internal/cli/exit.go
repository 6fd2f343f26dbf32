package cli

import (
	"errors"
	"fmt"
	"strings"
	"unicode"
)

// Exit codes. Scripts rely on them.
const (
	exitDone   = 0
	exitFailed = 1 // one line on stderr gives the reason
	exitUsage  = 2 // the command line is invalid, and nothing was done
	exitNo     = 3 // the result is negative, such as a denial; stderr is empty
	// exitOverBound means that a replay has changed more decisions than a flag allows.
	exitOverBound = 4
)

// errNo makes a command exit with exitNo. The command has already written its result to stdout.
var errNo = errors.New("negative result")

// An exitError makes the program exit with a specific code. If the wrapped error is nil, no message
// is printed.
type exitError struct {
	code int
	error
}

func (e exitError) Unwrap() error { return e.error }

// A usageError reports an invalid command line or environment variable.
type usageError struct{ error }

func (e usageError) Unwrap() error { return e.error }

func usagef(format string, args ...any) error { return usageError{fmt.Errorf(format, args...)} }

// oneLine makes untrusted text safe to print on one line of a terminal. It replaces newlines, such
// as those between joined errors, with semicolons, and other control characters with U+FFFD.
func oneLine(s string) string {
	s = strings.ReplaceAll(strings.TrimSpace(s), "\n", "; ")
	return strings.Map(func(r rune) rune {
		if unicode.IsControl(r) {
			return unicode.ReplacementChar
		}
		return r
	}, s)
}
