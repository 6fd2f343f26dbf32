package federation

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
)

// Demand that has just begun in a region may have moved there from another region. Under a
// federated policy, the other region's credits may then be on their way back to the parent. So a
// region does not treat the parent's first refusals as final: it lets requests wait, and asks again
// after a pause.
const (
	// maxRetries is the number of refusals that are not final. The parent counts the refusals of
	// all regions together, for each key and window. So an exhausted key causes no further round
	// trips, however often it is requested.
	maxRetries = 3
	// maxRetryTime bounds the estimated total round-trip time of the retries, in ms. It is also how
	// long after a deferred denial was requested that the leader asks the parent for the true
	// remainder, if no retry has done so.
	maxRetryTime clock.Millis = 250
	// returnTime is roughly how many ms a region needs to notice the end of a short burst.
	returnTime clock.Millis = 20
)

// A retryState is the part of a budget that decides whether a refusal by the parent is retried.
type retryState struct {
	// busy is true if the budget had demand when its review was last scheduled, or has had any
	// since.
	busy bool
	// busySince is when busy became true.
	busySince clock.Millis
	// mayRetry is true if the newest lease request wanted more credits for holders under a
	// federated policy.
	mayRetry bool
	// retryAt is the earliest instant for the next lease request. It is 0 unless deferDenials has
	// changed the parent's newest reply.
	retryAt clock.Millis
}

// deferDenials makes requests wait instead of being denied, for each key for which asking the
// parent again may help. It changes the reply to say that the parent has one credit of that key
// left. No grant changes, so the limit is not affected.
//
// NB: the leader must soon ask the parent for the true number; see view.isStale. If the parent
// becomes unreachable before that, requests for the key are decided by the fail policy instead of
// being denied.
func (l *Leader) deferDenials(reply *fsm.ParentReply) {
	now := l.log.Now()
	trip := now - reply.SentAt
	for i := range reply.Grants {
		g := &reply.Grants[i]
		b, refusals := l.budgets[limitID{g.Policy, g.Key}], clock.Millis(g.AllHolders.Refusals)
		if b == nil {
			continue
		}
		b.retryAt = 0
		switch {
		case !b.mayRetry, g.ParentLeft > 0, g.AllHolders.Holders < 2:
		case refusals > maxRetries, max(1, refusals)*trip > maxRetryTime:
		case now-b.busySince < 2*graceOf(g.Window.End-g.Window.Start, l.avgRTT):
			g.ParentLeft, b.retryAt = 1, now+returnTime*refusals
		}
	}
}
