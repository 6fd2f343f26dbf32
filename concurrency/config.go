// Package concurrency holds the adaptive concurrency limit of the ThrottleKit
// contract: an estimate of how many requests a service can take at once, which
// follows the round-trip times of those that it took.
//
// The package is pure: no clock, no goroutine, no I/O. The arithmetic is that of
// IEEE doubles in the order of the contract, so replicas agree bit for bit.
package concurrency

import (
	"errors"
	"fmt"
	"math"
)

// Algorithm names the rule by which the estimate changes.
type Algorithm string

const (
	// Gradient2 grows by √estimate while round trips are near their minimum, and
	// shrinks in proportion once they are longer than Tolerance times the minimum.
	Gradient2 Algorithm = "gradient2"
	// AIMD grows by one, and shrinks by BackoffRatio after a dropped or slow
	// request.
	AIMD Algorithm = "aimd"
)

// MaxRTTWindow bounds Config.RTTWindow. A limiter may hold one number per sample,
// 24 bytes each.
const MaxRTTWindow = 10_000

// MaxMaxLimit bounds Config.MaxLimit.
const MaxMaxLimit = 1_000_000

// A Config holds the parameters of one adaptive limit. Equal values mean the
// same limit.
type Config struct {
	// MinLimit and MaxLimit bound the estimate, 1 <= MinLimit <= MaxLimit <=
	// MaxMaxLimit. Equal ones make a fixed limit.
	MinLimit, MaxLimit int
	// InitialLimit is the estimate before the first sample, in [MinLimit,
	// MaxLimit].
	InitialLimit int
	Algorithm    Algorithm
	// RTTWindow is how many samples the minimum round trip is taken over, in [1,
	// MaxRTTWindow]. During a long load a short one forgets how fast the service
	// was before, and takes slow round trips for normal.
	RTTWindow int
	// Smoothing is the weight of the newest estimate in gradient2, in (0, 1].
	Smoothing float64
	// Tolerance is how many times the minimum a round trip may be before it counts
	// as slow, at least 1. With 2, round trips may double before the estimate
	// shrinks.
	Tolerance float64
	// BackoffRatio is what aimd multiplies the estimate with, in [0.5, 1).
	BackoffRatio float64
	// PerKey gives each key a limit of its own, which is fixed: MinLimit and MaxLimit are equal.
	PerKey bool
	// Recalibration is zero unless the lowest round trip is measured anew from time to time.
	Recalibration Recalibration

	// Heartbeat is how often an edge with a share of the limit reports, in [MinHeartbeat,
	// MaxHeartbeat]. See ShareTTL and Among.
	Heartbeat Millis
	// Aggregate is "" if the cluster estimates the limit, from what all requests took.
	// Otherwise each edge has an estimate of its own, and the limit is made from these.
	Aggregate Aggregate
	// LocalOnly lets an edge go by its own estimate while the cluster does not answer. The
	// limit does not hold meanwhile. It needs an Aggregate.
	LocalOnly bool
}

// Bounds of Config.Heartbeat, and of what follows from it.
const (
	MinHeartbeat Millis = 200
	MaxHeartbeat Millis = 5000
	MaxShareTTL         = heartbeatsPerTTL * MaxHeartbeat

	// With the default heartbeat an edge goes on for more than four seconds without an
	// answer. An election takes up to three if the leader's machine lost power.
	heartbeatsPerTTL = 6
)

// ShareTTL returns how long a share is kept after the last report of its edge.
func (c *Config) ShareTTL() Millis { return heartbeatsPerTTL * c.Heartbeat }

// Among returns the parameters for a limit that so many edges share. It multiplies the heartbeat by 1 +
// ⌊edges/400⌋, up to MaxHeartbeat. Their reports are most of what a large fleet costs the cluster, and
// the share of one dead edge is missed less the more there are.
func (c Config) Among(edges int) Config {
	c.Heartbeat = min(c.Heartbeat*Millis(1+edges/400), MaxHeartbeat)
	return c
}

// Adaptive reports whether the limit follows round trips. Otherwise it is fixed.
func (c *Config) Adaptive() bool { return c.MinLimit < c.MaxLimit }

// DefaultConfig returns the parameters that the contract has unless a file says
// otherwise.
func DefaultConfig() Config {
	return Config{
		MinLimit: 4, MaxLimit: 512, InitialLimit: 4, Algorithm: Gradient2,
		RTTWindow: 100, Smoothing: 0.2, Tolerance: 2, BackoffRatio: 0.9, Heartbeat: 1000,
	}
}

// Validate reports every field that is out of range, by its name in a policy
// file.
func (c Config) Validate() error {
	var errs []error
	refuse := func(ok bool, field string, value any, want string, args ...any) {
		if !ok {
			errs = append(errs, fmt.Errorf("%s: got %v, want %s", field, value, fmt.Sprintf(want, args...)))
		}
	}
	refuse(c.MinLimit >= 1 && c.MinLimit <= MaxMaxLimit, "minLimit", c.MinLimit, "1 to %d", MaxMaxLimit)
	refuse(c.MaxLimit >= c.MinLimit && c.MaxLimit <= MaxMaxLimit, "maxLimit", c.MaxLimit, "minLimit (%d) to %d", c.MinLimit, MaxMaxLimit)
	refuse(c.InitialLimit >= c.MinLimit && c.InitialLimit <= c.MaxLimit, "initialLimit", c.InitialLimit, "minLimit (%d) to maxLimit (%d)", c.MinLimit, c.MaxLimit)
	refuse(c.Algorithm == Gradient2 || c.Algorithm == AIMD, "algorithm", fmt.Sprintf("%.40q", string(c.Algorithm)), "%s or %s", Gradient2, AIMD)
	refuse(c.RTTWindow >= 1 && c.RTTWindow <= MaxRTTWindow, "rttWindow", c.RTTWindow, "1 to %d samples", MaxRTTWindow)
	refuse(c.Smoothing > 0 && c.Smoothing <= 1, "smoothing", c.Smoothing, "above 0, at most 1")
	refuse(c.Tolerance >= 1 && !math.IsInf(c.Tolerance, 1), "tolerance", c.Tolerance, "at least 1 and finite")
	refuse(c.BackoffRatio >= 0.5 && c.BackoffRatio < 1, "backoffRatio", c.BackoffRatio, "0.5 to below 1")
	refuse(!c.PerKey || c.MinLimit == c.MaxLimit, "perKey", c.PerKey, "it only with a fixed limit: minLimit (%d) and maxLimit (%d) are equal", c.MinLimit, c.MaxLimit)
	refuse(c.Heartbeat >= MinHeartbeat && c.Heartbeat <= MaxHeartbeat, "heartbeatMs", c.Heartbeat, "%d to %d", MinHeartbeat, MaxHeartbeat)
	refuse(c.Aggregate == "" || c.Aggregate == Median || c.Aggregate == Minimum, "aggregate", fmt.Sprintf("%.40q", string(c.Aggregate)), "%s or %s", Median, Minimum)
	refuse(!c.LocalOnly || c.Aggregate != "", "onCoordinatorOutage", "local-only", "it only where edges have estimates of their own")
	if r := c.Recalibration; r != (Recalibration{}) {
		refuse(r.Every >= 1 && r.Every <= MaxProbeEvery && c.Adaptive(), "probeEveryMs", r.Every, "1 to %d, and a limit that is not fixed", MaxProbeEvery)
		refuse(r.Limit >= c.MinLimit && r.Limit <= c.MaxLimit, "probeLimit", r.Limit, "minLimit (%d) to maxLimit (%d)", c.MinLimit, c.MaxLimit)
		refuse(r.Samples >= 1 && r.Samples <= MaxRTTWindow, "probeSamples", r.Samples, "1 to %d", MaxRTTWindow)
	}
	return errors.Join(errs...)
}
