package federation

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
)

// Demand that has just begun in a region may have moved there from another one. Under a federated policy the
// credits of that region may then be on their way back to the parent. So the region does not take the parent's
// first refusals as final. Its requests wait, and it asks again after a pause.
const (
	// retries is how many refusals are not final. The parent counts them for each key and window, of all
	// regions together. So a key that is used up costs no more trips, however often it is asked for.
	retries = 3
	// longestRetries bounds the sum of their round trips.
	longestRetries clock.Millis = 250
	// returnTime is about how long a region needs to notice the end of a fast burst.
	returnTime clock.Millis = 20
)

// A retry is what the leader remembers of a budget for that.
type retry struct {
	busy    bool         // it had demand when it was last planned, or since
	beganAt clock.Millis // when it became busy
	may     bool         // the newest ask was for holders of a federated policy, who wanted more
	retryAt clock.Millis // no ask before then; 0 if the log has what the parent said
}

// awaitReturns makes requests wait where a retry may help: it writes into the link that the parent has one
// credit left. No grant changes, so the limit does not depend on it. NB: the true number must follow soon, see
// view.stale. A region that is cut off before that leaves the key to the fail policy.
func (l *Leader) awaitReturns(link *fsm.Link) {
	now := l.log.Now()
	trip := now - link.SentAt
	for i := range link.Grants {
		g := &link.Grants[i]
		b, refusals := l.budgets[id{g.Policy, g.Key}], clock.Millis(g.Others.Refusals)
		if b == nil {
			continue
		}
		switch b.retryAt = 0; {
		case !b.may, g.ParentLeft > 0, g.Others.Holders < 2:
		case refusals > retries, max(1, refusals)*trip > longestRetries:
		case now-b.beganAt < 2*graceOf(g.Window.End-g.Window.Start, l.trip):
			g.ParentLeft, b.retryAt = 1, now+returnTime*refusals
		}
	}
}
