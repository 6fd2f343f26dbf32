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
	cfg       Config
	recorders atomic.Pointer[map[string]*policyRecorder] // replaced, never changed
	denials   denialRing
	watchers  watchers

	mu          sync.Mutex // guards the making of taps
	sweptWindow int64      // the window in which there was last room made
}

// New returns a Hub that has seen nothing.
func New(cfg Config) *Hub {
	h := &Hub{cfg: cfg}
	h.recorders.Store(&map[string]*policyRecorder{})
	return h
}

// RecordDecision records the decision of one check, and how long it took. Of a check
// of several keys record each, with an equal share of the time. cost is at
// least 1.
func (h *Hub) RecordDecision(policy, strategy, key string, cost int64, d strategy.Decision, took time.Duration) {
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

// RecordAdmission records the decision of one request for a slot.
func (h *Hub) RecordAdmission(a Admission) {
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

// RecordTraffic adds what an edge decided to the counts of this node. Latencies and the newest
// denials do not include it, since an edge does not report these.
func (h *Hub) RecordTraffic(t Traffic) {
	if h == nil {
		return
	}
	h.recorderFor(t.Policy).addTraffic(h.cfg.Now(), truncateKey(t.Key), &t)
}

func millis(d time.Duration) float64 { return float64(d) / float64(time.Millisecond) }

func (h *Hub) record(policy string, e event) {
	e.now = h.cfg.Now()
	e.key = truncateKey(e.key)
	if e.d.Allowed {
		e.lane = None
	}
	if int(e.lane) > lanes {
		e.lane = Policy
	}
	h.recorderFor(policy).record(&e)
	if e.d.Allowed {
		return
	}
	d := Denial{At: e.now, Policy: policy, Key: e.key, Lane: e.lane, Decision: e.d}
	h.denials.add(d)
	h.watchers.publish(d)
}

// recorderFor returns the tap of a policy, or that of Other.
func (h *Hub) recorderFor(policy string) *policyRecorder {
	if t := (*h.recorders.Load())[policy]; t != nil {
		return t
	}
	return h.addRecorder(policy)
}

// addRecorder makes the tap of a policy. If there are MaxPolicies, it first drops those
// that are no longer configured, at most once in a window.
func (h *Hub) addRecorder(policy string) *policyRecorder {
	h.mu.Lock()
	defer h.mu.Unlock()
	old := *h.recorders.Load()
	if t := old[policy]; t != nil {
		return t
	}
	next := maps.Clone(old)
	if w := windowOf(h.cfg.Now()); len(next) >= MaxPolicies && h.cfg.Configured != nil && w > h.sweptWindow {
		h.sweptWindow = w
		names := h.cfg.Configured()
		slices.Sort(names)
		maps.DeleteFunc(next, func(name string, _ *policyRecorder) bool {
			_, found := slices.BinarySearch(names, name)
			return !found && name != OtherPolicies
		})
	}
	if len(next) >= MaxPolicies {
		if t := next[OtherPolicies]; t != nil {
			return t
		}
		policy = OtherPolicies
	}
	t := &policyRecorder{name: policy}
	next[policy] = t
	h.recorders.Store(&next)
	return t
}

// A denialRing holds the newest denials.
type denialRing struct {
	mu  sync.Mutex // guards the rest
	n   int        // recorded so far, at most 2*Recent: then it falls back by Recent
	buf [MaxRecentDenials]Denial
}

func (r *denialRing) add(d Denial) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.buf[r.n%MaxRecentDenials] = d
	r.n++
	if r.n == 2*MaxRecentDenials {
		r.n = MaxRecentDenials
	}
}

// all returns the denials, oldest first.
func (r *denialRing) all() []Denial {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.n < MaxRecentDenials {
		return append([]Denial(nil), r.buf[:r.n]...)
	}
	return append(append(make([]Denial, 0, MaxRecentDenials), r.buf[r.n%MaxRecentDenials:]...), r.buf[:r.n%MaxRecentDenials]...)
}
