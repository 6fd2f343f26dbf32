package monitor

import (
	"errors"
	"slices"
	"sync"
	"sync/atomic"
)

// ErrTooManyWatchers: MaxWatchers watch the Hub already.
var ErrTooManyWatchers = errors.New("too many watchers")

// watcherBuffer is how many denials may wait for a watcher. Further ones are dropped.
const watcherBuffer = 64

// A Watcher receives the denials that happen while it watches. If it reads too
// slowly, it misses some.
type Watcher struct {
	C      <-chan Denial
	c      chan Denial
	policy string
	hub    *Hub
}

// Watch returns a watcher of one policy, or of all if the name is empty. It
// fails with ErrTooManyWatchers. Close the watcher when it is not needed any
// more.
func (h *Hub) Watch(policy string) (*Watcher, error) {
	if h == nil {
		h = new(Hub) // which nothing is told
	}
	w := &Watcher{c: make(chan Denial, watcherBuffer), policy: policy, hub: h}
	w.C = w.c
	if !h.watchers.add(w) {
		return nil, ErrTooManyWatchers
	}
	return w, nil
}

// Close stops the watcher. Denials that wait can still be read from C, which is
// not closed.
func (w *Watcher) Close() { w.hub.watchers.remove(w) }

// watchers are those of a Hub.
type watchers struct {
	mu  sync.Mutex // guards changes
	all atomic.Pointer[[]*Watcher]
}

// publish offers a denial to those who watch its policy.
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
		default: // it does not keep up
		}
	}
}

func (s *watchers) add(w *Watcher) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	var all []*Watcher
	if p := s.all.Load(); p != nil {
		all = *p
	}
	if len(all) >= MaxWatchers {
		return false
	}
	next := append(slices.Clip(all), w) // a copy: others read the old one
	s.all.Store(&next)
	return true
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

// EventsPerSecond is how many denials one stream carries at most.
const EventsPerSecond = 500

// A Gate lets at most EventsPerSecond events pass in each second since it was
// opened. It is not safe for concurrent use.
type Gate struct {
	opened int64 // ms
	second int64
	passed int
}

// NewGate returns a gate that is opened now, in ms on any clock.
func NewGate(now int64) *Gate { return &Gate{opened: now} }

// Allow reports whether an event may pass now, in ms on the same clock.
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
