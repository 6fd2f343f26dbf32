// Package reservation chooses how much of a budget to set aside for a request whose cost is known
// only when it finishes, such as a request to a language model.
//
// A reservation r for a request that turns out to cost c has the loss
//
//	ℓ(r, c) = h·max(0, r−c) + p·max(0, c−r)
//
// where h is the penalty for each unit that was reserved but not needed, and p for each unit that
// was needed but not reserved. The best fixed reservation is the p/(h+p) quantile of the costs.
// This package learns it from observed costs.
//
// To let the SDK choose the estimates of its reservations, put an [Estimator] into
// edge.ReserveOptions. [Learner] and [Predictive] are the algorithms of the ThrottleKit contract that it
// uses, for one request at a time.
package reservation

import (
	"errors"
	"fmt"
	"math"
)

// MaxCost is the upper bound of costs and reservations. It is 2^53−1, which a float64 represents
// exactly.
const MaxCost = 1<<53 - 1

// maxParameter is the upper bound of Prices.Unused and Prices.Overrun, so that no calculation
// overflows.
const maxParameter = 1e12

// Prices are the losses per unit of a wrong reservation, above 0 and at most
// 1e12. The best reservation depends only on their ratio.
type Prices struct {
	// Unused is h, the loss for each unit that was reserved but not used.
	Unused float64
	// Overrun is p, the loss for each unit that was used but not reserved.
	Overrun float64
}

// Loss returns ℓ(r, c).
func (p Prices) Loss(r, c float64) float64 {
	return float64(p.Unused*max(0, r-c)) + float64(p.Overrun*max(0, c-r))
}

// A Config has the parameters of a Learner. Start from [DefaultConfig].
type Config struct {
	Prices
	// Min and Max bound the reservation, 0 <= Min <= Max <= MaxCost and Max > 0.
	Min, Max float64
	// Initial is the first reservation. It is clamped to [Min, Max].
	Initial float64
	// Step is the initial learning rate η0, above 0 and at most 1e16. The n-th observation moves
	// the reservation by η0/√n times h or p.
	Step float64
}

// DefaultConfig returns the ThrottleKit contract's defaults for reservations between lo and hi. The
// first reservation is the midpoint, and the step size is scaled to the width of the range.
func DefaultConfig(p Prices, lo, hi float64) Config {
	return Config{Prices: p, Min: lo, Max: hi, Initial: (lo + hi) / 2, Step: max((hi-lo)/max(p.Unused, p.Overrun), 1e-6)}
}

// Validate returns an error that lists every field that is out of range, or nil.
func (c Config) Validate() error {
	var errs []error
	within := func(name string, v, most float64) {
		if !(v > 0 && v <= most) {
			errs = append(errs, fmt.Errorf("%s: got %v, want a number above 0 and at most %v", name, v, most))
		}
	}
	within("unused cost", c.Unused, maxParameter)
	within("overrun cost", c.Overrun, maxParameter)
	within("step", c.Step, 1e16)
	within("largest reservation", c.Max, MaxCost)
	if !(c.Min >= 0 && c.Min <= c.Max) {
		errs = append(errs, fmt.Errorf("least reservation: got %v, want 0 to %v", c.Min, c.Max))
	}
	if math.IsNaN(c.Initial) {
		errs = append(errs, errors.New("initial reservation: got NaN, want a number"))
	}
	return errors.Join(errs...)
}

// A Learner follows the best reservation by projected online gradient descent:
//
//	t += 1;  g = +h if r > c, else −p;  r = clamp(r − (η0/√t)·g, Min, Max)
//
// Its regret after T requests is at most 1.5·D·G·√T with D = Max−Min and G = max(h, p) (Zinkevich
// 2003). A reservation that was exactly right counts as too small. A Learner is not safe for
// concurrent use.
type Learner struct {
	cfg Config
	// r is the current reservation, before rounding.
	r float64
	// t is the number of costs observed so far.
	t float64
}

// New returns a Learner with no observations. It returns an error if c is invalid.
func New(c Config) (*Learner, error) {
	if err := c.Validate(); err != nil {
		return nil, fmt.Errorf("reservation: %w", err)
	}
	return &Learner{cfg: c, r: c.clamp(c.Initial)}, nil
}

// Reserve returns how much to set aside for the next request, in [Min, Max], rounded
// half up.
func (l *Learner) Reserve() int64 { return round(l.r) }

// Continuous returns the reservation before it is rounded.
func (l *Learner) Continuous() float64 { return l.r }

// Observe learns from the cost of a request. A cost outside of [0, MaxCost] is
// ignored.
func (l *Learner) Observe(cost float64) {
	if !validCost(cost) {
		return
	}
	l.t++
	g := -l.cfg.Overrun
	if l.r > cost {
		g = l.cfg.Unused
	}
	l.r = l.cfg.clamp(l.r - float64(l.cfg.Step/math.Sqrt(l.t)*g))
}

func validCost(cost float64) bool { return cost >= 0 && cost <= MaxCost }

func (c *Config) clamp(x float64) float64 { return max(c.Min, min(c.Max, x)) }

// round rounds x to the nearest integer, and halves up.
func round(x float64) int64 { return int64(math.Floor(x + 0.5)) }
