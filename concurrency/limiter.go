package concurrency

import (
	"math"

	"github.com/tkcoord/tkcoord/clock"
)

// Millis is an instant or a duration in milliseconds; see clock.Millis.
type Millis = clock.Millis

// A Limiter estimates one adaptive concurrency limit. It does not count requests in flight. The caller
// does that, and passes the outcomes of requests to Observe or ObserveSamples.
//
// The same calls in the same order produce the same state, bit for bit. A Limiter is not safe for
// concurrent use, but a Clone may be used by another goroutine.
//
// Invariant: MinLimit <= estimate <= MaxLimit.
type Limiter struct {
	cfg      Config
	estimate float64
	lastRTT  Millis // the latest sample, or 0 before the first
	// minRTT is the minimum of the latest RTTWindow samples. Under the algorithm Probing it is
	// empty, and under the other algorithms prober is zero.
	minRTT slidingMin
	prober prober
}

// New returns a limiter that has seen no sample. cfg must be valid.
func New(cfg Config) Limiter {
	l := Limiter{cfg: cfg, estimate: float64(cfg.InitialLimit)}
	if cfg.Algorithm == Probing {
		l.prober = newProber()
	}
	return l
}

// Estimate returns the estimated number of concurrent requests that the service can handle, rounded
// down.
func (l *Limiter) Estimate() int64 { return int64(l.estimate) }

// Limit returns how many requests may be in flight at now: the Estimate, or fewer during a probe.
func (l *Limiter) Limit(now Millis) int64 {
	if l.isProbing(now) {
		return l.prober.probeLimit
	}
	return l.Estimate()
}

// LastRTT returns the newest sample, 0 before the first.
func (l *Limiter) LastRTT() Millis { return l.lastRTT }

// LowestRTT returns the estimated RTT of the service without load: the baseline of the algorithm
// Probing, or the minimum of the latest RTTWindow samples. ok is false if there is no estimate yet.
func (l *Limiter) LowestRTT() (rtt Millis, ok bool) {
	if b := l.prober.baseline; b.Count > 0 {
		return Millis(math.Round(b.mean())), true
	}
	if l.minRTT.n == 0 {
		return 0, false
	}
	return l.minRTT.at(0).rtt, true
}

// Reconfigure replaces the configuration, which must be valid. The estimate is clamped to the new
// bounds, and a probe ends. The samples are kept, unless the algorithm changes to or from Probing.
// If RTTWindow has shrunk, the next sample drops the oldest ones.
func (l *Limiter) Reconfigure(cfg Config) {
	estimate := l.estimate
	if (cfg.Algorithm == Probing) != (l.cfg.Algorithm == Probing) {
		*l = New(cfg)
	} else if cfg != l.cfg {
		l.prober.round, l.prober.probeLimit = round{}, 0
	}
	l.cfg = cfg
	l.estimate = l.clamp(estimate)
}

// Observe records a request that ended at now > 0. rtt is its duration; a negative value counts as
// 0. atAcquire is the number of requests in flight when it was admitted, including itself. dropped
// is true if the caller reported the request as dropped, which counts as a sign of overload.
func (l *Limiter) Observe(now, rtt Millis, atAcquire int64, dropped bool) {
	rtt = max(0, rtt)
	if l.cfg.Algorithm != Probing {
		l.observeRTT(rtt, atAcquire, dropped)
		return
	}
	var s Samples
	s.Add(float64(rtt), 1, dropped)
	l.lastRTT = rtt
	l.observeRound(now, s, atAcquire)
}

// ObserveSamples records the requests that a report summarizes, at now > 0. inFlight is the recent
// peak of all requests in flight. For the algorithms of the ThrottleKit contract, the report is one
// sample with the mean latency, which counts as dropped if any of the requests was.
func (l *Limiter) ObserveSamples(now Millis, s Samples, inFlight int64) {
	if s.IsEmpty() {
		return
	}
	if s.Count > 0 {
		l.lastRTT = Millis(math.Ceil(s.mean()))
	}
	if l.cfg.Algorithm == Probing {
		l.observeRound(now, s, inFlight)
	} else if l.lastRTT > 0 {
		l.observeRTT(l.lastRTT, inFlight, s.Dropped > 0)
	}
}

// observeRTT implements Observe for the algorithms of the ThrottleKit contract. The RTT of a dropped
// request also counts as a sample.
func (l *Limiter) observeRTT(rtt Millis, atAcquire int64, dropped bool) {
	l.lastRTT = rtt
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
