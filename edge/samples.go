package edge

import (
	"math"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency"
)

// samples are how the requests of an occupancy ended, for an adaptive limit. Either the cluster
// has the estimate, and each report has a summary for it, or this edge has one of its own.
type samples struct {
	fresh atomic.Bool // there are some since the last report

	mu      sync.Mutex // guards the rest, and writes of occupancy.own
	limiter *concurrency.Limiter
	newest  []clock.Millis // a ring, without a limiter
	n       uint           // since the last report
	dropped bool
}

// keptSamples is of how many requests a report has the median.
const keptSamples = 32

// follow handles new terms of the policy.
func (s *samples) follow(o *occupancy, terms concurrency.Config) {
	s.mu.Lock()
	defer s.mu.Unlock()
	own := int64(math.MaxInt64)
	switch {
	case terms.Aggregate == "":
		s.limiter = nil
	case s.limiter == nil:
		s.limiter = new(concurrency.New(terms))
		fallthrough
	default:
		s.limiter.Reconfigure(terms)
		own = s.limiter.Limit()
	}
	if terms.Adaptive() && s.newest == nil {
		s.newest = make([]clock.Millis, keptSamples)
	}
	o.own.Store(own)
	o.adaptive.Store(terms.Adaptive())
}

// add records the end of a request. Of several that end well at the same instant only one counts, so
// that none of them waits.
func (s *samples) add(now clock.Nanos, c *cell, dropped bool) {
	if dropped {
		s.mu.Lock()
	} else if !s.mu.TryLock() {
		return
	}
	defer s.mu.Unlock()
	setFlag(&s.fresh, true)
	// Rounded up: beside a lowest round trip of 0 all others would look slow.
	rtt := clock.Millis(min(max(1, (now-c.start+clock.NanosPerMilli-1)/clock.NanosPerMilli), math.MaxInt32))
	if s.limiter == nil {
		s.newest[s.n%keptSamples] = rtt
		s.n, s.dropped = s.n+1, s.dropped || dropped
		return
	}
	// The estimate is of the whole service, so the requests of the others count. Without them a
	// fleet of three would never seem busy. A probe can only hold back those of this edge.
	inFlight := c.inUse
	if !s.limiter.Probing() {
		inFlight += c.of.fleet.Load().Others
	}
	s.limiter.Observe(1+clock.Millis(now/clock.NanosPerMilli), rtt, inFlight, dropped)
	if own := s.limiter.Limit(); own != c.of.own.Load() {
		c.of.own.Store(own)
	}
}

// report adds to a use what the cluster needs.
func (s *samples) report(u *tkcoordv1.ConcurrencyReport) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.limiter != nil {
		u.Estimate = s.limiter.Estimate()
	} else if kept := s.newest[:min(s.n, keptSamples)]; len(kept) > 0 {
		slices.Sort(kept)
		u.RttMs, u.Dropped = int64(kept[(len(kept)-1)/2]), s.dropped
	}
	s.n, s.dropped = 0, false
	s.fresh.Store(false)
}
