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

// These constants bound the concurrency reports in one exchange. Reports that do not fit wait for
// the next exchange.
const (
	maxReports     = 1024
	maxReportBytes = 96 << 10
)

// maxReportBackoff caps the backoff between failed exchanges while concurrency reports are due and
// their shares can still be renewed in time.
const maxReportBackoff = 100 * time.Millisecond

// A reportQueue has the concurrency keys whose report is due, oldest first.
type reportQueue struct {
	// mu guards due. No other mutex is locked while mu is held.
	mu  sync.Mutex
	due []*concurrencyKey
}

func (r *reportQueue) add(keys ...*concurrencyKey) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.due = append(r.due, keys...)
}

func (r *reportQueue) hasDue() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return len(r.due) > 0
}

// take removes and returns as many keys as fit into one exchange.
func (r *reportQueue) take() (keys []*concurrencyKey) {
	r.mu.Lock()
	defer r.mu.Unlock()
	n := 0
	for bytes := 0; n < min(len(r.due), maxReports) && bytes < maxReportBytes; n++ {
		bytes += len(r.due[n].limiter.policy) + len(r.due[n].key) + itemOverhead
	}
	keys, r.due = r.due[:n:n], r.due[n:]
	return keys
}

// addConcurrencyReports adds the concurrency reports that are due to b. The sequence number of b
// must already be assigned, and e.mu must be held.
func (e *Edge) addConcurrencyReports(b *exchangeBatch, now clock.Nanos) {
	b.concurrencyKeys = e.reports.take()
	for _, o := range b.concurrencyKeys {
		u, urgent := o.buildReport(&e.holder, now)
		b.req.ConcurrencyReports = append(b.req.ConcurrencyReports, u)
		if urgent {
			b.linger = min(b.linger, clock.Nanos(o.lastShare.Load().Holders)*lingerPerHolder)
		}
	}
}

// requeueConcurrencyReports queues the concurrency keys of a failed exchange again.
func (e *Edge) requeueConcurrencyReports(b *exchangeBatch) {
	for i, o := range b.concurrencyKeys {
		// Do not retry the Leave report of an evicted key, unless the edge is closing. The key may
		// be in use again by now, and a late Leave would end its new share. The old share expires
		// by itself.
		if !b.req.ConcurrencyReports[i].Leave || e.closing {
			e.reports.add(o)
		}
	}
}

// applyPushedShares applies the shares in a message of the Watch stream to their concurrency keys.
func (e *Edge) applyPushedShares(shares []*tkcoordv1.Share) {
	for _, s := range shares {
		e.tablesMu.Lock()
		l := e.concurrencyLimiters[s.GetPolicy()]
		e.tablesMu.Unlock()
		if l == nil {
			continue
		}
		if o := l.find(s.Key); o != nil {
			o.applyPush(shareOf(s))
		}
	}
}

func (e *Edge) allConcurrencyLimiters() []*ConcurrencyLimiter {
	e.tablesMu.Lock()
	defer e.tablesMu.Unlock()
	return slices.Collect(maps.Values(e.concurrencyLimiters))
}

// eachConcurrencyKey calls f for every key of every concurrency limiter, while holding that key's
// mutex.
func (e *Edge) eachConcurrencyKey(f func(*concurrencyKey)) {
	for _, l := range e.allConcurrencyLimiters() {
		l.each(f)
	}
}

// forgetShares resets the shares of all concurrency limiters when the edge starts over as a new
// holder. Requests in flight may continue until the old deadline, and the new holder reports them.
func (e *Edge) forgetShares() {
	e.eachConcurrencyKey(func(o *concurrencyKey) {
		o.loadHolding().StartOver(0)
		o.publish()
		o.renew = true
		o.review(e.now())
	})
}

// renewShares makes the concurrency limiters of the named policies send a report immediately. If
// names is empty, all concurrency limiters do.
func (e *Edge) renewShares(names []string) {
	e.eachConcurrencyKey(func(o *concurrencyKey) {
		if len(names) == 0 || slices.Contains(names, o.limiter.policy) {
			o.renew = true
			o.review(e.now())
		}
	})
}

// endConcurrencyLimiters permanently stops all concurrency limiters and cancels the contexts of
// their slots. Call it after the exchange loop has stopped.
func (e *Edge) endConcurrencyLimiters() {
	e.eachConcurrencyKey(func(o *concurrencyKey) { o.end(ErrClosed) })
	for e.reports.hasDue() {
		e.reports.take()
	}
}

// drainConcurrencyLimiters waits until no concurrency limiter has requests in flight, or ctx ends.
// It then queues the reports that return the shares. A share that still has requests in flight is
// not returned, and expires instead.
func (e *Edge) drainConcurrencyLimiters(ctx context.Context) {
	for {
		var idle []*concurrencyKey
		busy := false
		e.eachConcurrencyKey(func(o *concurrencyKey) {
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
