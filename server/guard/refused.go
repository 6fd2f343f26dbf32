package guard

import (
	"cmp"
	"fmt"
	"log/slog"
	"math"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/loglimit"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
)

// RecentRefusal is for how long tkcoord top, tkcoord doctor and the console show a failed call. If the same error recurs after a
// longer pause, its count begins anew.
const RecentRefusal = 10 * time.Minute

const (
	// maxRefusals bounds the number of entries in refusals. When it is reached, the least recently updated kind is evicted.
	maxRefusals = 1000
	// maxTextsOfKind bounds the texts of one refusalKind that have entries of their own. One further entry counts all others. A text
	// may quote the request, so a caller can cause any number of texts, which must not evict the entries of other callers.
	maxTextsOfKind = 4
	// otherTextsPrefix begins the text of that further entry.
	otherTextsPrefix = "various other errors, of which the latest is: "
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
	kind, text := kindOf(c, &m), wire.ValidUTF8(fmt.Sprintf("%.*s", maxRefusalText, m.text))
	now := time.Now().UnixMilli()
	r.mu.Lock()
	index := r.findEntry(kind, text, now)
	if index == maxTextsOfKind {
		text = otherTextsPrefix + text
	}
	e := r.all[kind][index]
	if !e.isRecent(now) {
		e.Calls = 0
	}
	e.Calls, e.LastMs, e.Address, e.Method, e.Reason = e.Calls+1, now, c.Address, m.method, text
	e.WasServed, e.isOfApplication = m.wasServed, m.isOfApplication
	calls := e.Calls
	r.mu.Unlock()
	r.log.Log(slog.LevelWarn, fmt.Sprint(kind, index), m.logMessage(), "caller", c, "method", m.method, "reason", text, "calls", calls)
}

// kindOf returns the kind of a mistake of c. Anyone who reaches a listener can call any method without a credential, so all those calls
// are of one kind. Only those of an Envoy are kept apart, because it may then allow all requests.
func kindOf(c *incoming.Caller, m *mistake) refusalKind {
	if isStranger := c.Via == "" && m.cause == reason.Forbidden; isStranger && m.method != envoyv1.ShouldRateLimit {
		return refusalKind{name: c.Name, cause: m.cause}
	}
	return refusalKind{c.Name, m.method, m.cause, c.Role}
}

// isRecent reports whether e has been updated within RecentRefusal before now, which is in Unix ms.
func (e *refusal) isRecent(now int64) bool { return now-e.LastMs <= RecentRefusal.Milliseconds() }

// findEntry returns the index of the entry for a text among those of its kind, and creates the entry if necessary. If the kind has no
// room, the text takes the place of one that is no longer recent. Otherwise the result is maxTextsOfKind, the index of the entry for all
// other texts. The caller must hold r.mu.
func (r *refusals) findEntry(kind refusalKind, text string, now int64) int {
	own := r.all[kind][:min(len(r.all[kind]), maxTextsOfKind)]
	if i := slices.IndexFunc(own, func(e *refusal) bool { return e.Reason == text }); i >= 0 {
		return i
	}
	if i := slices.IndexFunc(own, func(e *refusal) bool { return !e.isRecent(now) }); i >= 0 && len(own) == maxTextsOfKind {
		return i
	}
	if len(r.all[kind]) <= maxTextsOfKind {
		if r.size >= maxRefusals {
			r.evictOldest()
		}
		r.size++
		entry := &tkcoordv1.Refusal{Name: kind.name, Role: string(kind.role), Cause: kind.cause}
		r.all[kind] = append(r.all[kind], &refusal{Refusal: entry})
	}
	return len(r.all[kind]) - 1
}

// evictOldest removes the entries of the kind that was least recently updated. The caller must hold r.mu.
func (r *refusals) evictOldest() {
	var oldest refusalKind
	oldestMs := int64(math.MaxInt64)
	for kind, entries := range r.all {
		latest := slices.MaxFunc(entries, func(a, b *refusal) int { return cmp.Compare(a.LastMs, b.LastMs) })
		if latest.LastMs < oldestMs {
			oldest, oldestMs = kind, latest.LastMs
		}
	}
	r.size -= len(r.all[oldest])
	delete(r.all, oldest)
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

// RefusalsOfApplications is like Refusals, but lists only the calls of applications that have failed within RecentRefusal.
func (g *Guard) RefusalsOfApplications() []*tkcoordv1.Refusal {
	now := time.Now().UnixMilli()
	return g.refusals.list(func(e *refusal) bool { return e.isOfApplication && e.isRecent(now) })
}
