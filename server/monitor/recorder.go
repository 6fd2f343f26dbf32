package monitor

import (
	"math"
	"sync"

	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A policyRecorder counts the decisions under one policy.
type policyRecorder struct {
	name string

	// mu guards the fields below.
	mu       sync.Mutex
	kind     Kind
	strategy string
	// window is the start of the window that analytics covers, in Unix ms.
	window int64
	analytics
	totals  totals
	latency latencies
	// limit is the policy's limit at the latest decision.
	limit int64
	// limitAt is the time of the latest decision in Unix ms, or 0 if there was none.
	limitAt int64
}

// analytics holds the counts of one window.
type analytics struct {
	allowed, denied  int64
	byLane           [lanes]int64
	byReason         ReasonCounts
	requestedKeys    heavyHitters
	deniedKeys       heavyHitters
	deniedKeysByLane [lanes]heavyHitters
	shadowed         ReasonCounts
	shadowedKeys     heavyHitters
}

// totals holds counters since their policyRecorder was created. They never decrease.
type totals struct {
	Allowed, Denied int64
	ByLane          [lanes]int64
	ByReason        ReasonCounts
	Shadowed        ReasonCounts
	// Units is the sum of the costs of the allowed requests. It saturates at math.MaxInt64.
	Units int64
}

// An event is one decision to be recorded.
type event struct {
	// limit is the limit of the policy. That of the key is d.Limit.
	limit int64
	// now is the cluster clock in Unix ms.
	now      int64
	kind     Kind
	strategy string
	// key has been truncated by truncateKey.
	key  string
	cost int64
	d    strategy.Decision
	lane Lane
	// ms is the latency of the decision in ms.
	ms float64
}

// record counts e in constant time.
func (t *policyRecorder) record(e *event) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.advanceWindow(e.now)
	t.kind, t.strategy = e.kind, e.strategy
	t.requestedKeys.add(e.key, 1)
	if e.d.Allowed {
		t.allowed++
		t.totals.Allowed++
		if !e.d.WouldDeny() {
			t.totals.Units = saturatingAdd(t.totals.Units, e.cost)
		}
	} else {
		t.denied++
		t.totals.Denied++
		t.byReason[e.d.Reason]++
		t.totals.ByReason[e.d.Reason]++
		t.deniedKeys.add(e.key, 1)
		if e.lane != None {
			t.byLane[e.lane-1]++
			t.totals.ByLane[e.lane-1]++
			t.deniedKeysByLane[e.lane-1].add(e.key, 1)
		}
	}
	t.limit, t.limitAt = e.limit, e.now
	t.latency.add(e.ms)
}

// addTraffic counts the decisions that an edge reported.
func (t *policyRecorder) addTraffic(now int64, key string, x *Traffic) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.advanceWindow(now)
	t.strategy = x.Strategy
	t.byReason.add(&x.Refused)
	t.totals.ByReason.add(&x.Refused)
	t.countShadowed(key, &x.Shadowed)
	allowed, denied := x.Admitted+x.Shadowed.Denied(), x.Refused.Denied()
	t.totals.Units = saturatingAdd(t.totals.Units, x.Units)
	if allowed+denied == 0 {
		return
	}
	t.requestedKeys.add(key, allowed+denied)
	t.allowed = saturatingAdd(t.allowed, allowed)
	t.totals.Allowed = saturatingAdd(t.totals.Allowed, allowed)
	if denied > 0 {
		t.denied = saturatingAdd(t.denied, denied)
		t.totals.Denied = saturatingAdd(t.totals.Denied, denied)
		t.deniedKeys.add(key, denied)
	}
	t.limit, t.limitAt = x.Limit, now
}

// addRefusals counts refused requests by their reason only.
func (t *policyRecorder) addRefusals(now int64, refused *ReasonCounts) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.advanceWindow(now)
	t.byReason.add(refused)
	t.totals.ByReason.add(refused)
}

// addShadowed counts requests of a key that only shadow mode has allowed.
func (t *policyRecorder) addShadowed(now int64, key string, shadowed *ReasonCounts) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.advanceWindow(now)
	t.countShadowed(key, shadowed)
}

// countShadowed implements addShadowed. t.mu must be held.
func (t *policyRecorder) countShadowed(key string, shadowed *ReasonCounts) {
	t.shadowed.add(shadowed)
	t.totals.Shadowed.add(shadowed)
	if n := shadowed.Denied(); n > 0 {
		t.shadowedKeys.add(key, n)
	}
}

// saturatingAdd returns a + b, or math.MaxInt64 if the sum would overflow. Neither argument may be
// negative.
func saturatingAdd(a, b int64) int64 { return a + min(b, math.MaxInt64-a) }

// advanceWindow clears the counts if now is in a later window. If now is in an earlier window,
// because the clock lags, the recorder stays in its current window and counts the event there.
func (t *policyRecorder) advanceWindow(now int64) {
	if w := windowOf(now); w > t.window {
		t.window, t.analytics = w, analytics{}
	}
}

// windowOf returns the start of the window that contains now. Both are in Unix ms.
func windowOf(now int64) int64 { return now - now%WindowMs }

// report returns a copy of the recorder's counts.
func (t *policyRecorder) report() PolicyReport {
	t.mu.Lock()
	defer t.mu.Unlock()
	o := PolicyReport{
		Name: t.name, Kind: t.kind, Strategy: t.strategy, Window: t.window,
		Allowed: t.allowed, Denied: t.denied, ByLane: t.byLane, ByReason: t.byReason,
		TopRequested: t.requestedKeys.ranking(), TopDenied: t.deniedKeys.ranking(),
		Shadowed: t.shadowed, TopShadowed: t.shadowedKeys.ranking(),
		Limit: t.limit, LimitAt: t.limitAt, Latency: t.latency.all(),
	}
	for i := range t.deniedKeysByLane {
		o.TopByLane[i] = t.deniedKeysByLane[i].ranking()
	}
	return o
}
