package reservation

import (
	"math"
	"sync"
)

// An Estimator is a [Predictive] for requests that overlap. It is safe for concurrent use. Without
// predictions it chooses what a [Learner] would.
//
// An Estimator learns one distribution of costs, and only from its own process. Use one for each kind of
// request, such as each model.
type Estimator struct {
	// mu guards predictive.
	mu         sync.Mutex
	predictive *Predictive
}

// An Estimate is the choice of an [Estimator] for one request.
type Estimate struct {
	// Cost is how much to set aside, in [Min, Max].
	Cost int64
	// follow and robust are the estimates that Predictive's two experts proposed for the request.
	follow, robust float64
}

// NewEstimator returns an Estimator with no observations. It returns an error if c is invalid.
func NewEstimator(c Config) (*Estimator, error) {
	p, err := NewPredictive(c)
	if err != nil {
		return nil, err
	}
	return &Estimator{predictive: p}, nil
}

// Estimate chooses the reservation for a request with the given predicted cost. A prediction below 1
// means that there is none.
func (e *Estimator) Estimate(prediction int64) Estimate {
	predicted := math.NaN()
	if prediction > 0 {
		predicted = float64(prediction)
	}
	e.mu.Lock()
	defer e.mu.Unlock()
	cost := e.predictive.Reserve(predicted)
	return Estimate{Cost: cost, follow: e.predictive.follow.choice, robust: e.predictive.robust.choice}
}

// Observe learns from the real cost of the request for which estimate was chosen. A cost outside of
// [0, MaxCost] is ignored.
func (e *Estimator) Observe(estimate Estimate, cost int64) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.predictive.follow.choice, e.predictive.robust.choice = estimate.follow, estimate.robust
	e.predictive.Observe(float64(cost))
}
