// Package bound divides a bounded resource, such as a table of sessions or the memory for requests,
// among its owners, so that one owner cannot exhaust the resource for the others.
//
// The rule is the dynamic threshold of Choudhury and Hahne ("Dynamic queue length thresholds for
// shared-memory packet switches", 1998): an owner may take another unit only while
//
//	held < 4 × (limit − used)
//
// where held is the owner's number of units, and used is that of all owners. The rule needs no
// configuration for each owner, and has these consequences:
//
//   - An owner that is alone can take 80 % of the limit.
//   - Whatever one owner does, the others together can still take 16 % of the limit. In general, k
//     owners that take all they can leave at least 1/5^k of the limit free.
//   - No owner is refused while less than 80 % of the limit is used, and no member of an owner (see
//     [Owner.Member]) while less than 64 % is used.
//
// The package is deterministic, so that the replicated state machine can use it. Package capacity
// adds locks, counters and logging.
package bound

import (
	"errors"
	"fmt"
	"strings"
)

// A Factor is the factor of the dynamic threshold, at least 1. An owner that is alone can take Factor/(Factor+1) of the limit.
type Factor int

// defaultFactor is the factor of the package's rule. Changing it changes the results of log entries.
const defaultFactor Factor = 4

// A Name identifies a bound in errors, metrics and logs, for example "streams".
type Name string

// Flag returns the command-line flag that sets the limit of the bound.
func (n Name) Flag() string { return "--max-" + strings.ReplaceAll(string(n), "_", "-") }

// Room returns how many more units an owner may take if it has held units, and free units of the
// resource belong to nobody. free may be negative after a limit was lowered. The result is the
// largest n with n ≤ free and held + (n−1) < 4 × (free − (n−1)), or 0 if there is none.
func Room(held, free int) int { return defaultFactor.Room(held, free) }

// Room is like the function Room, with f in place of 4.
func (f Factor) Room(held, free int) int {
	return max(0, min(free, (int(f)*(free+1)-held)/(int(f)+1)))
}

// ErrReached is wrapped by every [Error].
var ErrReached = errors.New("a bound is reached")

// An Error reports that an owner was refused, because it would exceed its part of a bound.
type Error struct {
	Bound Name
	Owner Owner
	// Held is the number of units that Owner has, and Used is that of all owners.
	Held, Used, Limit int
}

func (e *Error) Error() string {
	return fmt.Sprintf("%v: %s may take no more %s; it holds %d of the %d in use, the limit is %d, and an operator can raise %s",
		ErrReached, e.Owner, strings.ReplaceAll(string(e.Bound), "_", " "), e.Held, e.Used, e.Limit, e.Bound.Flag())
}

// Unwrap returns ErrReached.
func (e *Error) Unwrap() error { return ErrReached }

// A Status describes the use of one bound.
type Status struct {
	Bound       Name
	Used, Limit int
	// Largest is the owner that holds the most units, and LargestHeld is the number of its units.
	// Largest is meaningless if LargestHeld is 0.
	Largest     Owner
	LargestHeld int
}
