package federation

import (
	"cmp"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency/share"
	"github.com/tkcoord/tkcoord/fsm"
)

// A ceiling is what the leader remembers about one concurrency limit of which the region's edges
// have shares. Its instants are on the region's clock.
type ceiling struct {
	id
	// told is the newest report to the parent.
	told share.Use
	// sentAt is when that report was sent.
	sentAt clock.Millis
	// due is when to check whether the report has changed. renewAt is when to send it even if it
	// has not.
	due, renewAt clock.Millis
	// rtts and samples are the sum and the number of the latencies that edges have reported since
	// sentAt.
	rtts, samples clock.Millis
	// dropped is true if an edge has reported a failed request since sentAt.
	dropped bool
}

const (
	// reportPause is the shortest time between two reports about one limit, in ms.
	reportPause clock.Millis = 20
	// maxUseBytes bounds the size of the concurrency reports in one request, so that they fit into
	// one log entry together with the asks.
	maxUseBytes = 64 << 10
)

// used records the concurrency report of an edge.
func (l *Leader) used(d *fsm.Draw) {
	x := id{d.Policy, d.Key}
	c := l.ceilings[x]
	if c == nil {
		c = &ceiling{id: x} // The state machine bounds the number of limits.
		l.ceilings[x] = c
	}
	if u := d.Use; u.RTT > 0 {
		c.rtts, c.samples, c.dropped = c.rtts+u.RTT, c.samples+1, c.dropped || u.Dropped
	}
	l.review(c)
}

// review makes a limit due, so that the next request checks whether its report has changed.
func (l *Leader) review(c *ceiling) {
	c.due = min(c.due, c.sentAt+reportPause)
	l.usesDue = min(l.usesDue, c.due)
}

// Pushed makes the region report on a limit immediately, because the parent has changed the
// region's share of it.
func (l *Leader) Pushed(policy, key string) {
	if c := l.ceilings[id{policy, key}]; c != nil {
		c.renewAt = 0
		l.review(c)
	}
}

// addUses adds the concurrency reports that are due to q, beginning with the limits that were
// reported longest ago.
func (l *Leader) addUses(m *fsm.Machine, q *Question) {
	now := q.SentAt
	if now < l.usesDue {
		return
	}
	var due []*ceiling
	l.usesDue = clock.MaxInstant
	for _, c := range l.ceilings {
		if c.due <= now {
			due = append(due, c)
		} else {
			l.usesDue = min(l.usesDue, c.due)
		}
	}
	slices.SortFunc(due, func(a, b *ceiling) int {
		return cmp.Or(cmp.Compare(a.sentAt, b.sentAt), cmp.Compare(a.policy, b.policy), cmp.Compare(a.key, b.key))
	})
	bytes := 0
	for _, c := range due {
		if len(q.Uses) < fsm.MaxUses && bytes < maxUseBytes {
			if u, ok := l.use(m, c, now); ok {
				q.Uses, bytes = append(q.Uses, u), bytes+len(u.Policy)+len(u.Key)+askBytes/2
			}
		}
		l.usesDue = min(l.usesDue, c.due)
	}
}

// use returns the report on a limit. ok is true if the report must be sent: the parent waits for
// it, the region needs a larger share, or a heartbeat is due.
func (l *Leader) use(m *fsm.Machine, c *ceiling, now clock.Millis) (u fsm.Use, ok bool) {
	x, held := m.Portion(c.policy, c.key)
	u = fsm.Use{Policy: c.policy, Key: c.key, Use: x.Use, RTT: c.rtts / max(1, c.samples), Dropped: c.dropped}
	if u.Leave = !held; u.Leave {
		delete(l.ceilings, c.id) // If this report is lost, the share expires at the parent.
		return u, true
	}
	owes := u.Applied != c.told.Applied || u.InUse < c.told.InUse && c.told.InUse > x.Share || u.Queues != c.told.Queues
	lacks := u.Want > x.Share && (u.Want > c.told.Want || c.samples > 0)
	if ok = now >= c.renewAt || owes || lacks; ok {
		every := max(x.Heartbeat, reportPause)
		// Heartbeats are aligned, so that all limits are renewed by one request.
		*c = ceiling{id: c.id, told: x.Use, sentAt: now, renewAt: now - now%every + every}
	}
	c.due = c.renewAt
	return u, ok
}
