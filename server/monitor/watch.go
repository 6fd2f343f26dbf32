package monitor

import (
	"slices"
	"sync"
	"sync/atomic"
)

// watcherBuffer is how many unread denials are buffered for a watcher. Further denials are dropped.
const watcherBuffer = 64

// A Watcher receives on C the denials that are recorded while it is open. A Watcher that is read
// too slowly misses some denials.
type Watcher struct {
	C      <-chan Denial
	c      chan Denial
	policy string
	hub    *Hub
}

// Watch returns a Watcher for the denials of policy, or of all policies if policy is empty. Every
// Watcher adds work to each denial, so the caller must bound their number. It must close the Watcher
// when it is done.
func (h *Hub) Watch(policy string) *Watcher {
	if h == nil {
		h = new(Hub) // A nil Hub records nothing, so watch a Hub that nobody else uses.
	}
	w := &Watcher{c: make(chan Denial, watcherBuffer), policy: policy, hub: h}
	w.C = w.c
	h.watchers.add(w)
	return w
}

// Close stops the delivery of denials. It does not close C, from which buffered denials can still
// be read.
func (w *Watcher) Close() { w.hub.watchers.remove(w) }

// watchers is the set of a Hub's open watchers. The slice is copied on write, so publish needs no
// lock.
type watchers struct {
	// mu serializes changes to all.
	mu  sync.Mutex
	all atomic.Pointer[[]*Watcher]
}

// publish sends d to every watcher of its policy, without blocking.
func (s *watchers) publish(d Denial) {
	all := s.all.Load()
	if all == nil {
		return
	}
	for _, w := range *all {
		if w.policy != "" && w.policy != d.Policy {
			continue
		}
		select {
		case w.c <- d:
		default: // The watcher's buffer is full.
		}
	}
}

func (s *watchers) add(w *Watcher) {
	s.mu.Lock()
	defer s.mu.Unlock()
	var all []*Watcher
	if p := s.all.Load(); p != nil {
		all = *p
	}
	next := append(slices.Clip(all), w) // Clip forces a copy, because publish may be reading the old slice.
	s.all.Store(&next)
}

func (s *watchers) remove(w *Watcher) {
	s.mu.Lock()
	defer s.mu.Unlock()
	p := s.all.Load()
	if p == nil {
		return
	}
	next := slices.DeleteFunc(slices.Clone(*p), func(x *Watcher) bool { return x == w })
	if len(next) == 0 {
		s.all.Store(nil)
		return
	}
	s.all.Store(&next)
}

// EventsPerSecond is the maximum number of denials that one stream sends per second.
const EventsPerSecond = 500

// A Gate allows at most EventsPerSecond events in each whole second since its creation. It is not
// safe for concurrent use.
type Gate struct {
	// opened is when the Gate was created, in ms.
	opened int64
	// second is the current second, counted from opened.
	second int64
	// passed counts the events that were allowed in the current second.
	passed int
}

// NewGate returns a Gate whose first second starts at now, in ms on any clock.
func NewGate(now int64) *Gate { return &Gate{opened: now} }

// Allow reports whether an event may be sent at now, and counts the event if so. now is in ms on
// the clock that was used for NewGate.
func (g *Gate) Allow(now int64) bool {
	if s := (now - g.opened) / 1000; s != g.second {
		g.second, g.passed = s, 0
	}
	if g.passed == EventsPerSecond {
		return false
	}
	g.passed++
	return true
}
