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
	exitFailed = 1 // with one line on stderr
	exitUsage  = 2 // the command line is wrong; nothing was done
	exitNo     = 3 // the question was answered, with no; stderr stays empty
)

// errNo ends a command with exitNo. The answer is on stdout.
var errNo = errors.New("the answer is no")

// An exitError ends this program with a code of its own. Without an error nothing is said.
type exitError struct {
	code int
	error
}

func (e exitError) Unwrap() error { return e.error }

// A usageError is about the command line or the environment.
type usageError struct{ error }

func (e usageError) Unwrap() error { return e.error }

func usagef(format string, args ...any) error { return usageError{fmt.Errorf(format, args...)} }

// A hintedError error comes with what may help, which is shown after it.
type hintedError struct {
	error
	hint string
}

func (e hintedError) Error() string { return e.error.Error() + " (" + e.hint + ")" }
func (e hintedError) Unwrap() error { return e.error }

func hint(err error, format string, args ...any) error {
	return hintedError{err, fmt.Sprintf(format, args...)}
}

// oneLine makes text from anywhere fit for one line of a terminal: joined
// errors are separated by semicolons and control characters are shown as such.
func oneLine(s string) string {
	s = strings.ReplaceAll(strings.TrimSpace(s), "\n", "; ")
	return strings.Map(func(r rune) rune {
		if unicode.IsControl(r) {
			return unicode.ReplacementChar
		}
		return r
	}, s)
}
