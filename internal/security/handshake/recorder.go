// Package handshake counts, logs and lists the connections that fail before their first request, on
// all listeners of a node. Such a peer often carries on without the node, as an Envoy does that fails
// open, so the node's side may be the only place where the failure shows.
package handshake

import (
	"cmp"
	"log/slog"
	"maps"
	"net"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/time/rate"
)

// A Listener names one of a node's listeners by the flag that sets its address.
type Listener string

// These are the listeners of a node. HTTP serves the metrics and the health checks.
const (
	GRPC   Listener = "grpc"
	Raft   Listener = "raft"
	Gossip Listener = "gossip"
	Envoy  Listener = "envoy"
	API    Listener = "api"
	HTTP   Listener = "http"
)

// Causes returns the causes with which a handshake can fail on the listener.
func (l Listener) Causes() []Cause {
	switch l {
	case Gossip:
		return []Cause{WrongKey, WrongCluster, OverLimit}
	case HTTP:
		return []Cause{UnexpectedTLS, WrongProtocol, OverLimit}
	}
	all := []Cause{
		Plaintext, UnexpectedTLS, TLSVersion, NoCertificate, UnknownAuthority, Expired, Revoked, InvalidCertificate,
		RejectedByPeer, WrongProtocol, OverLimit, Other,
	}
	if l == Raft {
		all = append(all, WrongCluster)
	}
	return all
}

// A Failure describes one failed handshake.
type Failure struct {
	Listener Listener
	Cause    Cause
	// Address is the peer's host:port.
	Address string
	// Name is the name that the peer's certificate claims. It is not verified, and may be empty.
	Name string
	// Detail is the text of the underlying error. It may be empty.
	Detail string
}

// Reason explains the failure, and says what to change.
func (f Failure) Reason() string {
	if f.Detail == "" {
		return advice[f.Cause]
	}
	return advice[f.Cause] + " (" + f.Detail + ")"
}

// An Entry counts the failures of one host on one listener with one cause. Failure is the latest.
type Entry struct {
	Failure
	Count int64
	Last  time.Time

	loggedAt time.Time
}

const (
	// maxEntries bounds the entries of each listener, so that a scan of one port cannot push out the
	// entries of another. When it is reached, the least recently updated entry is evicted.
	maxEntries = 100
	// maxText bounds Failure.Name and Failure.Detail, which the peer controls, in bytes.
	maxText = 300
	// logInterval is the shortest time between two log messages about one entry.
	logInterval = time.Minute
	// logBurst is how many messages about one listener may be logged at once. After that, one is
	// logged per second.
	logBurst = 20
)

// A Recorder records the failed handshakes of one node. It is safe for concurrent use.
type Recorder struct {
	log *slog.Logger

	mu        sync.Mutex // guards listeners and their contents
	listeners map[Listener]*history
}

// A history holds the failures of one listener.
type history struct {
	counts   map[Cause]int64
	entries  map[source]*Entry
	logLimit *rate.Limiter
}

type source struct {
	host  string
	cause Cause
}

// NewRecorder returns a Recorder that writes its warnings to log.
func NewRecorder(log *slog.Logger) *Recorder {
	return &Recorder{log: log, listeners: make(map[Listener]*history)}
}

// Record counts a failure, and logs it unless a similar one was logged within the last minute.
func (r *Recorder) Record(f Failure) {
	f.Name, f.Detail = truncate(f.Name), truncate(f.Detail)
	if count, shouldLog := r.add(f, time.Now()); shouldLog {
		r.log.Warn("handshake failed", "listener", string(f.Listener), "remote", f.Address, "name", f.Name, "cause", string(f.Cause),
			"count", count, "reason", f.Reason())
	}
}

// add updates the entry for f, and returns the entry's count.
func (r *Recorder) add(f Failure, now time.Time) (count int64, shouldLog bool) {
	host, _, _ := net.SplitHostPort(f.Address) // Addresses without a port share one entry.
	r.mu.Lock()
	defer r.mu.Unlock()
	h := r.listeners[f.Listener]
	if h == nil {
		h = &history{counts: make(map[Cause]int64), entries: make(map[source]*Entry), logLimit: rate.NewLimiter(1, logBurst)}
		r.listeners[f.Listener] = h
	}
	h.counts[f.Cause]++
	e := h.entry(source{host, f.Cause})
	e.Failure, e.Count, e.Last = f, e.Count+1, now
	if now.Sub(e.loggedAt) < logInterval || !h.logLimit.AllowN(now, 1) {
		return e.Count, false
	}
	e.loggedAt = now
	return e.Count, true
}

// entry returns the entry for key, and creates it if necessary.
func (h *history) entry(key source) *Entry {
	if h.entries[key] != nil {
		return h.entries[key]
	}
	if len(h.entries) >= maxEntries {
		delete(h.entries, slices.MinFunc(slices.Collect(maps.Keys(h.entries)), func(a, b source) int {
			return h.entries[a].Last.Compare(h.entries[b].Last)
		}))
	}
	h.entries[key] = new(Entry)
	return h.entries[key]
}

// Count returns how many handshakes have failed on a listener with a cause.
func (r *Recorder) Count(l Listener, c Cause) int64 {
	r.mu.Lock()
	defer r.mu.Unlock()
	if h := r.listeners[l]; h != nil {
		return h.counts[c]
	}
	return 0
}

// Entries returns copies of all entries, most recent first.
func (r *Recorder) Entries() (all []Entry) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, h := range r.listeners {
		for _, e := range h.entries {
			all = append(all, *e)
		}
	}
	slices.SortFunc(all, func(a, b Entry) int { return cmp.Or(b.Last.Compare(a.Last), cmp.Compare(a.Address, b.Address)) })
	return all
}

func truncate(s string) string { return strings.ToValidUTF8(s[:min(len(s), maxText)], "?") }
