package federation

import (
	"cmp"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency/share"
	"github.com/tkcoord/tkcoord/fsm"
)

// A ceiling is what the leader remembers of one concurrency limit of which edges have shares.
type ceiling struct {
	id
	told          share.Use    // the newest report
	sentAt        clock.Millis // of that
	due, renewAt  clock.Millis // when to look for a change, and when to report without one
	rtts, samples clock.Millis // sum and number of the times that edges have reported since
	dropped       bool
}

const (
	// reportPause is the shortest time between two reports about one limit.
	reportPause clock.Millis = 20
	// maxUseBytes bounds the uses of one question. With the asks they fit into one log entry.
	maxUseBytes = 64 << 10
)

// used notes the report of an edge.
func (l *Leader) used(d *fsm.Draw) {
	x := id{d.Policy, d.Key}
	c := l.ceilings[x]
	if c == nil {
		c = &ceiling{id: x} // as many as the state machine has
		l.ceilings[x] = c
	}
	if u := d.Use; u.RTT > 0 {
		c.rtts, c.samples, c.dropped = c.rtts+u.RTT, c.samples+1, c.dropped || u.Dropped
	}
	l.review(c)
}

// review has the next question look for a change of a limit.
func (l *Leader) review(c *ceiling) {
	c.due = min(c.due, c.sentAt+reportPause)
	l.usesDue = min(l.usesDue, c.due)
}

// Pushed makes the region report about a limit at once, since its share has changed.
func (l *Leader) Pushed(policy, key string) {
	if c := l.ceilings[id{policy, key}]; c != nil {
		c.renewAt = 0
		l.review(c)
	}
}

// addUses adds the reports that are due to a question, the oldest first.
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

// use returns the report about a limit, if there is news or a heartbeat is due.
func (l *Leader) use(m *fsm.Machine, c *ceiling, now clock.Millis) (u fsm.Use, ok bool) {
	x, held := m.Portion(c.policy, c.key)
	u = fsm.Use{Policy: c.policy, Key: c.key, Use: x.Use, RTT: c.rtts / max(1, c.samples), Dropped: c.dropped}
	if u.Leave = !held; u.Leave {
		delete(l.ceilings, c.id) // if the parent does not hear this, the share ends by itself
		return u, true
	}
	owes := u.Applied != c.told.Applied || u.InUse < c.told.InUse && c.told.InUse > x.Share || u.Queues != c.told.Queues
	lacks := u.Want > x.Share && (u.Want > c.told.Want || c.samples > 0)
	if ok = now >= c.renewAt || owes || lacks; ok {
		every := max(x.Heartbeat, reportPause)
		*c = ceiling{id: c.id, told: x.Use, sentAt: now, renewAt: now - now%every + every} // all limits in one question
	}
	c.due = c.renewAt
	return u, ok
}
