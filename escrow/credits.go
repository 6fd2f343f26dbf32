// Package escrow does the accounting for rate-limit budgets. It defines the windows in which a
// budget counts, the ledger from which the budget's owner (the cluster) grants credits to holders,
// the rule that sizes grants when credits are scarce, and the lease from which a holder spends.
//
// All counters are totals for one window and only grow, so messages may be duplicated, lost or
// reordered without harm.
//
// The package is pure: it reads no clock, starts no goroutine and does no I/O. Callers pass the
// time.
//
// This package is not a stable API.
package escrow

import (
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
)

// Millis is an instant or a duration in milliseconds; see clock.Millis.
type Millis = clock.Millis

// Credits are units of a budget. One credit admits one unit of cost.
type Credits int64

// MaxCredits bounds every limit, total and request. It is 2^53−1, which a float64 represents
// exactly. The sum of two such values never overflows.
const MaxCredits Credits = 1<<53 - 1

// HolderID identifies a holder in a ledger: one identity in one incarnation. Zero means no holder.
// The state machine assigns the IDs and never reuses one.
type HolderID uint64

// A Window is the half-open interval [Start, End) of the cluster clock in which a budget counts.
// Start identifies the window, and orders the windows of one budget. End can move: later when the
// clock steps, and earlier when the window is revoked (Ledger.Shorten).
type Window struct {
	Start, End Millis
}

// Contains reports whether t lies in [Start, End).
func (w Window) Contains(t Millis) bool { return w.Start <= t && t < w.End }

// TTL returns how long a grant made at now may be spent, on the cluster clock: the rest of the
// window minus clock.Resolution, and at most maxTTL. It returns 0 if no time is left.
func (w Window) TTL(now, maxTTL Millis) Millis {
	return max(0, min(w.End-now-clock.Resolution, maxTTL))
}

func (w Window) String() string { return fmt.Sprintf("[%d, %d)", w.Start, w.End) }
