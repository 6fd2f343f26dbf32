package federation

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
)

// A region that is being drained keeps no credits for the demand that it expects, so the root decides its
// checks. It still gets the credits that its edges and regions ask for, because some of their
// calls cannot be forwarded, and would otherwise be denied within the limit.

// drainIdleAfter is for how many ms a key of a drained region must have had no lease request before the
// region recalls the credits of its holders.
const drainIdleAfter clock.Millis = 5000

// creditsToDrain returns the command that gives up the credits for which no holder is asking.
func (l *Leader) creditsToDrain(m *fsm.Machine, due []*budget, now clock.Millis) (drained fsm.ReturnCredits) {
	for _, b := range due {
		v, ok := l.viewOf(m, b, now)
		switch {
		case !ok || v.ended || v.Holding.Unspent() == 0: // The region has nothing to give up.
		case v.claimed.shortfall > 0: // A holder is asking for the credits.
		case now-b.lastClaimAt >= drainIdleAfter && v.hasUnrecalledLeases():
			drained.Returns = append(drained.Returns, fsm.CreditReturn{Policy: b.policy, Key: b.key, Recall: escrow.RecallReturns})
		case v.Free > 0:
			drained.Returns = append(drained.Returns, fsm.CreditReturn{Policy: b.policy, Key: b.key})
		}
	}
	return drained
}
