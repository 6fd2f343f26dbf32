package quota

import (
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/internal/edgehook"
	"github.com/tkcoord/tkcoord/internal/mutant"
)

const (
	// maxTTL bounds the TTL of an assignment, so that an idle Envoy does not keep the credits of a
	// long window.
	maxTTL = 30 * time.Second
	// reportGap decides when an assignment counts as applied: two usage reports must have arrived
	// since it was sent, at least reportGap apart. The first report may already have been in flight
	// when the assignment was sent, and so may further reports that arrive in a burst with it.
	reportGap = 4 * time.Second
	// minSettledWindow is the shortest window for which unused tokens are returned to the ledger.
	// In a shorter window they would be returned too late to be useful. Not returning them also
	// makes guarantee G7 independent of assumption E3 for such windows; see docs/guarantees.md.
	minSettledWindow = 30 * time.Second
)

// assignmentTTL returns the TTL for credits that are sent to an Envoy at now and must not be spent
// after until. It allows for the delivery delay, because Envoy starts the TTL when the message
// arrives, and for an Envoy clock that is slow by drift. The result is rounded down to whole
// seconds, which is Envoy's resolution.
func assignmentTTL(until, now instant, deliveryDelay time.Duration, drift clock.PPM) time.Duration {
	ttl := min(until-now-deliveryDelay, 2*maxTTL)
	ttl -= ttl * time.Duration(drift) / 1_000_000
	if mutant.Active(mutant.TTLRoundedUp) {
		ttl += time.Second - 1
	}
	return max(0, min(ttl, maxTTL).Truncate(time.Second))
}

// An account counts the tokens that were sent to one bucket on one stream. To settle tokens is to
// return the unspent ones to the ledger. When the stream ends, unsettled tokens stay counted in the
// ledger, because usage reports may have been lost.
type account struct {
	// handle settles the credits of the latest window for which tokens were sent.
	handle edgehook.GrantHandle
	// granted counts the tokens that were sent under handle and not returned.
	granted int64
	// allowed counts the requests that Envoy has reported as allowed since handle was set, up to
	// granted. It is an upper bound on how many of those tokens Envoy had spent at its latest usage
	// report.
	allowed int64
	// used counts the credits that were passed to handle.Use.
	used int64
	// live lists the assignments whose tokens Envoy may have spent since its latest usage report,
	// oldest first. At Envoy, each assignment replaces the previous one.
	live []assignment
}

// An assignment records the tokens that were sent to a bucket in one message, and the handle of the
// grant that they came from.
type assignment struct {
	handle edgehook.GrantHandle
	tokens int64
	sentAt instant
	// firstReportAt is when the first usage report after sentAt arrived, or never if none has
	// arrived yet.
	firstReportAt instant
}

// recordAssignment records that an assignment was sent at now. An assignment with no tokens denies
// all requests.
func (a *account) recordAssignment(handle edgehook.GrantHandle, tokens int64, now instant) {
	if tokens > 0 && handle != a.handle {
		*a = account{handle: handle, live: a.live}
	}
	a.granted += tokens
	a.live = append(a.live, assignment{handle: handle, tokens: tokens, sentAt: now, firstReportAt: never})
}

// applyReport records a usage report in which Envoy allowed the given number of requests. It
// returns how many of those requests exceed the tokens that Envoy can have had.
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
	// Drop the assignments that were replaced by one that Envoy has certainly applied.
	a.live = a.live[applied:]
	a.allowed = min(a.allowed+allowed, a.granted)
	// NB: at least one credit always stays unused. Some of these requests may have spent tokens of
	// an earlier window, so Envoy may still hold current tokens, and a revoked window ends as soon
	// as all of its credits count as used.
	if more := min(a.allowed, a.granted-1) - a.used; more > 0 {
		a.handle.Use(more)
		a.used += more
	}
	return max(0, uncovered)
}

// settle returns to the ledger the tokens of replaced assignments that Envoy did not spend, and
// reports their number. It must be called after applyReport.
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
