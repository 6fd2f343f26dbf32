// Package strategy implements the rate-limiting algorithms of the ThrottleKit contract. Given a
// key's usage so far, the time and a cost, a strategy decides whether a request is admitted.
//
// The package is pure: it reads no clock, starts no goroutine and does no I/O. Its arithmetic uses
// IEEE doubles in the order that the contract specifies, so replicas agree bit for bit.
//
// This package is not a stable API.
package strategy

import (
	"errors"
	"fmt"
	"math"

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
	Quota            Name = "quota"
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
	// Limit is the number of units allowed per period. It must be positive. TokenBucket and Leaky
	// do not use it.
	Limit float64
	// Period is the positive window length in ms for GCRA, the three window strategies and a
	// rolling Quota. Other quotas use Cadence instead. For Leaky, Period is maxQueueMs, the longest
	// allowed wait, in [0, MaxQueue].
	Period float64
	// Burst is how many units GCRA admits at once. It is at least 1.
	Burst float64
	// Capacity and RefillPerSec are the size and the refill rate of a TokenBucket, in tokens. Both
	// must be positive. For Leaky, RefillPerSec is ratePerSec, in [MinLeakRate, MaxLeakRate].
	Capacity, RefillPerSec float64
	// Buckets is the number of buckets of a SlidingWindow or a rolling Quota, in [1, MaxBuckets].
	Buckets int
	// Cadence defines the windows of a Quota that is not rolling.
	Cadence escrow.Cadence
	// Rolling makes a Quota count as a SlidingWindow does.
	Rolling bool
}

// Validate returns an error that lists every parameter that is out of range, with its name in a
// policy file, its value and the allowed range.
func (p Params) Validate() error {
	if p.Name == Leaky {
		return p.validateLeaky()
	}
	used, errs := p.usedParams()
	if used == nil {
		return fmt.Errorf("strategy %q: must be gcra, tokenBucket, fixedWindow, slidingWindow, slidingWindowLog, quota or leakyBucket",
			string(p.Name))
	}
	positive := func(name string, v, lowest float64) {
		ok := v >= lowest && v <= MaxNumber
		switch {
		case !used[name] && v != 0:
			errs = append(errs, fmt.Errorf("%s %v: %s has none", name, v, p.label()))
		case used[name] && lowest > 0 && !ok:
			errs = append(errs, fmt.Errorf("%s %v: must be in [%v, %d]", name, v, lowest, int64(MaxNumber)))
		case used[name] && !(ok && v > 0):
			errs = append(errs, fmt.Errorf("%s %v: must be above 0 and at most %d", name, v, int64(MaxNumber)))
		}
	}
	span := MinSpan
	if p.Name == GCRA {
		span = 0
	}
	positive("limit", p.Limit, 0)
	positive("period", p.Period, span)
	positive("burst", p.Burst, 1)
	positive("capacity", p.Capacity, 0)
	positive("refillPerSec", p.RefillPerSec, 0)
	switch {
	case !used["buckets"] && p.Buckets != 0:
		errs = append(errs, fmt.Errorf("buckets %d: %s has none", p.Buckets, p.label()))
	case used["buckets"] && (p.Buckets < 1 || p.Buckets > MaxBuckets):
		errs = append(errs, fmt.Errorf("buckets %d: must be in [1, %d]", p.Buckets, MaxBuckets))
	}
	if len(errs) == 0 {
		errs = append(errs, p.checkDerived())
	}
	return errors.Join(errs...)
}

// label returns the strategy's name for use in error messages.
func (p Params) label() string {
	if p.Name == Quota && p.Rolling {
		return "a rolling quota"
	}
	return string(p.Name)
}

// usedParams returns the set of numeric parameters that the strategy uses, or nil if the strategy
// is unknown. It also returns the errors in the non-numeric parameters.
func (p Params) usedParams() (used map[string]bool, errs []error) {
	if p.Rolling && p.Name != Quota {
		errs = append(errs, fmt.Errorf("resetCadence rolling: only a quota has one, not %s", p.Name))
	}
	if p.Cadence != (escrow.Cadence{}) && (p.Name != Quota || p.Rolling) {
		errs = append(errs, fmt.Errorf("resetCadence %v: %s has none", p.Cadence.Kind, p.label()))
	}
	switch p.Name {
	case GCRA:
		used = map[string]bool{"limit": true, "period": true, "burst": true}
	case TokenBucket:
		used = map[string]bool{"capacity": true, "refillPerSec": true}
	case FixedWindow, SlidingWindowLog:
		used = map[string]bool{"limit": true, "period": true}
	case SlidingWindow:
		used = map[string]bool{"limit": true, "period": true, "buckets": true}
	case Quota:
		used = map[string]bool{"limit": true, "period": p.Rolling, "buckets": p.Rolling}
		if !p.Rolling {
			errs = append(errs, checkCadence(p.Cadence)...)
		}
	}
	return used, errs
}

// checkCadence is like escrow.Cadence.Validate, but its errors use the key names of a policy file.
func checkCadence(c escrow.Cadence) (errs []error) {
	within := func(name string, v, lowest, highest int64) {
		if v < lowest || v > highest {
			errs = append(errs, fmt.Errorf("%s %d: must be in [%d, %d]", name, v, lowest, highest))
		}
	}
	switch c.Kind {
	case escrow.Fixed:
		within("period", int64(c.Period), 1, int64(escrow.MaxPeriod))
		within("anchor", int64(c.Anchor), -int64(escrow.MaxPeriod), int64(escrow.MaxPeriod))
	case escrow.CalendarDay, escrow.CalendarWeek, escrow.CalendarMonth:
		within("offsetMinutes", int64(c.OffsetMinutes), -840, 840)
		within("weekStartsOn", int64(c.WeekStart), 0, 6)
	case 0:
		return []error{errors.New("resetCadence: a quota needs calendar-month, calendar-week, calendar-day, fixed or rolling")}
	}
	if err := c.Validate(); err != nil && errs == nil {
		errs = append(errs, fmt.Errorf("resetCadence: %w", err))
	}
	return errs
}

// checkDerived returns an error if the parameters are individually in range, but a value that the
// strategy derives from them is not.
func (p Params) checkDerived() error {
	switch {
	case p.Name == GCRA:
		if t := p.Period / p.Limit; t == 0 || t > MaxNumber {
			return fmt.Errorf("limit %v: period/limit is %v ms, must be above 0 and at most %d", p.Limit, t, int64(MaxNumber))
		} else if tau := float64(t * p.Burst); tau > MaxNumber {
			return fmt.Errorf("burst %v: burst*period/limit is %v ms, must be at most %d", p.Burst, tau, int64(MaxNumber))
		}
	case p.Name == TokenBucket:
		if r := p.RefillPerSec / 1000; r == 0 || math.Ceil(p.Capacity/r) > MaxNumber {
			return fmt.Errorf("refillPerSec %v: a capacity of %v fills in %v ms, must be at most %d",
				p.RefillPerSec, p.Capacity, p.Capacity/r, int64(MaxNumber))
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
