package federation

import (
	"cmp"
	"math"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/concurrency/share"
	"github.com/tkcoord/tkcoord/fsm"
)

// A sharedLimit is what the leader remembers about one concurrency limit of which the region's
// edges have shares. Its instants are on the region's clock.
type sharedLimit struct {
	limitID
	// lastReport is the newest report to the parent.
	lastReport share.Report
	// sentAt is when that report was sent.
	sentAt clock.Millis
	// due is when to check whether the report has changed. renewAt is when to send it even if it
	// has not.
	due, renewAt clock.Millis
	// samples has the requests that edges have reported since sentAt, and samplesSince is when the
	// first of those requests finished.
	samples      concurrency.Samples
	samplesSince clock.Millis
}

const (
	// reportPause is for how many ms after a report about a limit the leader delays a report of
	// changes to that limit. A scheduled renewal may come sooner.
	reportPause clock.Millis = 20
	// maxReportBytes is the approximate bound on the size of the concurrency reports in one
	// request, so that they fit into one log entry together with the lease requests.
	maxReportBytes = 64 << 10
)

// recordConcurrencyReport records the concurrency report of an edge.
func (l *Leader) recordConcurrencyReport(d *fsm.Demand, now clock.Millis) {
	x := limitID{d.Policy, d.Key}
	c := l.sharedLimits[x]
	if c == nil {
		c = &sharedLimit{limitID: x} // The state machine bounds the number of limits.
		l.sharedLimits[x] = c
	}
	if s := d.Report.Samples; !s.IsEmpty() {
		if c.samples.IsEmpty() || now-s.Age < c.samplesSince {
			c.samplesSince = now - s.Age
		}
		c.samples.Merge(s)
	}
	l.markDue(c)
}

// markDue schedules a check of whether the report on a limit has changed. The check is due
// reportPause after the previous report, unless it is already due earlier.
func (l *Leader) markDue(c *sharedLimit) {
	c.due = min(c.due, c.sentAt+reportPause)
	l.reportsDue = min(l.reportsDue, c.due)
}

// HandleSharePush makes the region report on a limit even if the report has not changed, as soon as
// reportPause has passed since the previous report. It is called when the parent has changed the
// region's share of the limit, and when a request with a report on it has failed.
func (l *Leader) HandleSharePush(policy, key string) {
	if c := l.sharedLimits[limitID{policy, key}]; c != nil {
		c.renewAt = 0
		l.markDue(c)
	}
}

// addConcurrencyReports adds the concurrency reports that are due to q, beginning with the limits
// that were reported longest ago.
func (l *Leader) addConcurrencyReports(m *fsm.Machine, q *Request) {
	now := q.SentAt
	if now < l.reportsDue {
		return
	}
	var due []*sharedLimit
	l.reportsDue = clock.MaxInstant
	for _, c := range l.sharedLimits {
		if c.due <= now {
			due = append(due, c)
		} else {
			l.reportsDue = min(l.reportsDue, c.due)
		}
	}
	slices.SortFunc(due, func(a, b *sharedLimit) int {
		return cmp.Or(cmp.Compare(a.sentAt, b.sentAt), cmp.Compare(a.policy, b.policy), cmp.Compare(a.key, b.key))
	})
	bytes := 0
	for _, c := range due {
		if len(q.ConcurrencyReports) < fsm.MaxConcurrencyReports && bytes < maxReportBytes {
			if u, ok := l.concurrencyReport(m, c, now); ok {
				q.ConcurrencyReports, bytes = append(q.ConcurrencyReports, u), bytes+len(u.Policy)+len(u.Key)+leaseRequestBytes/2
			}
		}
		l.reportsDue = min(l.reportsDue, c.due)
	}
}

// concurrencyReport returns the report on a limit. ok is true if the report must be sent: the
// region's edges no longer have shares of the limit, the report has a change that the parent waits
// for, the region needs a larger share, or the share is due for renewal.
func (l *Leader) concurrencyReport(m *fsm.Machine, c *sharedLimit, now clock.Millis) (u fsm.ConcurrencyReport, ok bool) {
	x, held := m.RegionShare(c.policy, c.key)
	u = fsm.ConcurrencyReport{Policy: c.policy, Key: c.key, Report: x.Report, Samples: c.samples}
	if !u.Samples.IsEmpty() {
		u.Samples.Age = min(max(0, now-c.samplesSince), math.MaxInt32)
	}
	u.Leave = !held
	if u.Leave {
		delete(l.sharedLimits, c.limitID) // If this report is lost, the share expires at the parent.
		return u, true
	}
	last := &c.lastReport
	hasFreedExcess := last.InUse > x.Share && u.InUse < last.InUse
	parentWaits := u.Applied != last.Applied || u.UsesSlots != last.UsesSlots || hasFreedExcess
	wantsMore := u.Want > x.Share && (u.Want > last.Want || !c.samples.IsEmpty())
	needsMore := wantsMore || u.Need() > max(x.Share, last.Need())
	ok = now >= c.renewAt || parentWaits || needsMore
	if ok {
		every := max(x.Heartbeat, reportPause)
		// Heartbeats are aligned, so that all limits are renewed by one request.
		*c = sharedLimit{limitID: c.limitID, lastReport: x.Report, sentAt: now, renewAt: now - now%every + every}
	}
	c.due = c.renewAt
	return u, ok
}
