package monitor

import (
	"cmp"
	"maps"
	"sync"
	"sync/atomic"

	"github.com/tkcoord/tkcoord/policy/strategy"
)

const (
	// IntervalMs is the length in ms of the intervals of the recent traffic. They start at its multiples.
	IntervalMs = 5_000
	// Intervals is how many complete intervals are kept, besides the current one.
	Intervals = 60
	// MaxTimelines is how many policies have their own recent traffic at a time. Each takes 8 to 70 KiB and
	// its keys. A policy gives up its place when it has had no request in any of the intervals.
	MaxTimelines = 1000
)

// Counts counts requests by their outcome.
type Counts struct {
	// Admitted includes the requests that edges have reported.
	Admitted int64
	Refused  ReasonCounts
	// Shadowed is the part of Admitted that only shadow mode has allowed.
	Shadowed int64
}

// countsOf returns the counts of one request. reason must be below strategy.NumReasons.
func countsOf(allowed bool, reason strategy.Reason) (c Counts) {
	if allowed {
		c.Admitted = 1
	} else {
		c.Refused[reason] = 1
	}
	return c
}

func (c *Counts) add(other *Counts) {
	c.Admitted, c.Shadowed = saturatingAdd(c.Admitted, other.Admitted), saturatingAdd(c.Shadowed, other.Shadowed)
	c.Refused.add(&other.Refused)
}

// Recent is the traffic of the last Intervals intervals and of the current one, for one policy or for all.
type Recent struct {
	// ByInterval has the intervals with requests, by their start in Unix ms.
	ByInterval map[int64]Counts
	// ByPolicy has the sums of the policies with requests. It is empty in the traffic of one policy.
	ByPolicy map[string]Counts
	// The lists of keys cover the current window of WindowMs and the one before.
	TopRequested, TopDenied, TopShadowed Ranking
	// Partial is true if ByPolicy, or the traffic of one policy, may lack requests because of MaxTimelines.
	Partial bool
}

func newRecent() *Recent {
	return &Recent{ByInterval: map[int64]Counts{}, ByPolicy: map[string]Counts{}}
}

// Add adds the traffic of another node to r.
func (r *Recent) Add(other *Recent) {
	for start, c := range other.ByInterval {
		addTo(r.ByInterval, start, &c)
	}
	for policy, c := range other.ByPolicy {
		addTo(r.ByPolicy, policy, &c)
	}
	r.TopRequested.add(other.TopRequested)
	r.TopDenied.add(other.TopDenied)
	r.TopShadowed.add(other.TopShadowed)
	r.Partial = r.Partial || other.Partial
}

func addTo[K comparable](sums map[K]Counts, key K, c *Counts) {
	sum := sums[key]
	sum.add(c)
	sums[key] = sum
}

// Recent returns this node's recent traffic under a policy, or under all policies if policy is empty. If
// withKeys is true, the traffic of a policy has its most frequent keys.
func (h *Hub) Recent(policy string, withKeys bool) *Recent {
	r := newRecent()
	if h == nil {
		return r
	}
	now, all := h.cfg.Now(), &h.timelines
	all.mu.RLock()
	selected := maps.Clone(all.byPolicy)
	all.mu.RUnlock()
	if policy == "" {
		r.Partial = all.overflow.addIntervalsTo(r, now) != Counts{}
		for name, t := range selected {
			if sum := t.addIntervalsTo(r, now); sum != (Counts{}) {
				r.ByPolicy[name] = sum
			}
		}
		return r
	}
	t := selected[policy]
	// Before the policy had a timeline, its requests may have been counted in the overflow.
	lacksHistory := t == nil || t.mayLackRequests(now)
	r.Partial = lacksHistory && !all.overflow.isIdle(now)
	if t != nil {
		t.addIntervalsTo(r, now)
		if withKeys {
			t.addKeysTo(r, now)
		}
	}
	return r
}

// timelines holds the recent traffic of all policies. The zero value is empty.
type timelines struct {
	// overflow counts the requests of the policies for which byPolicy has no room.
	overflow timeline
	// fullIn is the latest interval in which byPolicy was full of policies that are not idle.
	fullIn atomic.Int64

	mu       sync.RWMutex // guards byPolicy
	byPolicy map[string]*timeline
}

// add counts requests of a key, which may be empty, at the time now in Unix ms.
func (s *timelines) add(now int64, policy, key string, c *Counts) {
	s.mu.RLock()
	t := s.byPolicy[policy]
	s.mu.RUnlock()
	if t == nil && s.fullIn.Load() != intervalOf(now) {
		t = s.create(now, policy)
	}
	cmp.Or(t, &s.overflow).add(now, key, c)
}

// create returns the timeline of a policy, or nil if there is no room for it.
func (s *timelines) create(now int64, policy string) *timeline {
	s.mu.Lock()
	defer s.mu.Unlock()
	if t := s.byPolicy[policy]; t != nil {
		return t
	}
	if len(s.byPolicy) >= MaxTimelines {
		maps.DeleteFunc(s.byPolicy, func(_ string, t *timeline) bool { return t.isIdle(now) })
	}
	if len(s.byPolicy) >= MaxTimelines {
		s.fullIn.Store(intervalOf(now))
		return nil
	}
	if s.byPolicy == nil {
		s.byPolicy = make(map[string]*timeline)
	}
	t := &timeline{created: intervalOf(now), latest: intervalOf(now)}
	s.byPolicy[policy] = t
	return t
}

// intervalOf returns the number of the interval that contains now, counted from 1 at the Unix epoch.
func intervalOf(now int64) int64 { return max(now, 0)/IntervalMs + 1 }

// A timeline holds the recent traffic of one policy.
type timeline struct {
	// created is the number of the interval in which the timeline was created.
	created int64

	mu sync.Mutex // guards the fields below
	// latest is the number of the latest interval with a request.
	latest int64
	// ring has each interval at its number modulo the length.
	ring [Intervals + 1]numberedCounts
	// keys has the latest window with requests. previousKeys has only the keys of the window just before that one.
	keys         windowKeys
	previousKeys Recent
}

type numberedCounts struct {
	interval int64
	Counts
}

// windowKeys has the most frequent keys of the window that begins at start, in Unix ms.
type windowKeys struct {
	start                       int64
	requested, denied, shadowed heavyHitters
}

func (w *windowKeys) rankings() Recent {
	return Recent{TopRequested: w.requested.ranking(), TopDenied: w.denied.ranking(), TopShadowed: w.shadowed.ranking()}
}

func (t *timeline) add(now int64, key string, c *Counts) {
	t.mu.Lock()
	defer t.mu.Unlock()
	interval := intervalOf(now)
	slot := &t.ring[interval%int64(len(t.ring))]
	if slot.interval != interval {
		*slot = numberedCounts{interval: interval}
	}
	slot.add(c)
	t.latest = interval
	if key == "" {
		return
	}
	if start := windowOf(now); start > t.keys.start {
		t.previousKeys = Recent{}
		if start == t.keys.start+WindowMs {
			t.previousKeys = t.keys.rankings()
		}
		t.keys = windowKeys{start: start}
	}
	keys, denied := &t.keys, c.Refused.Denied()
	if n := saturatingAdd(c.Admitted, denied); n > 0 {
		keys.requested.add(key, n)
	}
	if denied > 0 {
		keys.denied.add(key, denied)
	}
	if c.Shadowed > 0 {
		keys.shadowed.add(key, c.Shadowed)
	}
}

func (t *timeline) isIdle(now int64) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.latest == 0 || t.latest < intervalOf(now)-Intervals
}

// mayLackRequests reports whether t is younger than the oldest interval that is kept.
func (t *timeline) mayLackRequests(now int64) bool { return t.created >= intervalOf(now)-Intervals }

// addIntervalsTo adds the recent intervals to r.ByInterval, and returns their sum.
func (t *timeline) addIntervalsTo(r *Recent, now int64) (sum Counts) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for i := range t.ring {
		if slot := &t.ring[i]; slot.interval >= max(1, intervalOf(now)-Intervals) {
			addTo(r.ByInterval, (slot.interval-1)*IntervalMs, &slot.Counts)
			sum.add(&slot.Counts)
		}
	}
	return sum
}

func (t *timeline) addKeysTo(r *Recent, now int64) {
	t.mu.Lock()
	start, latest, previous := t.keys.start, t.keys.rankings(), t.previousKeys
	t.mu.Unlock()
	if start >= windowOf(now)-WindowMs {
		r.Add(&latest)
	}
	if start >= windowOf(now) {
		r.Add(&previous)
	}
}
