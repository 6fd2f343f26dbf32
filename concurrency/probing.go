package concurrency

import "math"

// This file implements the algorithm Probing. docs/decisions/concurrency.md has the reasons for
// its rules. Products are converted to float64 before they are added, which forbids fusing the two
// operations, so that replicas on different processors agree.

const (
	// minRound is how many ms a round measures at least, if it only raises the limit.
	minRound = 100
	// A round ends, however few requests have finished, when it has measured for maxRoundHeartbeats
	// heartbeats and for maxRoundLatencies times the latency.
	maxRoundHeartbeats, maxRoundLatencies = 6, 15
	// propagationTime is how many ms a lower limit is given to reach all edges.
	propagationTime = 250
	// precision is the noise at which the mean latency of a round is known well enough.
	// Probes refuse requests, so they end sooner.
	precision, probePrecision = 1.1, 1.15
	// startSamples is the number of latencies after which the first baseline is complete, even if it
	// is not precise. Rounds under a light load refine it until it has baselineSamples.
	startSamples, baselineSamples = 60, 1000

	// probeLoad is the load during a probe, as a fraction of the estimated capacity.
	probeLoad = 0.6
	// unsaturated is the fraction of its earlier throughput below which a service is not saturated.
	unsaturated = 0.78
	// Periodic probes are at least probeInterval ms apart, and at least probePause times the duration
	// of the previous probe.
	probeInterval, probePause = 30_000, 8
	// unconfirmedGrowth is the factor by which the limit may rise before a probe is due.
	unconfirmedGrowth = 1.5
	// significantChange is the factor from which a change of the latency or the limit is not noise.
	significantChange = 1.25
	// busyLoad is the average load, as a fraction of the limit, from which the limit is assumed to
	// refuse or delay requests.
	busyLoad = 2.0 / 3
	// pausedLoad is the lowest load, as a fraction of a round's peak, from which the limit of a probe is derived. A lower
	// average means that the traffic has paused, and says nothing about the load that has caused the latency.
	pausedLoad = 0.5
	// idleTolerance multiplies the tolerance while the load is below busyLoad.
	idleTolerance = 1.3
	// toleratedDrops is the fraction of requests that may be dropped without lowering the limit.
	toleratedDrops = 0.05

	// A round raises the limit by at most the fraction prober.step, which starts at one of the first
	// two values after a decrease. From fastStep on, rounds may be shorter than a heartbeat.
	stepAfterDrops, stepAfterDelay, fastStep, maxStep = 1.0 / 64, 1.0 / 8, 1.0 / 4, 1.0
)

// A prober is the state of the algorithm Probing, apart from the estimate. It divides time into
// rounds. The limit is constant during a round, and changes at its end according to the mean latency
// of the requests that finished in it. Instants are on the clock of the Limiter's caller.
type prober struct {
	// baseline describes the latencies of the service while no request queues. Only a probe can
	// raise its mean once isStarted is true.
	baseline Latencies
	// isStarted is true once the first baseline is complete.
	isStarted bool
	round     round
	// latency is the mean latency, in ms, of the latest round that had one, or 0.
	latency float64
	// step is the largest fraction by which the next round may raise the limit. It doubles with
	// each increase.
	step float64
	// decline is the product of the factors that the latest consecutive rounds have asked to lower
	// the limit by, or 1 if the latest round has not asked for that.
	decline float64
	// probeLimit is the limit during the current round if that round is a probe, and otherwise 0.
	probeLimit int64
	// probeAt is when the next periodic probe is due.
	probeAt Millis
	// confirmed is the estimate after the latest probe, or 0 if no probe has confirmed the baseline.
	confirmed float64
	// before has the mean latency, in ms, of the round before the latest series of probes, and the
	// highest throughput, in requests per ms, since the start of that round.
	before struct{ latency, throughput float64 }
}

// A round collects the samples for one decision.
type round struct {
	// startedAt is when the round began, or 0 before the first sample. Requests that finish before
	// settledAt may have run under the previous limit, and are not measured.
	startedAt, settledAt Millis
	// measured and dropped describe the requests that have finished since settledAt.
	measured Latencies
	dropped  float64
	// work is the sum of Samples.Work since startedAt.
	work float64
	// peak is the highest number of requests that were in flight.
	peak int64
}

func newProber() prober { return prober{step: maxStep, decline: 1} }

// roundDeadline returns from when the next sample ends the current round.
func (l *Limiter) roundDeadline() Millis {
	return l.prober.round.settledAt + max(maxRoundHeartbeats*l.cfg.Heartbeat, Millis(maxRoundLatencies*l.prober.latency))
}

// probeDeadline returns when a probe ends even without a further sample, because it may be the probe
// that keeps requests from starting.
func (l *Limiter) probeDeadline() Millis {
	deadline := l.roundDeadline()
	return deadline + (deadline-l.prober.round.settledAt)/2
}

// isProbing reports whether a probe lowers the limit at now.
func (l *Limiter) isProbing(now Millis) bool {
	return l.prober.probeLimit > 0 && now >= l.prober.round.startedAt && now <= l.probeDeadline()
}

// observeRound adds samples to the current round, and ends the round if it allows a decision.
func (l *Limiter) observeRound(now Millis, s Samples, inFlight int64) {
	p, r := &l.prober, &l.prober.round
	if r.startedAt == 0 || now < r.startedAt { // A recovery may have set the clock back.
		l.startRound(max(1, now-s.Age), 0)
		p.probeAt = min(p.probeAt, now+probeInterval)
	}
	isOverdue := now > l.roundDeadline()
	if p.probeLimit > 0 && !l.isProbing(now) {
		l.endProbe(now)
		return
	}
	r.work, r.peak = min(r.work+s.Work, maxSum), max(r.peak, min(inFlight, MaxMaxLimit))
	if now-s.Age >= r.settledAt || r.settledAt == r.startedAt || isOverdue && p.probeLimit == 0 {
		r.measured, r.dropped = r.measured.plus(s.Latencies), min(r.dropped+s.Dropped, maxSum)
	}

	mean, target := r.measured.mean(), l.target()
	noise, elapsed := l.noise(), float64(now-r.settledAt)
	isFull := elapsed >= float64(l.cfg.Heartbeat) // Every edge has had time to report.
	switch {
	case r.hasTooManyDrops():
		if isFull {
			l.backOff(now)
		}
	case r.measured.Count == 0:
		if isOverdue && p.probeLimit == 0 {
			l.startRound(now, 0)
		}
	case elapsed < max(minRound, min(p.baseline.mean(), p.latency)):
	case p.probeLimit > 0:
		if isFull && noise <= probePrecision || isOverdue {
			l.endProbe(now)
		}
	case !p.isStarted:
		if r.measured.Count >= min(l.estimate, float64(r.peak), startSamples) || isOverdue {
			l.extendBaseline(now)
		}
	case l.isFaster() && !isOverdue && !(isFull && noise <= significantChange):
	case mean*noise*significantChange <= target && p.step >= fastStep && l.raised(target/mean) > l.estimate,
		isFull && (noise <= precision || mean*noise < target || mean > target*noise):
		l.endRound(now, target/mean)
	case isOverdue:
		l.endRound(now, max(1, target/mean))
	}
}

// target returns the mean latency, in ms, that the limit aims at.
func (l *Limiter) target() float64 { return float64(l.cfg.Tolerance * l.prober.baseline.mean()) }

// noise returns the factor by which chance may have changed the mean latency of the round: one plus
// two standard errors.
func (l *Limiter) noise() float64 {
	return 1 + float64(2*l.prober.round.measured.relativeError(l.prober.baseline.spread()))
}

// isFaster reports whether the round is clearly faster than the baseline.
func (l *Limiter) isFaster() bool {
	return l.prober.round.measured.mean()*l.noise()*significantChange < l.prober.baseline.mean()
}

// hasTooManyDrops reports whether the dropped requests exceed toleratedDrops by more than chance
// explains.
func (r *round) hasTooManyDrops() bool {
	tolerated := float64(toleratedDrops * (r.measured.Count + r.dropped))
	return r.dropped > tolerated+float64(2*math.Sqrt(tolerated))+1
}

// load returns the average number of requests that were in flight in the round, without those that
// were dropped.
func (r *round) load(now Millis) float64 { return r.work / float64(max(1, now-r.startedAt)) }

// raised returns the estimate after an increase by at most factor. The increase starts from the
// round's peak, because the latency says nothing about a load that was not reached.
func (l *Limiter) raised(factor float64) float64 {
	highest := l.estimate + max(1, float64(l.estimate*l.prober.step))
	return l.clamp(max(l.estimate, min(highest, math.Round(min(l.estimate, float64(l.prober.round.peak))*min(factor, 2)))))
}

// startRound begins a round that ignores the requests that finish in its first settle ms.
func (l *Limiter) startRound(now Millis, settle float64) {
	l.prober.round, l.prober.probeLimit = round{startedAt: now, settledAt: now + Millis(settle)}, 0
}

// setEstimate changes the estimate and begins a round, which first waits for the change to affect
// the latency. A lower limit takes longer, because the queue must drain.
func (l *Limiter) setEstimate(now Millis, estimate float64) {
	before, settle := l.Limit(now), 0.0
	l.estimate = l.clamp(estimate)
	switch {
	case l.Estimate() > before:
		settle = l.prober.latency
	case l.Estimate() < before:
		settle = l.prober.drainTime()
	}
	l.startRound(now, settle)
}

func (p *prober) drainTime() float64 { return float64(2*p.latency) + propagationTime }

// extendBaseline ends a round before the first baseline is complete. A low limit yields few samples,
// so the limit doubles meanwhile, unless the round was clearly slower than the earlier ones.
func (l *Limiter) extendBaseline(now Millis) {
	p := &l.prober
	p.latency = p.round.measured.mean()
	if p.baseline.Count >= startSamples/4 && p.latency > l.target()*l.noise() {
		p.isStarted = true
	} else {
		p.baseline, l.estimate = p.baseline.plus(p.round.measured), l.raised(2)
		p.isStarted = p.baseline.Count >= startSamples || 1+float64(2*p.baseline.relativeError(0)) <= significantChange
	}
	if p.isStarted {
		l.startRound(now, p.latency)
	} else {
		l.startRound(now, 0)
	}
}

// endRound ends a round that was not a probe. factor is the target latency divided by the measured
// one. The latency of a saturated service is proportional to its load, so the estimate multiplied by
// factor meets the target.
func (l *Limiter) endRound(now Millis, factor float64) {
	p, r := &l.prober, &l.prober.round
	p.latency = r.measured.mean()
	isBusy := r.load(now) >= busyLoad*float64(l.Estimate())
	if !isBusy && factor < 1 && factor*idleTolerance >= 1 {
		factor = 1 // A limit that refuses nothing tolerates more, because latencies also vary without overload.
	}
	next := l.raised(factor)
	switch {
	case l.isFaster() && l.noise() <= significantChange:
		p.baseline, p.confirmed = r.measured, 0
	case !isBusy && factor > 1 && next == l.estimate && p.baseline.Count < baselineSamples:
		p.baseline = p.baseline.plus(r.measured)
	}

	// If the limit keeps falling, the service has either lost capacity or become slower. The two look
	// alike until the load is below the capacity.
	isFalling := p.decline < 1 && factor < 1 && p.decline*factor*significantChange < 1
	isSteady := factor < significantChange || next == l.estimate
	// If the limit has risen, the service has either gained capacity or become faster.
	isProbeDue := l.estimate > unconfirmedGrowth*p.confirmed || now >= p.probeAt && p.latency*significantChange > l.target()
	switch {
	case isFalling, isBusy && isSteady && isProbeDue:
		load := min(max(r.load(now), pausedLoad*float64(r.peak)), l.estimate)
		p.before.latency, p.before.throughput = p.latency, load/p.latency
		l.estimate = l.clamp(min(l.estimate, max(float64(r.peak), load/busyLoad)))
		l.startProbe(now, load*probeLoad/l.cfg.Tolerance)
	case factor < 1:
		p.decline, p.step = p.decline*factor, min(p.step, stepAfterDelay)
		l.setEstimate(now, l.estimate*max(factor, 1/significantChange))
	default:
		p.decline, p.step = 1, min(2*p.step, maxStep)
		l.setEstimate(now, next)
	}
}

// backOff ends a round in which too many requests were dropped. It lowers the limit towards the load
// that the service has handled.
func (l *Limiter) backOff(now Millis) {
	p := &l.prober
	p.step, p.isStarted = stepAfterDrops, p.baseline.Count > 0
	l.setEstimate(now, max(l.estimate/2, min(0.9*l.estimate, p.round.load(now))))
}

// startProbe begins a round with the given lower limit.
func (l *Limiter) startProbe(now Millis, limit float64) {
	p := &l.prober
	l.startRound(now, p.drainTime())
	p.probeLimit, p.decline = int64(min(l.estimate, l.clamp(math.Round(limit)))), 1
}

// endProbe ends a probe. If the throughput has fallen, the service was not saturated, and the probe
// has measured the baseline. Otherwise a probe with half the limit follows.
func (l *Limiter) endProbe(now Millis) {
	p, r := &l.prober, &l.prober.round
	end := min(now, l.probeDeadline())
	p.probeAt = now + max(probeInterval, probePause*(end-r.startedAt))
	if r.measured.Count == 0 {
		p.confirmed = l.estimate
		l.startRound(now, 0)
		return
	}
	p.latency = r.measured.mean()
	throughput := max(float64(p.probeLimit)/p.latency, r.measured.Count/float64(max(1, end-r.settledAt)))
	if p.latency > p.before.latency*l.noise() { // The service has become worse since the probes began.
		l.estimate = float64(p.probeLimit)
		p.before.latency, p.before.throughput = p.latency, 0
	}
	change := p.latency / p.baseline.mean()
	isExpected := max(change, 1/change) <= l.noise()
	// The usual latency at a higher throughput shows that the service was stalled before the probe, and not saturated.
	hasRecovered := isExpected && throughput*unsaturated > p.before.throughput
	if throughput > unsaturated*p.before.throughput && !hasRecovered && p.probeLimit > int64(l.cfg.MinLimit) {
		p.before.throughput = min(max(p.before.throughput, throughput), maxSum)
		l.startProbe(now, float64(p.probeLimit/2))
		return
	}
	if !isExpected {
		p.baseline = r.measured
	} else {
		p.baseline = p.baseline.atMost(2 * r.measured.Count).plus(r.measured)
	}
	l.estimate = l.clamp(l.estimate * min(1, l.target()/p.before.latency))
	p.confirmed, p.step = l.estimate, fastStep
	if change > significantChange*l.noise() {
		p.confirmed = 0 // A baseline that is too high would overload the service, so it is measured twice.
	}
	l.startRound(now, p.drainTime())
}
