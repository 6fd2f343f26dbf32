package edge

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
)

// Bounds of the uses in one exchange. What exceeds them goes into the next one.
const (
	maxUses     = 1024
	maxUseBytes = 96 << 10
)

// reportPause is the longest pause between attempts that fail while shares may still be renewed.
const reportPause = 100 * time.Millisecond

// reports are the occupancies whose report is due, oldest first.
type reports struct {
	mu  sync.Mutex // guards due; nothing else is locked while it is held
	due []*occupancy
}

func (r *reports) add(some ...*occupancy) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.due = append(r.due, some...)
}

func (r *reports) any() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return len(r.due) > 0
}

// take returns as many as fit into one exchange.
func (r *reports) take() (some []*occupancy) {
	r.mu.Lock()
	defer r.mu.Unlock()
	n := 0
	for bytes := 0; n < min(len(r.due), maxUses) && bytes < maxUseBytes; n++ {
		bytes += len(r.due[n].guard.policy) + len(r.due[n].key) + askOverhead
	}
	some, r.due = r.due[:n:n], r.due[n:]
	return some
}

// addUses adds the reports that are due to a batch that has its number. Call it with mu held.
func (e *Edge) addUses(b *batch, now clock.Nanos) {
	b.uses = e.reports.take()
	for _, o := range b.uses {
		u, urgent := o.report(&e.holder, now)
		b.req.ConcurrencyReports = append(b.req.ConcurrencyReports, u)
		if urgent {
			b.waits = min(b.waits, clock.Nanos(o.fleet.Load().Holders)*patiencePerHolder)
		}
	}
}

// putBackUses makes the reports of a batch without answers due again.
func (e *Edge) putBackUses(b *batch) {
	for i, o := range b.uses {
		// NB: a key that has left may be in use again by now, and a later leave would end its
		// new share. The old one ends by itself.
		if !b.req.ConcurrencyReports[i].Leave || e.retiring {
			e.reports.add(o)
		}
	}
}

// pushed handles shares that the watch brought.
func (e *Edge) pushed(shares []*tkcoordv1.Share) {
	for _, s := range shares {
		e.tables.Lock()
		g := e.guards[s.GetPolicy()]
		e.tables.Unlock()
		if g == nil {
			continue
		}
		if o := g.find(s.Key); o != nil {
			o.pushed(shareOf(s))
		}
	}
}

func (e *Edge) allGuards() []*Guard {
	e.tables.Lock()
	defer e.tables.Unlock()
	return slices.Collect(maps.Values(e.guards))
}

// everyOccupancy calls f for each key of each guard, with its mutex held.
func (e *Edge) everyOccupancy(f func(*occupancy)) {
	for _, g := range e.allGuards() {
		g.each(f)
	}
}

// forgetShares is the part of startOver that guards have. Requests in flight go on until their
// deadline, and are reported by the new holder.
func (e *Edge) forgetShares() {
	e.everyOccupancy(func(o *occupancy) {
		o.load().StartOver(0)
		o.publish()
		o.renew = true
		o.review(e.now())
	})
}

// renewShares has the guards of these policies report at once, all if names is empty.
func (e *Edge) renewShares(names []string) {
	e.everyOccupancy(func(o *occupancy) {
		if len(names) == 0 || slices.Contains(names, o.guard.policy) {
			o.renew = true
			o.review(e.now())
		}
	})
}

// endGuards fences all guards for good. Call it when the loop has ended.
func (e *Edge) endGuards() {
	e.everyOccupancy(func(o *occupancy) { o.end(ErrClosed) })
	for e.reports.any() {
		e.reports.take()
	}
}

// drainGuards waits until the requests of all guards have ended, or ctx has. Then it makes the reports
// due that give shares back. A share with requests in flight is not given back: it ends by itself.
func (e *Edge) drainGuards(ctx context.Context) {
	for {
		var idle []*occupancy
		busy := false
		e.everyOccupancy(func(o *occupancy) {
			busy = busy || o.count().InUse()+o.permits > 0
			if o.count().InUse() == 0 && o.sentAt != 0 {
				idle = append(idle, o)
			}
		})
		if !busy || ctx.Err() != nil {
			e.reports.add(idle...)
			return
		}
		select {
		case <-e.queue.wake:
		case <-ctx.Done():
		}
	}
}
