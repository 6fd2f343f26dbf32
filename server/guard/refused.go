package guard

import (
	"cmp"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/loglimit"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
)

const (
	// maxRefusals bounds the number of entries in refusals. When it is reached, the least recently updated entry is evicted.
	maxRefusals = 1000
	// maxTextsOfKind bounds the entries of one refusalKind. A text may quote the request, so a caller can cause any number of texts,
	// which must not evict the entries of other callers.
	maxTextsOfKind = 4
	// maxRefusalText is the length in characters to which the text of a refusal is cut.
	maxRefusalText = 500
)

// refusals records the calls that a caller's role forbids, and the invalid requests of applications. It is safe for concurrent use.
type refusals struct {
	// observe updates the metrics for each forbidden call.
	observe func(method string, enforced bool)
	log     *loglimit.Logger

	mu sync.Mutex // guards the fields below
	// all has the entries of each kind, one for each text, and size counts them.
	all  map[refusalKind][]*refusal
	size int
}

// A refusalKind is one caller, in one role, whose calls of one method fail for one cause.
type refusalKind struct {
	name, method, cause string
	role                access.Role
}

// A refusal is an entry in refusals.
type refusal struct {
	*tkcoordv1.Refusal
	// isOfApplication is true if the call is one that applications make.
	isOfApplication bool
}

func newRefusals(observe func(method string, enforced bool), log *slog.Logger) *refusals {
	return &refusals{observe: observe, log: loglimit.New(log), all: make(map[refusalKind][]*refusal)}
}

// A mistake is one call that a role forbids, or that is invalid. Its fields are those of a refusal.
type mistake struct {
	method, cause, text        string
	wasServed, isOfApplication bool
}

// logMessage returns the message of the log record for m.
func (m *mistake) logMessage() string {
	switch {
	case m.cause != reason.Forbidden:
		return "invalid request"
	case m.wasServed:
		return "call would be refused with --roles enforce"
	}
	return "call refused"
}

// recordForbidden counts a call that the role of c forbids. enforced is false if a lenient node has served the call.
func (r *refusals) recordForbidden(c *incoming.Caller, method, text string, enforced bool) {
	r.observe(method, enforced)
	r.record(c, mistake{method, reason.Forbidden, text, !enforced, isApplicationCall(c, method)})
}

// record counts a mistake of c in its entry. It logs each entry at most once a minute.
func (r *refusals) record(c *incoming.Caller, m mistake) {
	kind, text := refusalKind{c.Name, m.method, m.cause, c.Role}, wire.ValidUTF8(fmt.Sprintf("%.*s", maxRefusalText, m.text))
	r.mu.Lock()
	index := r.findEntry(kind, text)
	e := r.all[kind][index]
	e.Calls, e.LastMs, e.Address, e.Reason = e.Calls+1, time.Now().UnixMilli(), c.Address, text
	e.WasServed, e.isOfApplication = m.wasServed, m.isOfApplication
	calls := e.Calls
	r.mu.Unlock()
	r.log.Log(slog.LevelWarn, fmt.Sprint(kind, index), m.logMessage(), "caller", c, "method", m.method, "reason", text, "calls", calls)
}

// findEntry returns the index of the entry for a text among those of its kind, and creates the entry if there is room. Otherwise the
// text takes over the least recently updated entry together with its count, so that the sum of a kind stays right. The caller must
// hold r.mu.
func (r *refusals) findEntry(kind refusalKind, text string) int {
	entries := r.all[kind]
	if i := slices.IndexFunc(entries, func(e *refusal) bool { return e.Reason == text }); i >= 0 {
		return i
	}
	if len(entries) == maxTextsOfKind {
		return slices.Index(entries, slices.MinFunc(entries, compareAge))
	}
	if r.size == maxRefusals {
		r.evictOldest()
	}
	r.size++
	r.all[kind] = append(r.all[kind], &refusal{
		Refusal: &tkcoordv1.Refusal{Name: kind.name, Role: string(kind.role), Method: kind.method, Cause: kind.cause},
	})
	return len(r.all[kind]) - 1
}

// compareAge orders entries from the least recently updated one to the latest.
func compareAge(a, b *refusal) int { return cmp.Compare(a.LastMs, b.LastMs) }

// evictOldest removes the least recently updated entry. The caller must hold r.mu.
func (r *refusals) evictOldest() {
	var oldest *refusal
	var itsKind refusalKind
	for kind, entries := range r.all {
		if e := slices.MinFunc(entries, compareAge); oldest == nil || e.LastMs < oldest.LastMs {
			oldest, itsKind = e, kind
		}
	}
	r.size--
	r.all[itsKind] = slices.DeleteFunc(r.all[itsKind], func(e *refusal) bool { return e == oldest })
	if len(r.all[itsKind]) == 0 {
		delete(r.all, itsKind)
	}
}

// list returns copies of the entries that keep selects, most recent first.
func (r *refusals) list(keep func(*refusal) bool) (all []*tkcoordv1.Refusal) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, entries := range r.all {
		for _, e := range entries {
			if keep(e) {
				all = append(all, proto.CloneOf(e.Refusal))
			}
		}
	}
	slices.SortFunc(all, func(a, b *tkcoordv1.Refusal) int {
		return cmp.Or(
			cmp.Compare(b.LastMs, a.LastMs), cmp.Compare(a.Name, b.Name), cmp.Compare(a.Method, b.Method), cmp.Compare(a.Reason, b.Reason))
	})
	return all
}

// Refusals lists the calls that this node has refused or, if it is lenient, would have refused, most recent first.
func (g *Guard) Refusals() []*tkcoordv1.Refusal {
	return g.refusals.list(func(*refusal) bool { return true })
}

// RefusalsOfApplications is like Refusals, but lists only the calls of applications that have failed since a time on the wall clock.
func (g *Guard) RefusalsOfApplications(since time.Time) []*tkcoordv1.Refusal {
	return g.refusals.list(func(e *refusal) bool { return e.isOfApplication && e.LastMs >= since.UnixMilli() })
}
