package cli

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/fsm/wire"
)

// A hintedError is an error with advice for the user, which is printed after it in parentheses.
type hintedError struct {
	error
	hints []string // not empty, and without duplicates
}

func (e hintedError) Error() string {
	return e.error.Error() + " (" + strings.Join(e.hints, "; ") + ")"
}
func (e hintedError) Unwrap() error { return e.error }

// hint adds advice for the user to err.
func hint(err error, format string, args ...any) error {
	return addHints(err, fmt.Sprintf(format, args...))
}

// addHints adds those hints to err that it does not have yet. All hints share one pair of parentheses.
func addHints(err error, hints ...string) error {
	all := slices.Clone(hintsOf(err))
	for _, h := range hints {
		if !slices.Contains(all, h) {
			all = append(all, h)
		}
	}
	if len(all) == 0 {
		return err
	}
	return hintedError{wire.WithMessage(err, messageWithoutHints(err)), all}
}

// addDefaultHint adds general advice to err, unless err has more specific advice already.
func addDefaultHint(err error, h string) error {
	if hasHint(err) {
		return err
	}
	return addHints(err, h)
}

// hasHint reports whether err or an error that it wraps has a hint.
func hasHint(err error) bool { return len(hintsOf(err)) > 0 }

// hintsOf returns the hints of the outermost hintedError in err, which include those of the errors
// that it wraps.
func hintsOf(err error) []string {
	hinted, _ := errors.AsType[hintedError](err)
	return hinted.hints
}

// messageWithoutHints returns the message of err without the result of hintsOf.
func messageWithoutHints(err error) string {
	hinted, ok := errors.AsType[hintedError](err)
	if !ok {
		return err.Error()
	}
	// An error that wraps hinted has copied its message, hints included.
	return strings.Replace(err.Error(), hinted.Error(), hinted.error.Error(), 1)
}
