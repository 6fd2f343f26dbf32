package guard

import (
	"cmp"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
)

// maxRefusals bounds the number of entries in refusals. When it is reached, the least recently
// updated entry is evicted.
const maxRefusals = 1000

// refusals records the requests that callers were not authorized to make, aggregated by caller and
// method. It is safe for concurrent use.
type refusals struct {
	// observe updates the metrics for each recorded request.
	observe func(method string, enforced bool)
	log     *slog.Logger

	mu  sync.Mutex // guards all
	all map[refusedCaller]*tkcoordv1.Refusal
}

// A refusedCaller is the key of an entry in refusals: one caller, in one role, calling one method.
type refusedCaller struct {
	name, method string
	role         access.Role
}

// record counts an unauthorized request. enforced is false if a lenient node let the request
// through. Only the first request of each entry is logged.
func (r *refusals) record(c *incoming.Caller, method, reason string, enforced bool) {
	r.observe(method, enforced)
	key, now := refusedCaller{c.Name, method, c.Role}, time.Now().UnixMilli()
	r.mu.Lock()
	defer r.mu.Unlock()
	e := r.all[key]
	if e == nil {
		if len(r.all) >= maxRefusals {
			r.evictOldest()
		}
		e = &tkcoordv1.Refusal{Name: c.Name, Role: string(c.Role), Method: method}
		r.all[key] = e
		text := "call refused"
		if !enforced {
			text = "call would be refused with --roles enforce"
		}
		r.log.Warn(text, "caller", c, "method", method, "reason", reason)
	}
	e.Calls, e.LastMs, e.Address, e.Reason = e.Calls+1, now, c.Address, reason
}

// evictOldest removes the least recently updated entry. The caller must hold r.mu.
func (r *refusals) evictOldest() {
	var oldest refusedCaller
	at := int64(-1)
	for k, e := range r.all {
		if at < 0 || e.LastMs < at {
			oldest, at = k, e.LastMs
		}
	}
	delete(r.all, oldest)
}

// list returns copies of all entries, most recent first.
func (r *refusals) list() (all []*tkcoordv1.Refusal) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, e := range r.all {
		all = append(all, &tkcoordv1.Refusal{
			Name:    e.Name,
			Role:    e.Role,
			Address: e.Address,
			Method:  e.Method,
			Reason:  e.Reason,
			Calls:   e.Calls,
			LastMs:  e.LastMs,
		})
	}
	slices.SortFunc(all, func(a, b *tkcoordv1.Refusal) int {
		return cmp.Or(cmp.Compare(b.LastMs, a.LastMs), cmp.Compare(a.Name, b.Name), cmp.Compare(a.Method, b.Method))
	})
	return all
}

// Refusals lists the calls that this node has refused or, if it is lenient, would have refused, most recent first.
func (g *Guard) Refusals() []*tkcoordv1.Refusal { return g.refusals.list() }
