package monitor

import (
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/tkcoord/tkcoord/strategy"
)

// Config is what a Hub needs.
type Config struct {
	// Now returns the cluster clock in Unix ms. Counts are for windows of this
	// clock, so that all nodes have the same windows.
	Now func() int64
	// Configured returns the names of all policies. When MaxPolicies have counts
	// and another one needs room, the counts of policies that are not among them
	// are dropped, at most once in a window. If it is nil, none are ever dropped.
	Configured func() []string
}

// A Hub records what one node decides. Recording takes constant time and, once a
// policy and its most frequent keys are known, allocates nothing. A nil Hub records
// nothing. Safe for concurrent use.
type Hub struct {
	cfg   Config
	taps  atomic.Pointer[map[string]*tap] // replaced, never changed
	ring  ring
	watch watchers

	mu    sync.Mutex // guards the making of taps
	swept int64      // the window in which there was last room made
}

// New returns a Hub that has seen nothing.
func New(cfg Config) *Hub {
	h := &Hub{cfg: cfg}
	h.taps.Store(&map[string]*tap{})
	return h
}

// Decision records the decision of one check, and how long it took. Of a check
// of several keys record each, with an equal share of the time. cost is at
// least 1.
func (h *Hub) Decision(policy, strategy, key string, cost int64, d strategy.Decision, took time.Duration) {
	if h == nil {
		return
	}
	h.record(policy, event{kind: Limiter, strategy: strategy, key: key, cost: cost, d: d, ms: millis(took)})
}

// An Admission is a request for a slot, with its decision.
type Admission struct {
	Policy   string
	Strategy string // "" if the policy limits only concurrency
	Key      string
	Cost     int64
	Decision strategy.Decision
	Lane     Lane // what denied it
	Took     time.Duration
}

// Admission records the decision of one request for a slot.
func (h *Hub) Admission(a Admission) {
	if h == nil {
		return
	}
	h.record(a.Policy, event{
		kind: Admitter, strategy: a.Strategy, key: a.Key, cost: a.Cost, d: a.Decision, lane: a.Lane, ms: millis(a.Took),
	})
}

// Traffic is what an edge decided by itself for one key since its last report.
type Traffic struct {
	Policy, Strategy, Key string
	Admitted              int64 // credits: requests of a cost of 1 unless the edge says otherwise
	Denied                int64 // requests
	Limit                 int64
}

// Traffic adds what an edge decided to the counts of this node. Latencies and the newest
// denials do not include it, since an edge does not report these.
func (h *Hub) Traffic(t Traffic) {
	if h == nil {
		return
	}
	h.tap(t.Policy).add(h.cfg.Now(), shown(t.Key), &t)
}

func millis(d time.Duration) float64 { return float64(d) / float64(time.Millisecond) }

func (h *Hub) record(policy string, e event) {
	e.now = h.cfg.Now()
	e.key = shown(e.key)
	if e.d.Allowed {
		e.lane = None
	}
	if int(e.lane) > lanes {
		e.lane = Policy
	}
	h.tap(policy).record(&e)
	if e.d.Allowed {
		return
	}
	d := Denial{At: e.now, Policy: policy, Key: e.key, Lane: e.lane, Decision: e.d}
	h.ring.add(d)
	h.watch.tell(d)
}

// tap returns the tap of a policy, or that of Other.
func (h *Hub) tap(policy string) *tap {
	if t := (*h.taps.Load())[policy]; t != nil {
		return t
	}
	return h.add(policy)
}

// add makes the tap of a policy. If there are MaxPolicies, it first drops those
// that are no longer configured, at most once in a window.
func (h *Hub) add(policy string) *tap {
	h.mu.Lock()
	defer h.mu.Unlock()
	old := *h.taps.Load()
	if t := old[policy]; t != nil {
		return t
	}
	next := maps.Clone(old)
	if w := windowOf(h.cfg.Now()); len(next) >= MaxPolicies && h.cfg.Configured != nil && w > h.swept {
		h.swept = w
		names := h.cfg.Configured()
		slices.Sort(names)
		maps.DeleteFunc(next, func(name string, _ *tap) bool {
			_, found := slices.BinarySearch(names, name)
			return !found && name != Other
		})
	}
	if len(next) >= MaxPolicies {
		if t := next[Other]; t != nil {
			return t
		}
		policy = Other
	}
	t := &tap{name: policy}
	next[policy] = t
	h.taps.Store(&next)
	return t
}

// A ring holds the newest denials.
type ring struct {
	mu sync.Mutex // guards the rest
	n  int        // recorded so far, at most 2*Recent: then it falls back by Recent
	at [Recent]Denial
}

func (r *ring) add(d Denial) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.at[r.n%Recent] = d
	r.n++
	if r.n == 2*Recent {
		r.n = Recent
	}
}

// all returns the denials, oldest first.
func (r *ring) all() []Denial {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.n < Recent {
		return append([]Denial(nil), r.at[:r.n]...)
	}
	return append(append(make([]Denial, 0, Recent), r.at[r.n%Recent:]...), r.at[:r.n%Recent]...)
}
