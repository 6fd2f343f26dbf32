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
	maxReports     = 1024
	maxReportBytes = 96 << 10
)

// maxReportBackoff is the longest pause between attempts that fail while shares may still be renewed.
const maxReportBackoff = 100 * time.Millisecond

// reportQueue are the occupancies whose report is due, oldest first.
type reportQueue struct {
	mu  sync.Mutex // guards due; nothing else is locked while it is held
	due []*guardKey
}

func (r *reportQueue) add(some ...*guardKey) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.due = append(r.due, some...)
}

func (r *reportQueue) hasDue() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return len(r.due) > 0
}

// take returns as many as fit into one exchange.
func (r *reportQueue) take() (some []*guardKey) {
	r.mu.Lock()
	defer r.mu.Unlock()
	n := 0
	for bytes := 0; n < min(len(r.due), maxReports) && bytes < maxReportBytes; n++ {
		bytes += len(r.due[n].guard.policy) + len(r.due[n].key) + itemOverhead
	}
	some, r.due = r.due[:n:n], r.due[n:]
	return some
}

// addConcurrencyReports adds the reports that are due to a batch that has its number. Call it with mu held.
func (e *Edge) addConcurrencyReports(b *exchangeBatch, now clock.Nanos) {
	b.guardKeys = e.reports.take()
	for _, o := range b.guardKeys {
		u, urgent := o.buildReport(&e.holder, now)
		b.req.ConcurrencyReports = append(b.req.ConcurrencyReports, u)
		if urgent {
			b.linger = min(b.linger, clock.Nanos(o.lastShare.Load().Holders)*lingerPerHolder)
		}
	}
}

// requeueConcurrencyReports makes the reports of a batch without answers due again.
func (e *Edge) requeueConcurrencyReports(b *exchangeBatch) {
	for i, o := range b.guardKeys {
		// NB: a key that has left may be in use again by now, and a later leave would end its
		// new share. The old one ends by itself.
		if !b.req.ConcurrencyReports[i].Leave || e.closing {
			e.reports.add(o)
		}
	}
}

// applyPushedShares handles shares that the watch brought.
func (e *Edge) applyPushedShares(shares []*tkcoordv1.Share) {
	for _, s := range shares {
		e.tablesMu.Lock()
		g := e.guards[s.GetPolicy()]
		e.tablesMu.Unlock()
		if g == nil {
			continue
		}
		if o := g.find(s.Key); o != nil {
			o.applyPush(shareOf(s))
		}
	}
}

func (e *Edge) allGuards() []*Guard {
	e.tablesMu.Lock()
	defer e.tablesMu.Unlock()
	return slices.Collect(maps.Values(e.guards))
}

// eachGuardKey calls f for each key of each guard, with its mutex held.
func (e *Edge) eachGuardKey(f func(*guardKey)) {
	for _, g := range e.allGuards() {
		g.each(f)
	}
}

// forgetShares is the part of startOver that guards have. Requests in flight go on until their
// deadline, and are reported by the new holder.
func (e *Edge) forgetShares() {
	e.eachGuardKey(func(o *guardKey) {
		o.load().StartOver(0)
		o.publish()
		o.renew = true
		o.review(e.now())
	})
}

// renewShares has the guards of these policies report at once, all if names is empty.
func (e *Edge) renewShares(names []string) {
	e.eachGuardKey(func(o *guardKey) {
		if len(names) == 0 || slices.Contains(names, o.guard.policy) {
			o.renew = true
			o.review(e.now())
		}
	})
}

// endGuards fences all guards for good. Call it when the loop has ended.
func (e *Edge) endGuards() {
	e.eachGuardKey(func(o *guardKey) { o.end(ErrClosed) })
	for e.reports.hasDue() {
		e.reports.take()
	}
}

// drainGuards waits until the requests of all guards have ended, or ctx has. Then it makes the reports
// due that give shares back. A share with requests in flight is not given back: it ends by itself.
func (e *Edge) drainGuards(ctx context.Context) {
	for {
		var idle []*guardKey
		busy := false
		e.eachGuardKey(func(o *guardKey) {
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
