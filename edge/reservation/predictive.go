package reservation

import "math"

// hedgeRate is η of the weights of the two experts.
const hedgeRate = 0.01

// A Predictive reservation is for requests whose cost somebody predicts. The
// better the predictions were so far, the more it follows them, and otherwise a
// Learner. These are two experts, and their weights are
//
//	w ∝ exp(−η·(C − min C)), η = 0.01
//
// where C is the loss of each so far (Hedge). Losses are not normalised: with
// costs in the hundreds the weights change almost at once from one expert to
// the other. Not safe for concurrent use.
type Predictive struct {
	learner        *Learner
	follow, robust expert
}

// An expert is one way to choose a reservation.
type expert struct {
	loss   float64 // so far
	choice float64 // for the request under way
}

// NewPredictive returns a reservation that has seen nothing; both experts start
// with the same weight.
func NewPredictive(c Config) (*Predictive, error) {
	l, err := New(c)
	if err != nil {
		return nil, err
	}
	return &Predictive{learner: l, follow: expert{choice: l.r}, robust: expert{choice: float64(l.Reserve())}}, nil
}

// Reserve returns how much to set aside for a request with a predicted cost, in
// [Min, Max], rounded half up. Without a prediction pass NaN: then only the
// Learner counts.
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
