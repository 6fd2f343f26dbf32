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

	mu      sync.Mutex // guards the rest, and writes of occupancy.localEstimate
	limiter *concurrency.Limiter
	rtts    []clock.Millis // a ring, without a limiter
	n       uint           // since the last report
	dropped bool
}

// maxSamples is of how many requests a report has the median.
const maxSamples = 32

// configure handles new terms of the policy.
func (s *samples) configure(o *guardKey, cfg concurrency.Config) {
	s.mu.Lock()
	defer s.mu.Unlock()
	own := int64(math.MaxInt64)
	switch {
	case cfg.Aggregate == "":
		s.limiter = nil
	case s.limiter == nil:
		s.limiter = new(concurrency.New(cfg))
		fallthrough
	default:
		s.limiter.Reconfigure(cfg)
		own = s.limiter.Limit()
	}
	if cfg.Adaptive() && s.rtts == nil {
		s.rtts = make([]clock.Millis, maxSamples)
	}
	o.localEstimate.Store(own)
	o.adaptive.Store(cfg.Adaptive())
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
		s.rtts[s.n%maxSamples] = rtt
		s.n, s.dropped = s.n+1, s.dropped || dropped
		return
	}
	// The estimate is of the whole service, so the requests of the others count. Without them a
	// fleet of three would never seem busy. A probe can only hold back those of this edge.
	inFlight := c.inUse
	if !s.limiter.Probing() {
		inFlight += c.key.lastShare.Load().Others
	}
	s.limiter.Observe(1+clock.Millis(now/clock.NanosPerMilli), rtt, inFlight, dropped)
	if own := s.limiter.Limit(); own != c.key.localEstimate.Load() {
		c.key.localEstimate.Store(own)
	}
}

// fillReport adds to a use what the cluster needs.
func (s *samples) fillReport(u *tkcoordv1.ConcurrencyReport) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.limiter != nil {
		u.Estimate = s.limiter.Estimate()
	} else if kept := s.rtts[:min(s.n, maxSamples)]; len(kept) > 0 {
		slices.Sort(kept)
		u.RttMs, u.Dropped = int64(kept[(len(kept)-1)/2]), s.dropped
	}
	s.n, s.dropped = 0, false
	s.fresh.Store(false)
}
