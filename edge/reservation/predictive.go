package reservation

import "math"

// hedgeRate is the learning rate η with which Predictive weights its two experts.
const hedgeRate = 0.01

// A Predictive chooses reservations for requests that come with a predicted cost. It blends two
// experts, the prediction and a [Learner], and favors whichever has been more accurate so far. The
// experts' weights follow the Hedge algorithm:
//
//	w ∝ exp(−η·(C − min C)),  η = 0.01
//
// where C is an expert's cumulative loss. Losses are not normalized, so with costs in the hundreds
// the weight shifts from one expert to the other almost immediately. A Predictive is not safe for
// concurrent use.
type Predictive struct {
	learner *Learner
	// follow is the expert that proposes the prediction, and robust the one that proposes the
	// Learner's reservation.
	follow, robust expert
}

// An expert is one of the two strategies that Predictive blends: following the prediction, or
// following the Learner.
type expert struct {
	// loss is the expert's cumulative loss.
	loss float64
	// choice is the reservation that the expert proposed for the current request.
	choice float64
}

// NewPredictive returns a Predictive with no observations, whose experts have equal weights. It
// returns an error if c is invalid.
func NewPredictive(c Config) (*Predictive, error) {
	l, err := New(c)
	if err != nil {
		return nil, err
	}
	return &Predictive{learner: l, follow: expert{choice: l.r}, robust: expert{choice: float64(l.Reserve())}}, nil
}

// Reserve returns how much to set aside for a request with the given predicted cost, in [Min, Max]
// and rounded half up. If there is no prediction, pass NaN to use only the Learner.
func (p *Predictive) Reserve(prediction float64) int64 {
	c := &p.learner.cfg
	p.robust.choice = float64(p.learner.Reserve())
	p.follow.choice = p.robust.choice
	if !math.IsNaN(prediction) {
		p.follow.choice = c.clamp(prediction)
	}
	f := p.Trust()
	return round(c.clamp(float64(f*p.follow.choice) + float64((1-f)*p.robust.choice)))
}

// Trust returns the weight of the expert that follows predictions, in [0, 1].
func (p *Predictive) Trust() float64 {
	least := min(p.follow.loss, p.robust.loss)
	f := math.Exp(-hedgeRate * (p.follow.loss - least))
	r := math.Exp(-hedgeRate * (p.robust.loss - least))
	return f / (f + r)
}

// Observe learns from the cost of the request for which Reserve was called
// last. A cost outside of [0, MaxCost] is ignored.
func (p *Predictive) Observe(cost float64) {
	if !validCost(cost) {
		return
	}
	c := &p.learner.cfg
	p.follow.loss += c.Loss(p.follow.choice, cost)
	p.robust.loss += c.Loss(p.robust.choice, cost)
	p.learner.Observe(cost)
}
