package strategy

import "math"

// This file derives the true retry time and the true remaining units, where the formulas of the
// ThrottleKit contract only approximate them.

// explainDenial gives a denial its reason. tooLarge is true if even a key that was never used would
// be denied. Otherwise the wait ends no later than s, which is the key's state at now.
func (d *Decision) explainDenial(tooLarge bool, s *State, now int64) {
	if tooLarge {
		d.MarkTooLarge()
		return
	}
	d.Reason = ReasonLimit
	// A state that was written with other parameters may expire before the current ones would admit.
	d.CorrectRetryAfter(max(1, min(d.RetryAfter, s.expiresAt-now)))
}

// Wait returns how many ms a denied request must wait, or math.MaxInt64 if waiting does not help.
// It orders denials from the least to the most restrictive.
func (d *Decision) Wait() int64 {
	if d.Reason.WaitingNeverHelps(d.RetryAfter != 0) {
		return math.MaxInt64
	}
	return d.RetryAfter
}

// shortestWait returns the shortest wait in [1, longest] after which a request is admitted, or
// longest if there is none. admits must be false up to some wait and true from then on. The search
// starts at guess, and calls admits at most twice if guess is right.
func shortestWait(guess, longest int64, admits func(wait int64) bool) int64 {
	// The result is in (denied, admitted].
	denied, admitted := int64(0), max(1, longest)
	probe := min(max(guess, 1), admitted)
	for step := int64(1); admitted-denied > 1; step = min(step<<1, 1<<61) {
		if admits(probe) {
			admitted, probe = probe, probe-min(step, (probe-denied+1)/2)
		} else {
			denied, probe = probe, probe+min(step, (admitted-probe)/2)
		}
		if denied >= longest {
			break
		}
	}
	return admitted
}

// roundingSlack returns how many ms an arrival time may be off after the given number of units, each
// of which has added interval ms to it. Every addition rounds to the resolution of a float64 at the
// instant, and so does the subtraction of the burst tolerance, which is interval·units. Without the
// slack, the first request under a limit of 6 per second would leave 4.
//
// The slack is at most 1 ms, so a unit that is counted because of it is admitted in the next ms at
// the latest.
func roundingSlack(instant, interval, units float64) float64 {
	roundingOf := func(ms float64) float64 { return math.Abs(instant + ms - instant - ms) }
	return min(float64(roundingOf(interval)*(units+1))+roundingOf(float64(interval*units)), interval/4, 1)
}
