package concurrency

// A Recalibration says how a limiter measures anew how fast a service is without load.
// Under a load that never ends, all samples include time in queues, and so does their
// minimum. So from time to time a probe lets only few requests run. The zero
// Recalibration never probes.
type Recalibration struct {
	Every   Millis // from the end of one probe to the next one, in [1, MaxProbeEvery]
	Limit   int    // requests that may run at once during a probe, in [MinLimit, MaxLimit]
	Samples int    // that end a probe, in [1, MaxRTTWindow]
}

// MaxProbeEvery bounds Recalibration.Every: a day.
const MaxProbeEvery Millis = 86_400_000

// A probe is the state of a Recalibration.
type probe struct {
	last   Millis // when the last probe ended, or the first sample came; 0 before that
	left   int    // samples that the running probe still needs; 0 if none runs
	lowest Millis // of the samples that it has
}

// Probing reports whether a probe runs.
func (l *Limiter) Probing() bool { return l.probe.left > 0 }

// startProbe starts a probe if one is due.
func (l *Limiter) startProbe(now Millis) {
	switch r, p := l.cfg.Recalibration, &l.probe; {
	case r.Every == 0:
	case p.last == 0 || p.last > now: // a recovery may have set the clock back
		p.last = now
	case now-p.last >= r.Every:
		p.left = r.Samples
	}
}

// observeProbe is Observe during a probe. The estimate stays as it is.
func (l *Limiter) observeProbe(now, rtt Millis, atAcquire int64, dropped bool) {
	r, p := l.cfg.Recalibration, &l.probe
	if dropped || atAcquire > int64(r.Limit) {
		return
	}
	if p.left == r.Samples || rtt < p.lowest {
		p.lowest = rtt
	}
	if p.left--; p.left == 0 {
		l.low.push(p.lowest, 1) // a window of one forgets all other samples
		*p = probe{last: now}
	}
}
