package clock

// A sample relates the cluster clock to this process's monotonic clock. now is the state machine's
// clock after a log entry was applied, and at is the monotonic clock, read afterwards.
type sample struct {
	now Millis
	at  Nanos
}

// A Source produces the cluster clock on the leader. On a follower it tracks the state needed to
// continue that clock after winning an election. A Source reads no clock: callers pass readings of
// their process's monotonic clock.
//
// A sample is always recorded after its stamp was made. A clock that continues from the newest
// sample is therefore never ahead of the clock of the leader that made the stamp, as Lemma 1
// requires when the leader changes.
//
// The zero Source has seen no entry and stays at 0. A Source is not safe for concurrent use.
type Source struct {
	// newest is the sample of the most recently applied log entry.
	newest sample
	// base is the sample from which the leader's clock runs. It is used only while leading.
	base sample
	// leading is true between BecomeLeader and BecomeFollower.
	leading bool
	// slew is the correction that a leader applies to the rate of its monotonic clock, within
	// ±Rates.Slew.
	slew PPM
}

// RecordApplied records a sample after a log entry was applied. now is the state machine's clock,
// and at is the monotonic clock, read afterwards. A leader keeps running from its base sample,
// because its own entries are applied some time after they were stamped. RecordApplied replaces the
// base only if now is ahead of the leader's clock, as it is after a clock step.
func (s *Source) RecordApplied(now Millis, at Nanos) {
	s.newest = sample{now, at}
	if s.leading && now > s.At(at) {
		s.base = s.newest
	}
}

// BecomeLeader makes the clock continue from the newest sample. Call it after the new term's
// barrier entry has been applied; until then the log may hold a newer stamp.
func (s *Source) BecomeLeader() { s.base, s.leading, s.slew = s.newest, true, 0 }

// BecomeFollower ends leadership. Afterwards At extrapolates from the newest sample.
func (s *Source) BecomeFollower() { s.leading, s.slew = false, 0 }

// Steer sets the slew of a leader's clock. lag is how far the cluster clock is behind the voters'
// median wall clock, and is negative if it is ahead. The slew is one ppm per millisecond of lag,
// clamped to ±limit. The clock does not jump: at the monotonic reading at, it shows its previous
// value minus at most 2 ns. On a follower Steer does nothing.
func (s *Source) Steer(lag Millis, limit PPM, at Nanos) {
	if !s.leading || at < s.base.at {
		return
	}
	d := s.elapsed(at)
	whole, rest := d/NanosPerMilli, d%NanosPerMilli
	s.slew = max(-limit, min(limit, PPM(lag)))
	// NB: Convert the sub-millisecond remainder at the new slew, and round down. The remainder runs
	// at the new slew from now on, so rounding up would move the clock ahead of its previous value.
	s.base.now += Millis(whole)
	s.base.at = at - Nanos(mulDiv(int64(rest), million, million+int64(s.slew)))
}

// At returns the cluster clock at the monotonic reading at, rounded down to a millisecond. It
// returns 0 before the first RecordApplied.
func (s *Source) At(at Nanos) Millis {
	from := s.newest
	if s.leading {
		from = s.base
	}
	return from.now + Millis(s.elapsed(at)/NanosPerMilli)
}

// elapsed returns how many nanoseconds the cluster clock has advanced since the sample from which
// it runs. It returns 0 if the Source has seen no entry.
func (s *Source) elapsed(at Nanos) Nanos {
	from := s.newest
	if s.leading {
		from = s.base
	}
	d := int64(at - from.at)
	if d <= 0 || from == (sample{}) {
		return 0
	}
	// ⌊d·(1 + slew/1e6)⌋, split so that it stays within 63 bits for centuries.
	rate := million + int64(s.slew)
	return Nanos(d/million*rate + d%million*rate/million)
}
