package forecast

import (
	"errors"
	"fmt"
	"math"
)

// A Learner sizes leases by the economic order quantity, as the ThrottleKit contract specifies for
// leases with eoq sizing. Each lease has a cost, and so does each credit that is left
// unspent when its window ends. With a demand of D per window, leases of b credits cost
//
//	f(b) = OrderCost·D/b + StrandCost·b/2
//
// which is minimal at b = √(2·OrderCost·D/StrandCost). After each window the learner takes one
// AdaGrad step on the logarithm of the lease size. It uses no clock and no randomness.
//
// All arithmetic is in float64, in the order that the contract specifies, so the sizes match the
// contract bit for bit.
type Learner struct {
	cfg        LearnerConfig
	logSize    float64 // the natural logarithm of the lease size
	sumSquares float64 // the sum of the squares of all gradients so far
}

// A LearnerConfig holds the parameters of a Learner. Start from DefaultLearner.
type LearnerConfig struct {
	// OrderCost is the cost of one lease, and StrandCost is the cost of one credit that is left
	// unspent. Both are in (0, MaxPrice].
	OrderCost, StrandCost float64
	MinSize, MaxSize      float64 // MinSize and MaxSize bound the lease size. 1 <= MinSize <= MaxSize.
	InitialSize           float64 // InitialSize is the first lease size. It is clamped to the bounds.
	// Step is the learning rate: the first step changes the size by a factor of e^Step. It must be
	// positive.
	Step float64
	// Epsilon keeps the divisor of the AdaGrad step above zero. It must be positive.
	Epsilon float64
}

// MaxPrice bounds OrderCost and StrandCost, so that no gradient overflows.
const MaxPrice = 1e9

// DefaultLearner returns the contract's default parameters with the given OrderCost and StrandCost.
func DefaultLearner(order, strand float64) LearnerConfig {
	return LearnerConfig{OrderCost: order, StrandCost: strand, MinSize: 1, MaxSize: 1_000_000, InitialSize: 1, Step: 1, Epsilon: 1e-8}
}

// Validate returns an error that lists every field that is out of range.
func (c LearnerConfig) Validate() error {
	var errs []error
	for _, f := range []struct {
		name string
		v    float64
		ok   bool
	}{
		{"OrderCost", c.OrderCost, c.OrderCost > 0 && c.OrderCost <= MaxPrice},
		{"StrandCost", c.StrandCost, c.StrandCost > 0 && c.StrandCost <= MaxPrice},
		{"MinSize", c.MinSize, c.MinSize >= 1}, {"MaxSize", c.MaxSize, c.MaxSize >= c.MinSize}, {"InitialSize", c.InitialSize, true},
		{"Step", c.Step, c.Step > 0}, {"Epsilon", c.Epsilon, c.Epsilon > 0},
	} {
		if !f.ok || math.IsNaN(f.v) || math.IsInf(f.v, 0) {
			errs = append(errs, fmt.Errorf("%s: %v is out of range", f.name, f.v))
		}
	}
	return errors.Join(errs...)
}

// NewLearner returns a learner without observations. cfg must be valid.
func NewLearner(cfg LearnerConfig) *Learner {
	return &Learner{cfg: cfg, logSize: log(min(max(cfg.InitialSize, cfg.MinSize), cfg.MaxSize))}
}

// Size returns how many credits the next lease should have.
func (l *Learner) Size() float64 { return l.round(l.Exact()) }

// Exact returns the size before it is rounded.
func (l *Learner) Exact() float64 { return exp(l.logSize) }

// round clamps a size to the configured bounds and rounds it to the nearest integer.
func (l *Learner) round(b float64) float64 {
	return math.Floor(min(max(b, l.cfg.MinSize), l.cfg.MaxSize) + 0.5)
}

// Observe updates the lease size from the demand of one window, which must not be negative.
func (l *Learner) Observe(demand float64) {
	c, b := &l.cfg, l.Exact()
	// NB: The float64 conversions prevent the compiler from using fused multiply-add.
	g := float64(-c.OrderCost*demand/b) + float64(c.StrandCost/2*b)
	l.sumSquares += float64(g * g)
	step := float64(c.Step / math.Sqrt(c.Epsilon+l.sumSquares) * g)
	l.logSize = min(max(l.logSize-step, log(c.MinSize)), log(c.MaxSize))
}

// cost returns f(b) as defined at Learner, or 0 if there is no demand.
func (l *Learner) cost(demand, b float64) float64 {
	if demand <= 0 {
		return 0
	}
	return float64(l.cfg.OrderCost*demand/b) + float64(l.cfg.StrandCost*b/2)
}

// A Predictor combines a Learner with an external prediction of the demand, and learns how far to
// trust the prediction. It returns a weighted mean of the optimal size for the prediction and the
// Learner's size. The weights depend on what each of the two would have cost so far.
type Predictor struct {
	Learner *Learner
	// followCost is the accumulated cost of always following the prediction, and learnerCost is
	// that of always using the Learner's size.
	followCost, learnerCost float64
	// candidates holds the prediction's size and the Learner's size from the latest call of Size.
	// It is zero after Observe.
	candidates [2]float64
}

// mixingRate determines how quickly a Predictor's weights respond to a difference in cost.
const mixingRate = 0.01

// Size returns the size for a window with a predicted demand. Call Observe after the window.
func (p *Predictor) Size(predicted float64) float64 {
	l := p.Learner
	follow := l.cfg.MinSize
	if predicted > 0 {
		follow = l.round(math.Sqrt(2 * l.cfg.OrderCost * predicted / l.cfg.StrandCost))
	}
	p.candidates = [2]float64{follow, l.Size()}
	least := min(p.followCost, p.learnerCost)
	f, r := exp(-mixingRate*(p.followCost-least)), exp(-mixingRate*(p.learnerCost-least))
	return l.round(float64(f/(f+r)*follow) + float64(r/(f+r)*p.candidates[1]))
}

// Observe records the actual demand of a window. If Size was not called for that window, only the
// Learner is updated.
func (p *Predictor) Observe(demand float64) {
	if p.candidates[0] > 0 {
		p.followCost += p.Learner.cost(demand, p.candidates[0])
		p.learnerCost += p.Learner.cost(demand, p.candidates[1])
		p.candidates = [2]float64{}
	}
	p.Learner.Observe(demand)
}
