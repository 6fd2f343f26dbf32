package quota

import (
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/internal/edgehook"
	"github.com/tkcoord/tkcoord/internal/mutant"
)

const (
	// longestTTL bounds that of an assignment, so that an idle Envoy does not keep credits of a long window.
	longestTTL = 30 * time.Second
	// reportGap: an assignment counts as applied when two reports have come since, the second one at least so long after
	// the first. The first one may have been on its way. So may several, if they come in a burst.
	reportGap = 4 * time.Second
	// settledFrom is the shortest window in which unused tokens are given back. In a shorter one they would come too
	// late, and so G7 needs one assumption less there.
	settledFrom = 30 * time.Second
)

// ttlOf returns for how long an Envoy may spend credits that are sent now, in whole seconds, as Envoy counts. It begins
// when the message has arrived, and runs on a clock that may be slow.
func ttlOf(until, now instant, handover time.Duration, drift clock.PPM) time.Duration {
	ttl := min(until-now-handover, 2*longestTTL)
	ttl -= ttl * time.Duration(drift) / 1_000_000
	if mutant.Active(mutant.TTLRoundedUp) {
		ttl += time.Second - 1
	}
	return max(0, min(ttl, longestTTL).Truncate(time.Second))
}

// An account counts the tokens that were sent to one bucket on one stream. When the stream ends they stay counted
// in the ledger, since reports may be lost from then on.
type account struct {
	handle  edgehook.GrantHandle // of the newest window
	lent    int64                // from handle, and not given back
	allowed int64                // what the Envoy has reported since; at least what it had spent of them by then
	used    int64                // what handle was told
	// alive are the assignments that the Envoy may have spent from since its last report, oldest first. Each
	// replaces the one before.
	alive []assignment
}

type assignment struct {
	handle   edgehook.GrantHandle
	tokens   int64
	sent     instant
	reported instant // when the first report came after that; never before
}

// assign notes an assignment that was sent. Without tokens it denies all requests.
func (a *account) assign(handle edgehook.GrantHandle, tokens int64, now instant) {
	if tokens > 0 && handle != a.handle {
		*a = account{handle: handle, alive: a.alive}
	}
	a.lent += tokens
	a.alive = append(a.alive, assignment{handle: handle, tokens: tokens, sent: now, reported: never})
}

// report notes that the Envoy has allowed some requests, and returns how many of them cannot have had a token.
func (a *account) report(allowed int64, arrived instant) (without int64) {
	without, applied := allowed, 0
	for i := range a.alive {
		x := &a.alive[i]
		without -= x.tokens
		if arrived > x.sent {
			x.reported = min(x.reported, arrived)
			if arrived-x.reported >= reportGap || mutant.Active(mutant.SettleEarly) {
				applied = i
			}
		}
	}
	a.alive = a.alive[applied:]
	a.allowed = min(a.allowed+allowed, a.lent)
	// NB: never all. Some of these requests may have had older tokens, and a window that is called in ends as
	// soon as all its credits count as used.
	if more := min(a.allowed, a.lent-1) - a.used; more > 0 {
		a.handle.Use(more)
		a.used += more
	}
	return max(0, without)
}

// settle gives back the tokens that were replaced before they were spent, and returns how many. Call it after report.
func (a *account) settle() int64 {
	dead := a.lent - a.allowed
	for _, x := range a.alive {
		if x.handle == a.handle {
			dead -= x.tokens
		}
	}
	if dead <= 0 {
		return 0
	}
	a.lent -= dead
	a.handle.Return(dead)
	return dead
}
