package monitor

import (
	"cmp"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/tkcoord/tkcoord/policy/strategy"
)

// Config configures a Hub.
type Config struct {
	// Now returns the cluster clock in Unix ms. Counts are kept per window of this clock, so that
	// all nodes use the same windows.
	Now func() int64
	// Configured returns the names of all current policies. When the Hub already tracks MaxPolicies
	// policies and sees another one, it drops the counts of the policies that are no longer
	// configured, at most once per window. If Configured is nil, counts are never dropped.
	Configured func() []string
	// Limit returns the limit of a policy, which its keys have unless they have their own. If Limit is nil
	// or returns 0, the limit in a policy's latest decision stands for it. Limit is called for each check.
	Limit func(policy string) int64
}

// A Hub records the decisions of one node. Recording takes constant amortized time, and does not
// allocate once the Hub knows the policy and its most frequent keys. A nil *Hub records nothing. A Hub is
// safe for concurrent use.
type Hub struct {
	cfg Config
	// recorders maps policy names to their recorders. The map is copied on write.
	recorders  atomic.Pointer[map[string]*policyRecorder]
	timelines  timelines
	denials    denialRing
	deniedKeys deniedKeys
	watchers   watchers

	// mu serializes changes to recorders.
	mu sync.Mutex
	// sweptWindow is the start of the last window in which unconfigured policies were dropped.
	sweptWindow int64
}

// New returns an empty Hub.
func New(cfg Config) *Hub {
	h := &Hub{cfg: cfg}
	h.recorders.Store(&map[string]*policyRecorder{})
	return h
}

// RecordDecision records the decision of one check and its latency. cost must be at least 1. For a
// check of several keys, call it once for each key, with an equal share of the latency.
func (h *Hub) RecordDecision(policy, strategy, key string, cost int64, d strategy.Decision, took time.Duration) {
	if h == nil {
		return
	}
	h.record(policy, event{kind: Limiter, strategy: strategy, key: key, cost: cost, d: d, ms: millis(took)})
}

// An Admission is a request for a slot, together with its decision.
type Admission struct {
	Policy string
	// Strategy is "" if the policy limits only concurrency.
	Strategy string
	Key      string
	Cost     int64
	Decision strategy.Decision
	// Lane is the limit that denied the request. It is ignored if the request was allowed.
	Lane Lane
	Took time.Duration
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

// Traffic summarizes the decisions that an edge made locally for one key since its previous report.
type Traffic struct {
	Policy, Strategy, Key string
	// Admitted is the number of admitted requests, and Units is the sum of their costs.
	Admitted, Units int64
	// Refused has numbers of requests.
	Refused ReasonCounts
	// Window is the strategy.Decision.Window of the requests that a limit has denied.
	Window string
	// Shadowed has the requests that only shadow mode has allowed. They are not part of Admitted.
	Shadowed ReasonCounts
	Limit    int64
}

// RecordTraffic adds an edge's local decisions to the counts of this node. They do not appear in
// the latencies or in Report.Denials, because edges report only counts.
func (h *Hub) RecordTraffic(t Traffic) {
	if h == nil {
		return
	}
	now, key, shadowed := h.cfg.Now(), truncateKey(t.Key), t.Shadowed.Denied()
	h.recorderFor(t.Policy).addTraffic(now, key, &t)
	h.timelines.add(now, t.Policy, key, &Counts{Admitted: saturatingAdd(t.Admitted, shadowed), Refused: t.Refused, Shadowed: shadowed})
	for reason, n := range t.Refused {
		if n == 0 {
			continue
		}
		cause := DenialCause{Policy: t.Policy, Reason: strategy.Reason(reason)}
		if !strategy.PropertiesOf(cause.Reason).IsBlock && !cause.Reason.Undecided() {
			cause.Window = t.Window
		}
		h.deniedKeys.add(now, key, cause, n)
	}
}

// RecordOutcome counts a request that is not a check, or that nobody decided. It appears in the recent
// traffic, in the counts by reason and in the denials of its key, and nowhere else.
func (h *Hub) RecordOutcome(policy, key string, d strategy.Decision) {
	if h == nil || d.Reason >= strategy.NumReasons {
		return
	}
	now, counts := h.cfg.Now(), countsOf(d.Allowed, d.Reason)
	h.timelines.add(now, policy, truncateKey(key), &counts)
	if !d.Allowed {
		h.RecordDenial(key, DenialCause{policy, d.Window, d.Reason})
		h.recorderFor(policy).addRefusals(now, &counts.Refused)
	}
}

// RecordShadowed counts n requests of a key that only shadow mode has allowed, by the reason with which they
// would have been denied. RecordDecision and RecordAdmission do that themselves.
func (h *Hub) RecordShadowed(policy, key string, reason strategy.Reason, n int64) {
	if h == nil || reason >= strategy.NumReasons {
		return
	}
	var shadowed ReasonCounts
	shadowed[reason] = n
	now, key := h.cfg.Now(), truncateKey(key)
	h.recorderFor(policy).addShadowed(now, key, &shadowed)
	h.timelines.add(now, policy, key, &Counts{Shadowed: n})
}

func millis(d time.Duration) float64 { return float64(d) / float64(time.Millisecond) }

func (h *Hub) record(policy string, e event) {
	if e.d.Shadowed() {
		h.RecordShadowed(policy, e.key, e.d.Reason, 1)
	}
	if e.d.Reason.Undecided() {
		h.RecordOutcome(policy, e.key, e.d)
		return
	}
	if e.d.Reason >= strategy.NumReasons { // A later version has decided the request.
		e.d.Reason = strategy.ReasonNone
	}
	e.now, e.limit = h.cfg.Now(), e.d.Limit
	if h.cfg.Limit != nil && e.kind == Limiter {
		e.limit = cmp.Or(h.cfg.Limit(policy), e.limit)
	}
	e.key = truncateKey(e.key)
	if e.d.Allowed {
		e.lane = None
	}
	if int(e.lane) > lanes {
		e.lane = Policy
	}
	h.recorderFor(policy).record(&e)
	counts := countsOf(e.d.Allowed, e.d.Reason)
	h.timelines.add(e.now, policy, e.key, &counts)
	if e.d.Allowed {
		return
	}
	d := Denial{At: e.now, Policy: policy, Key: e.key, Lane: e.lane, Decision: e.d}
	h.denials.add(d)
	h.deniedKeys.add(e.now, e.key, DenialCause{policy, e.d.Window, e.d.Reason}, 1)
	h.watchers.publish(d)
}

// recorderFor returns the recorder of policy, which it creates if necessary. If the Hub already
// tracks MaxPolicies other policies, it returns the recorder of OtherPolicies.
func (h *Hub) recorderFor(policy string) *policyRecorder {
	if t := (*h.recorders.Load())[policy]; t != nil {
		return t
	}
	return h.addRecorder(policy)
}

// addRecorder creates the recorder of policy. If the Hub already tracks MaxPolicies policies, it
// first drops those that are no longer configured, at most once per window. If the Hub is still
// full, it returns the recorder of OtherPolicies.
func (h *Hub) addRecorder(policy string) *policyRecorder {
	h.mu.Lock()
	defer h.mu.Unlock()
	old := *h.recorders.Load()
	if t := old[policy]; t != nil {
		return t
	}
	next := maps.Clone(old)
	w := windowOf(h.cfg.Now())
	if maySweep := h.cfg.Configured != nil && w > h.sweptWindow; maySweep && len(next) >= MaxPolicies {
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

// A denialRing is a ring buffer of the most recent denials.
type denialRing struct {
	// mu guards n and buf.
	mu sync.Mutex
	// n counts the recorded denials. To avoid overflow, it is reset to MaxRecentDenials when it
	// reaches twice that value.
	n   int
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
