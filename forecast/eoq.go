package forecast

import (
	"errors"
	"fmt"
	"math"
)

// A Learner sizes leases as the ThrottleKit contract does (two-tier limits, sizing eoq): by the economic
// order quantity. A lease has a price, and so has each credit that is left when its window ends. With a demand of
// D in a window, leases of b credits cost
//
//	f(b) = Order·D/b + Strand·b/2
//
// which is least at √(2·Order·D/Strand). The learner moves the logarithm of its size against the gradient of
// that, after each window (AdaGrad). It has no clock, and no randomness.
//
// All arithmetic is in doubles in the order of the contract, so sizes are the same to the last bit.
type Learner struct {
	cfg LearnerConfig
	log float64 // of the size
	sum float64 // of the squares of all gradients
}

// A LearnerConfig has the parameters of a Learner. Begin with DefaultLearner.
type LearnerConfig struct {
	Order, Strand float64 // prices of a lease and of a credit that is left; above 0, at most MaxPrice
	Least, Most   float64 // bounds of the size, 1 <= Least <= Most
	First         float64 // the first size; it is moved between the bounds
	Step          float64 // the first step, as a factor e^Step; above 0
	Epsilon       float64 // above 0
}

// MaxPrice bounds prices, so that no gradient overflows.
const MaxPrice = 1e9

// DefaultLearner returns the defaults of the contract for two prices.
func DefaultLearner(order, strand float64) LearnerConfig {
	return LearnerConfig{Order: order, Strand: strand, Least: 1, Most: 1_000_000, First: 1, Step: 1, Epsilon: 1e-8}
}

// Validate reports everything that is out of range.
func (c LearnerConfig) Validate() error {
	var errs []error
	for _, f := range []struct {
		name string
		v    float64
		ok   bool
	}{
		{"order", c.Order, c.Order > 0 && c.Order <= MaxPrice}, {"strand", c.Strand, c.Strand > 0 && c.Strand <= MaxPrice},
		{"least", c.Least, c.Least >= 1}, {"most", c.Most, c.Most >= c.Least}, {"first", c.First, true},
		{"step", c.Step, c.Step > 0}, {"epsilon", c.Epsilon, c.Epsilon > 0},
	} {
		if !f.ok || math.IsNaN(f.v) || math.IsInf(f.v, 0) {
			errs = append(errs, fmt.Errorf("%s: %v is out of range", f.name, f.v))
		}
	}
	return errors.Join(errs...)
}

// NewLearner returns a learner that has seen nothing. cfg must be valid.
func NewLearner(cfg LearnerConfig) *Learner {
	return &Learner{cfg: cfg, log: log(min(max(cfg.First, cfg.Least), cfg.Most))}
}

// Size returns how many credits the next lease should have.
func (l *Learner) Size() float64 { return l.whole(l.Exact()) }

// Exact returns the size before it is rounded.
func (l *Learner) Exact() float64 { return exp(l.log) }

// whole rounds a size to the nearest whole number within the bounds.
func (l *Learner) whole(b float64) float64 {
	return math.Floor(min(max(b, l.cfg.Least), l.cfg.Most) + 0.5)
}

// Observe records the demand of a window, at least 0.
func (l *Learner) Observe(demand float64) {
	c, b := &l.cfg, l.Exact()
	// NB: the conversions keep products and sums apart, also on machines that could fuse them.
	g := float64(-c.Order*demand/b) + float64(c.Strand/2*b)
	l.sum += float64(g * g)
	step := float64(c.Step / math.Sqrt(c.Epsilon+l.sum) * g)
	l.log = min(max(l.log-step, log(c.Least)), log(c.Most))
}

// cost returns f(b), 0 without demand.
func (l *Learner) cost(demand, b float64) float64 {
	if demand <= 0 {
		return 0
	}
	return float64(l.cfg.Order*demand/b) + float64(l.cfg.Strand*b/2)
}

// A Predictor is a Learner that is told what the demand will be, and finds out how far to trust that: it mixes the best
// size for the prediction with that of the learner, by what each would have cost so far.
type Predictor struct {
	Learner        *Learner
	follow, robust float64 // costs so far
	played         [2]float64
}

// trust is how fast the weights of a Predictor follow the costs.
const trust = 0.01

// Size returns the size for a window with a predicted demand. Call Observe after the window.
func (p *Predictor) Size(predicted float64) float64 {
	l := p.Learner
	follow := l.cfg.Least
	if predicted > 0 {
		follow = l.whole(math.Sqrt(2 * l.cfg.Order * predicted / l.cfg.Strand))
	}
	p.played = [2]float64{follow, l.Size()}
	least := min(p.follow, p.robust)
	f, r := exp(-trust*(p.follow-least)), exp(-trust*(p.robust-least))
	return l.whole(float64(f/(f+r)*follow) + float64(r/(f+r)*p.played[1]))
}

// Observe records the demand of a window. If Size was not called for it, only the Learner learns.
func (p *Predictor) Observe(demand float64) {
	if p.played[0] > 0 {
		p.follow += p.Learner.cost(demand, p.played[0])
		p.robust += p.Learner.cost(demand, p.played[1])
		p.played = [2]float64{}
	}
	p.Learner.Observe(demand)
}
