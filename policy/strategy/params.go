// Package strategy implements the rate-limiting algorithms of the ThrottleKit contract. Given a
// key's usage so far, the time and a cost, a strategy decides whether a request is admitted.
//
// The package is pure: it reads no clock, starts no goroutine and does no I/O. Its arithmetic uses
// IEEE doubles in the order that the contract specifies, so replicas agree bit for bit.
package strategy

import (
	"errors"
	"fmt"

	"github.com/tkcoord/tkcoord/escrow"
)

// Name is the name of a strategy in policy files.
type Name string

const (
	GCRA             Name = "gcra"
	TokenBucket      Name = "tokenBucket"
	FixedWindow      Name = "fixedWindow"
	SlidingWindow    Name = "slidingWindow"
	SlidingWindowLog Name = "slidingWindowLog"
	Leaky            Name = "leakyBucket"
)

// Limits on parameters.
const (
	// MaxNumber bounds limits, bursts, capacities, periods and the values derived from them. It is
	// 2^53-1, above which a float64 cannot represent every integer.
	MaxNumber = 1<<53 - 1
	// MinSpan is the minimum length of a window or bucket, in ms. Up to clock.MaxInstant, a float64
	// can distinguish two instants that are this far apart.
	MinSpan = 1.0 / 32
	// MaxBuckets bounds Buckets.
	MaxBuckets = 100_000
	// MaxLogEntries bounds the number of entries in one key's SlidingWindowLog, at 16 bytes each. A
	// log has at most one entry per unit of the limit, and at most one per ms of the period.
	MaxLogEntries = 1 << 20
)

// Params are the parameters of one strategy. They are comparable: equal values
// mean the same strategy. Fields that the strategy does not use are zero.
type Params struct {
	Name Name
	// Limit is the number of units allowed in each period. It must be positive.
	Limit float64
	// Period is the positive time, in ms, in which Limit units are allowed. It is 0 for a FixedWindow
	// that has a Cadence.
	Period float64
	// Burst is how many units are admitted at once: at least 1 for GCRA, and a positive number for
	// TokenBucket.
	Burst float64
	// MaxDelay is the longest wait that Leaky allows, in [0, MaxQueue] ms.
	MaxDelay float64
	// Buckets is the number of buckets of a SlidingWindow, in [1, MaxBuckets].
	Buckets int
	// Cadence defines the windows of a FixedWindow. If it is zero, they last for Period and are aligned
	// to the Unix epoch.
	Cadence escrow.Cadence
}

// Known reports whether n is one of the six strategies.
func (n Name) Known() bool {
	return n == GCRA || n == TokenBucket || n == FixedWindow || n == SlidingWindow || n == SlidingWindowLog || n == Leaky
}

// Validate returns an error that lists every parameter that is out of range, with its name in a
// policy file, its value and the allowed range.
func (p Params) Validate() error {
	if !p.Name.Known() {
		return fmt.Errorf("strategy %q: must be fixedWindow, slidingWindow, slidingWindowLog, gcra, tokenBucket or leakyBucket",
			string(p.Name))
	}
	var errs []error
	positive := func(name string, v float64, isUsed bool, lowest float64) {
		ok := v >= lowest && v <= MaxNumber
		switch {
		case !isUsed && v != 0:
			errs = append(errs, fmt.Errorf("%s %v: %s has none", name, v, p.Name))
		case isUsed && lowest > 0 && !ok:
			errs = append(errs, fmt.Errorf("%s %v: must be in [%v, %d]", name, v, lowest, int64(MaxNumber)))
		case isUsed && !(ok && v > 0):
			errs = append(errs, fmt.Errorf("%s %v: must be above 0 and at most %d", name, v, int64(MaxNumber)))
		}
	}
	shortestPeriod, smallestBurst := MinSpan, 0.0
	if p.HasBurst() || p.Name == Leaky {
		shortestPeriod = 0
	}
	if p.Name == GCRA {
		smallestBurst = 1
	}
	hasCadence := p.Cadence != escrow.Cadence{}
	positive("limit", p.Limit, true, 0)
	positive("period", p.Period, p.Name != FixedWindow || !hasCadence, shortestPeriod)
	positive("burst", p.Burst, p.HasBurst(), smallestBurst)
	switch {
	case p.Name != Leaky && p.MaxDelay != 0:
		errs = append(errs, fmt.Errorf("maxDelay %v: %s has none", p.MaxDelay, p.Name))
	case !(p.MaxDelay >= 0 && p.MaxDelay <= MaxQueue):
		errs = append(errs, fmt.Errorf("maxDelay %v: must be in [0, %d] ms", p.MaxDelay, MaxQueue))
	}
	switch {
	case p.Name != SlidingWindow && p.Buckets != 0:
		errs = append(errs, fmt.Errorf("buckets %d: %s has none", p.Buckets, p.Name))
	case p.Name == SlidingWindow && (p.Buckets < 1 || p.Buckets > MaxBuckets):
		errs = append(errs, fmt.Errorf("buckets %d: must be in [1, %d]", p.Buckets, MaxBuckets))
	}
	switch {
	case hasCadence && p.Name != FixedWindow:
		errs = append(errs, fmt.Errorf("cadence %v: %s has none", p.Cadence.Kind, p.Name))
	case hasCadence:
		errs = append(errs, p.Cadence.Validate())
	}
	if err := errors.Join(errs...); err != nil {
		return err
	}
	return p.checkDerived()
}

// checkDerived returns an error if the parameters are individually in range, but a value that the
// strategy derives from them is not.
func (p Params) checkDerived() error {
	switch {
	case p.HasBurst():
		if t := p.Period / p.Limit; t == 0 || t > MaxNumber {
			return fmt.Errorf("limit %v: period/limit is %v ms, must be above 0 and at most %d", p.Limit, t, int64(MaxNumber))
		} else if tau := float64(t * p.Burst); tau > MaxNumber {
			return fmt.Errorf("burst %v: burst*period/limit is %v ms, must be at most %d", p.Burst, tau, int64(MaxNumber))
		}
	case p.Name == Leaky:
		if rate := p.perSecond(); !(rate >= MinLeakRate && rate <= MaxLeakRate) {
			return fmt.Errorf("limit %v: the rate is %v units a second, must be in [%f, %.0f]", p.Limit, rate, MinLeakRate, MaxLeakRate)
		}
	case p.Buckets > 0:
		if w := p.Period / float64(p.Buckets); w < MinSpan {
			return fmt.Errorf("buckets %d: period/buckets is %v ms, must be at least %v", p.Buckets, w, MinSpan)
		}
	case p.Name == SlidingWindowLog && min(p.Limit, p.Period) > MaxLogEntries:
		return fmt.Errorf("limit %v: the number of log entries, the smaller of limit and period in ms, must be at most %d",
			p.Limit, MaxLogEntries)
	}
	return nil
}

// perSecond returns the number of units that p allows in a second.
func (p Params) perSecond() float64 { return scale(p.Limit, 1000, p.Period) }
