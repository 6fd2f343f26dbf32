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

// samples collects the latencies and drops of a guard key's requests, for an adaptive concurrency
// limit. If the cluster runs the estimator, each report carries a summary of the samples. Otherwise
// the samples feed this edge's own estimator, and each report carries its estimate.
type samples struct {
	// fresh is true if a sample has been added since the last report.
	fresh atomic.Bool

	// mu guards the remaining fields, and writes to guardKey.localEstimate.
	mu sync.Mutex
	// limiter is this edge's own estimator. It is nil if the cluster runs the estimator, or the
	// limit is fixed.
	limiter *concurrency.Limiter
	// rtts is a ring buffer of the latest request latencies. It is used only if limiter is nil.
	rtts []clock.Millis
	// n is the number of latencies that were added to rtts since the last report.
	n uint
	// dropped is true if a request was dropped since the last report. It is used only if limiter is
	// nil.
	dropped bool
}

// maxSamples is the number of most recent latencies whose median a report carries.
const maxSamples = 32

// configure applies new concurrency settings of the policy. It creates, reconfigures or removes the
// local estimator.
func (s *samples) configure(o *guardKey, cfg concurrency.Config) {
	s.mu.Lock()
	defer s.mu.Unlock()
	estimate := int64(math.MaxInt64)
	switch {
	case cfg.Aggregate == "":
		s.limiter = nil
	case s.limiter == nil:
		s.limiter = new(concurrency.New(cfg))
		fallthrough
	default:
		s.limiter.Reconfigure(cfg)
		estimate = s.limiter.Limit()
	}
	if cfg.Adaptive() && s.rtts == nil {
		s.rtts = make([]clock.Millis, maxSamples)
	}
	o.localEstimate.Store(estimate)
	o.adaptive.Store(cfg.Adaptive())
}

// add records the latency and outcome of a finished request. To keep Release from blocking, it
// discards the sample of a successful request if the mutex is contended. Drops are always recorded.
func (s *samples) add(now clock.Nanos, c *cell, dropped bool) {
	if dropped {
		s.mu.Lock()
	} else if !s.mu.TryLock() {
		return
	}
	defer s.mu.Unlock()
	setFlag(&s.fresh, true)
	// Round up to at least 1 ms. Compared with a minimum latency of 0, every other request would
	// look slow.
	rtt := clock.Millis(min(max(1, (now-c.start+clock.NanosPerMilli-1)/clock.NanosPerMilli), math.MaxInt32))
	if s.limiter == nil {
		s.rtts[s.n%maxSamples] = rtt
		s.n, s.dropped = s.n+1, s.dropped || dropped
		return
	}
	// The estimate is for the whole service, so include the requests of the other edges. Otherwise,
	// with three or more edges, the service would never appear busy. The exception is a probe, in
	// which the estimator lowers its limit to measure the latency without load: it can throttle
	// only this edge's requests.
	inFlight := c.inUse
	if !s.limiter.Probing() {
		inFlight += c.key.lastShare.Load().Others
	}
	s.limiter.Observe(1+clock.Millis(now/clock.NanosPerMilli), rtt, inFlight, dropped)
	if estimate := s.limiter.Limit(); estimate != c.key.localEstimate.Load() {
		c.key.localEstimate.Store(estimate)
	}
}

// fillReport adds the local estimate, or the median latency and the drop flag, to the report u. It
// then starts a new sampling interval.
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
