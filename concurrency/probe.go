package concurrency

// A Recalibration configures how a limiter periodically measures a service's unloaded RTT. Under
// constant load every sample includes queueing time, and so does the minimum. A probe therefore
// lowers the limit for a while, to let the queues drain. The zero Recalibration never probes.
type Recalibration struct {
	// Every is the time from the end of one probe to the start of the next, in [1, MaxProbeEvery].
	Every Millis
	// Limit is the concurrency limit during a probe, in [MinLimit, MaxLimit].
	Limit int
	// Samples is the number of samples after which a probe ends, in [1, MaxRTTWindow].
	Samples int
}

// MaxProbeEvery bounds Recalibration.Every: a day.
const MaxProbeEvery Millis = 86_400_000

// A probe is the state of a Recalibration.
type probe struct {
	// lastEndedAt is when the previous probe ended or, before any probe, when the first sample
	// arrived. It is 0 before the first sample.
	lastEndedAt Millis
	// samplesNeeded is the number of samples that the running probe still needs, or 0 if no probe
	// is running.
	samplesNeeded int
	// lowest is the minimum RTT that the running probe has seen.
	lowest Millis
}

// Probing reports whether a probe is running.
func (l *Limiter) Probing() bool { return l.probe.samplesNeeded > 0 }

// startProbe starts a probe if one is due.
func (l *Limiter) startProbe(now Millis) {
	switch r, p := l.cfg.Recalibration, &l.probe; {
	case r.Every == 0:
	case p.lastEndedAt == 0 || p.lastEndedAt > now: // a recovery may have set the clock back
		p.lastEndedAt = now
	case now-p.lastEndedAt >= r.Every:
		p.samplesNeeded = r.Samples
	}
}

// observeProbe implements Observe during a probe. It does not change the estimate. It ignores
// dropped requests, and requests that were admitted while more than the probe's limit were in
// flight, because their RTTs may include queueing time.
func (l *Limiter) observeProbe(now, rtt Millis, atAcquire int64, dropped bool) {
	r, p := l.cfg.Recalibration, &l.probe
	if dropped || atAcquire > int64(r.Limit) {
		return
	}
	if p.samplesNeeded == r.Samples || rtt < p.lowest {
		p.lowest = rtt
	}
	p.samplesNeeded--
	if p.samplesNeeded == 0 {
		l.minRTT.push(p.lowest, 1) // a window of 1 discards all other samples
		*p = probe{lastEndedAt: now}
	}
}
