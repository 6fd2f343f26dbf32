package federation

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
)

// Demand that has just begun in a region may have moved there from another one, whose credits are then on
// their way back to the parent. So the region does not take the parent's first refusals as final. Its
// requests wait, and it asks again after a pause.
const (
	// secondTries is how many refusals are not final. The parent counts them for each key and window, of all
	// regions together. So a key that is used up costs no more trips, however often it is asked for.
	secondTries = 3
	// The trips of these tries take at most so long together.
	longestTries clock.Millis = 250
	// returnTime is about how long a region needs to notice the end of a burst.
	returnTime clock.Millis = 20
)

// awaitReturns changes the grants of a link where another try may help: it says that the parent has one
// credit left. That is only a hint, see fsm.Supply. No grant changes.
func (l *Leader) awaitReturns(link *fsm.Link) {
	now := l.log.Now()
	trip := now - link.Mine
	for i := range link.Grants {
		g := &link.Grants[i]
		b, refusals := l.budgets[id{g.Policy, g.Key}], clock.Millis(g.Others.Refusals)
		switch {
		case b == nil, g.Elsewhere > 0, g.Others.Holders < 2:
		case !b.lends, g.Part > 0: // only nodes with batches give back so soon
		case refusals > secondTries, max(1, refusals)*trip > longestTries:
		case now-b.beganAt < 2*graceOf(g.Window.End-g.Window.Start, l.trip):
			g.Elsewhere, b.retryAt = 1, now+returnTime*refusals
		}
	}
}
