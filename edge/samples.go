package edge

import (
	"math"
	"sync"
	"sync/atomic"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency"
)

// samples collects the latencies and drops of a concurrency key's requests, for an adaptive
// concurrency limit. If the cluster runs the estimator, each report carries a summary of the
// samples. Otherwise the samples feed this edge's own estimator, and each report carries its
// estimate.
type samples struct {
	// fresh is true if a sample has been added since the last report.
	fresh atomic.Bool
	// skipped is the number of samples that add has discarded since the last report.
	skipped atomic.Int64

	// mu guards the remaining fields, and writes to concurrencyKey.localEstimate.
	mu sync.Mutex
	// limiter is this edge's own estimator. It is nil if the cluster runs the estimator, or the
	// limit is fixed.
	limiter *concurrency.Limiter
	// summary has the requests since the last report, and since is when the first of them finished,
	// on the edge's clock. They are used only if limiter is nil.
	summary concurrency.Samples
	since   clock.Nanos
}

// configure applies new concurrency settings of the policy. It creates, reconfigures or removes the
// local estimator.
func (s *samples) configure(o *concurrencyKey, cfg concurrency.Config) {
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
		estimate = s.limiter.Estimate()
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
		s.skipped.Add(1)
		return
	}
	defer s.mu.Unlock()
	setFlag(&s.fresh, true)
	if s.limiter == nil {
		if s.summary.IsEmpty() {
			s.since = now
		}
		s.summary.Add(float64(max(0, now-c.start))/float64(clock.NanosPerMilli), c.n, dropped)
		return
	}
	// Round up to at least 1 ms. Compared with a minimum latency of 0, every other request would
	// look slow.
	rtt := clock.Millis(min(max(1, (now-c.start+clock.NanosPerMilli-1)/clock.NanosPerMilli), math.MaxInt32))
	// The estimate is for the whole service, so include the requests of the other edges. Otherwise,
	// with three or more edges, the service would never appear busy.
	s.limiter.Observe(1+clock.Millis(now/clock.NanosPerMilli), rtt, c.inUse+c.key.lastShare.Load().Others, dropped)
	if estimate := s.limiter.Estimate(); estimate != c.key.localEstimate.Load() {
		c.key.localEstimate.Store(estimate)
	}
}

// fillReport adds the local estimate, or the summary of the samples, to the report u. It then starts
// a new sampling interval.
func (s *samples) fillReport(u *tkcoordv1.ConcurrencyReport, now clock.Nanos) {
	s.mu.Lock()
	defer s.mu.Unlock()
	skipped := float64(s.skipped.Swap(0))
	if s.limiter != nil {
		u.Estimate = s.limiter.Estimate()
	} else if x := &s.summary; !x.IsEmpty() {
		// The estimator computes the load from the sums, so the recorded requests stand in for the
		// skipped ones.
		scale := 1 + skipped/max(1, x.Count)
		u.Samples = &tkcoordv1.Samples{
			Count: math.Round(scale * x.Count), SumMs: scale * x.Sum, SumOfSquares: scale * x.Squares, WorkMs: scale * x.Work,
			Dropped: x.Dropped, AgeMs: int32(min(max(0, now-s.since)/clock.NanosPerMilli, math.MaxInt32)),
		}
	}
	s.summary = concurrency.Samples{}
	s.fresh.Store(false)
}
