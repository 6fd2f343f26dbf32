package quota

import (
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/internal/edgehook"
	"github.com/tkcoord/tkcoord/internal/mutant"
)

const (
	// maxTTL bounds that of an assignment, so that an idle Envoy does not keep credits of a long window.
	maxTTL = 30 * time.Second
	// reportGap: an assignment counts as applied when two reports have come since, the second one at least so long after
	// the first. The first one may have been on its way. So may several, if they come in a burst.
	reportGap = 4 * time.Second
	// minSettledWindow is the shortest window in which unused tokens are given back. In a shorter one they would come too
	// late, and so G7 needs one assumption less there.
	minSettledWindow = 30 * time.Second
)

// assignmentTTL returns for how long an Envoy may spend credits that are sent now, in whole seconds, as Envoy counts. It begins
// when the message has arrived, and runs on a clock that may be slow.
func assignmentTTL(until, now instant, deliveryDelay time.Duration, drift clock.PPM) time.Duration {
	ttl := min(until-now-deliveryDelay, 2*maxTTL)
	ttl -= ttl * time.Duration(drift) / 1_000_000
	if mutant.Active(mutant.TTLRoundedUp) {
		ttl += time.Second - 1
	}
	return max(0, min(ttl, maxTTL).Truncate(time.Second))
}

// An account counts the tokens that were sent to one bucket on one stream. When the stream ends they stay counted
// in the ledger, since reports may be lost from then on.
type account struct {
	handle  edgehook.GrantHandle // of the newest window
	granted int64                // from handle, and not given back
	allowed int64                // what the Envoy has reported since; at least what it had spent of them by then
	used    int64                // what handle was told
	// live are the assignments that the Envoy may have spent from since its last report, oldest first. Each
	// replaces the one before.
	live []assignment
}

type assignment struct {
	handle        edgehook.GrantHandle
	tokens        int64
	sentAt        instant
	firstReportAt instant // when the first report came after that; never before
}

// recordAssignment notes an assignment that was sent. Without tokens it denies all requests.
func (a *account) recordAssignment(handle edgehook.GrantHandle, tokens int64, now instant) {
	if tokens > 0 && handle != a.handle {
		*a = account{handle: handle, live: a.live}
	}
	a.granted += tokens
	a.live = append(a.live, assignment{handle: handle, tokens: tokens, sentAt: now, firstReportAt: never})
}

// applyReport notes that the Envoy has allowed some requests, and returns how many of them cannot have had a token.
func (a *account) applyReport(allowed int64, arrived instant) (uncovered int64) {
	uncovered, applied := allowed, 0
	for i := range a.live {
		x := &a.live[i]
		uncovered -= x.tokens
		if arrived > x.sentAt {
			x.firstReportAt = min(x.firstReportAt, arrived)
			if arrived-x.firstReportAt >= reportGap || mutant.Active(mutant.SettleEarly) {
				applied = i
			}
		}
	}
	a.live = a.live[applied:]
	a.allowed = min(a.allowed+allowed, a.granted)
	// NB: never all. Some of these requests may have had older tokens, and a window that is called in ends as
	// soon as all its credits count as used.
	if more := min(a.allowed, a.granted-1) - a.used; more > 0 {
		a.handle.Use(more)
		a.used += more
	}
	return max(0, uncovered)
}

// settle gives back the tokens that were replaced before they were spent, and returns how many. Call it after report.
func (a *account) settle() int64 {
	unspent := a.granted - a.allowed
	for _, x := range a.live {
		if x.handle == a.handle {
			unspent -= x.tokens
		}
	}
	if unspent <= 0 {
		return 0
	}
	a.granted -= unspent
	a.handle.Return(unspent)
	return unspent
}
