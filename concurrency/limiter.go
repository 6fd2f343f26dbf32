package concurrency

import (
	"math"

	"github.com/tkcoord/tkcoord/clock"
)

// Millis is an instant or a duration in milliseconds; see clock.Millis.
type Millis = clock.Millis

// A Limiter estimates one adaptive concurrency limit, like the adaptive guard of the ThrottleKit
// contract. It does not count requests in flight. The caller does that, and passes the outcome of
// each request to Observe.
//
// The same samples in the same order produce the same state, bit for bit. A Limiter is not safe for
// concurrent use, but a Clone may be used by another goroutine.
//
// Invariant: MinLimit <= estimate <= MaxLimit.
type Limiter struct {
	cfg      Config
	estimate float64
	lastRTT  Millis     // the latest sample, or 0 before the first
	minRTT   slidingMin // the minimum of the latest RTTWindow samples
	probe    probe
}

// New returns a limiter that has seen no sample. cfg must be valid.
func New(cfg Config) Limiter { return Limiter{cfg: cfg, estimate: float64(cfg.InitialLimit)} }

// Estimate returns the estimated number of concurrent requests that the service can handle, rounded
// down.
func (l *Limiter) Estimate() int64 { return int64(l.estimate) }

// Limit returns how many requests may be in flight: the Estimate, or fewer during a probe.
func (l *Limiter) Limit() int64 {
	if l.Probing() {
		return min(l.Estimate(), int64(l.cfg.Recalibration.Limit))
	}
	return l.Estimate()
}

// LastRTT returns the newest sample, 0 before the first.
func (l *Limiter) LastRTT() Millis { return l.lastRTT }

// LowestRTT returns the minimum of the latest RTTWindow samples. ok is false before the first
// sample.
func (l *Limiter) LowestRTT() (rtt Millis, ok bool) {
	if l.minRTT.n == 0 {
		return 0, false
	}
	return l.minRTT.at(0).rtt, true
}

// Reconfigure replaces the configuration, which must be valid. The estimate is clamped to the new
// bounds, and the samples are kept. If RTTWindow has shrunk, the next Observe drops the oldest
// samples.
func (l *Limiter) Reconfigure(cfg Config) {
	if cfg.Recalibration != l.cfg.Recalibration && l.minRTT.n > 0 {
		l.probe, l.lastRTT = probe{}, l.minRTT.at(l.minRTT.n-1).rtt // discard the probe's samples
	}
	l.cfg = cfg
	l.estimate = l.clamp(l.estimate)
}

// Observe records a request that ended at now > 0. rtt is its duration; a negative value counts as
// 0. atAcquire is the number of requests in flight when it was admitted, including itself. dropped
// is true if the caller reported the request as dropped, which counts as a sign of overload. Except
// during a probe, the RTT of a dropped request also counts as a sample.
func (l *Limiter) Observe(now, rtt Millis, atAcquire int64, dropped bool) {
	rtt = max(0, rtt)
	l.lastRTT = rtt
	if l.Probing() {
		l.observeProbe(now, rtt, atAcquire, dropped)
		return
	}
	l.startProbe(now)
	noload := l.minRTT.push(rtt, l.cfg.RTTWindow)
	busy := float64(2*atAcquire) >= l.estimate
	if l.cfg.Algorithm == AIMD {
		l.aimd(rtt, noload, busy, dropped)
	} else {
		l.gradient2(rtt, noload, busy, dropped)
	}
}

// gradient2 updates the estimate by the rule Gradient2. noload is the minimum RTT, which stands for
// the RTT of the unloaded service. busy is true if at least half of the estimate was in use when
// the request was admitted.
func (l *Limiter) gradient2(rtt, noload Millis, busy, dropped bool) {
	gradient := 1.0
	switch {
	case dropped:
		gradient = 0.5
	case !busy:
		return // the limit is underused, so the sample says nothing about it
	case rtt > 0:
		gradient = min(max(float64(l.cfg.Tolerance*float64(noload))/float64(rtt), 0.5), 1)
	}
	next := float64(l.estimate*gradient) + math.Sqrt(l.estimate)
	l.estimate = l.clamp(float64(l.estimate*(1-l.cfg.Smoothing)) + float64(next*l.cfg.Smoothing))
}

// aimd updates the estimate by the rule AIMD. Its parameters are those of gradient2.
func (l *Limiter) aimd(rtt, noload Millis, busy, dropped bool) {
	switch {
	case dropped || float64(rtt) > float64(float64(noload)*l.cfg.Tolerance):
		l.estimate = max(float64(l.cfg.MinLimit), math.Floor(l.estimate*l.cfg.BackoffRatio))
	case busy:
		l.estimate = min(float64(l.cfg.MaxLimit), l.estimate+1)
	}
}

func (l *Limiter) clamp(x float64) float64 {
	return min(max(x, float64(l.cfg.MinLimit)), float64(l.cfg.MaxLimit))
}

// Clone returns a deep copy of l. It copies only the samples that can still become the minimum,
// which are usually few.
func (l *Limiter) Clone() Limiter {
	c := *l
	c.minRTT.ring = append([]sample(nil), l.minRTT.ring...)
	return c
}
