package edge

import (
	"fmt"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow/forecast"
)

// An EOQ makes each key learn its batch size from its demand, using the economic order quantity
// model, as the adaptive leases of the ThrottleKit contract do. See forecast.Learner. A key learns
// once from each window in which it is used and needs dozens of windows to converge, so EOQ suits
// windows of seconds to minutes. The zero EOQ disables learning.
type EOQ struct {
	// OrderCost is the cost of requesting one batch. StrandPenalty is the cost of one credit that
	// is still unspent when its window ends. Both must be above 0 and at most 1e9. A higher
	// OrderCost leads to fewer, larger batches.
	OrderCost, StrandPenalty float64
	// Predicted makes the batch size also follow the edge's demand forecast, to the extent that
	// past forecasts were accurate.
	Predicted bool
}

func (q EOQ) validate() error {
	inRange := func(price float64) bool { return price > 0 && price <= forecast.MaxPrice }
	if q != (EOQ{}) && (!inRange(q.OrderCost) || !inRange(q.StrandPenalty)) {
		return fmt.Errorf("eoq: got the prices %v and %v, want above 0 to %.0f: %w",
			q.OrderCost, q.StrandPenalty, forecast.MaxPrice, ErrInvalid)
	}
	return nil
}

// A sizer learns the batch size of one key.
type sizer struct {
	// base is the limiter's Batch, from which the sizer was created.
	base Batch
	// batch is a copy of base with the size that was learned for the current window.
	batch     Batch
	predictor forecast.Predictor
	// endAt is the approximate end, on the edge's clock, of the window whose demand is being
	// measured. It is 0 until the first response in that window.
	endAt clock.Nanos
	// priorDemand is the number of credits that the key's requests had spent when
	// the current measurement began.
	priorDemand int64
}

// batchFor returns the Batch that k uses, with the learned size if EOQ is set. It returns nil if k
// sizes its leases from the forecast instead. The first call after a window has ended learns from
// that window, so call updateForecast first.
func (e *Edge) batchFor(k *Key, now clock.Nanos) *Batch {
	b := k.limiter.batch.Load()
	if b == nil || b.EOQ == (EOQ{}) {
		if k.sizer != nil {
			// Avoid a needless pointer write, which is slow while the garbage collector runs.
			k.sizer = nil
		}
		return b
	}
	s := k.sizer
	if s == nil || s.base != *b {
		cfg := forecast.DefaultLearner(b.EOQ.OrderCost, b.EOQ.StrandPenalty)
		cfg.InitialSize = float64(b.Size)
		s = &sizer{base: *b, batch: *b, predictor: forecast.Predictor{Learner: forecast.NewLearner(cfg)}, priorDemand: k.totalAdmitted}
		s.batch.Size = int64(s.predictor.Learner.Size())
		k.sizer = s
	}
	if s.endAt != 0 && now >= s.endAt {
		s.observe(k.totalAdmitted, float64(k.forecast.PerWindow(k.windowLen)))
	}
	return &s.batch
}

// observe learns from the window that has just ended, and sets the batch size for the next one.
// demanded is the key's total demand so far, and predicted is the forecast for the next window.
func (s *sizer) observe(demanded int64, predicted float64) {
	s.predictor.Observe(float64(demanded - s.priorDemand))
	s.priorDemand, s.endAt = demanded, 0
	size := s.predictor.Learner.Size()
	if s.base.EOQ.Predicted {
		size = s.predictor.Size(predicted)
	}
	s.batch.Size = int64(size)
}

// setWindowEnd records endAt, on the edge's clock, as the end of the window that is being measured,
// unless that end is already known. It does nothing if s is nil.
func (s *sizer) setWindowEnd(endAt clock.Nanos) {
	if s != nil && s.endAt == 0 {
		s.endAt = endAt
	}
}

// applyPolicyBatch makes the limiter use the batch settings w that the cluster sent for its policy,
// or the demand forecast if w is nil. It does nothing if the application has called SetBatch.
func (l *Limiter) applyPolicyBatch(w *tkcoordv1.Batch) {
	old := l.batch.Load()
	if old != nil && !old.fromPolicy {
		return
	}
	if w == nil {
		if old != nil {
			l.batch.CompareAndSwap(old, nil)
		}
		return
	}
	b := Batch{
		Size: w.Size, LowWater: w.LowWater,
		ReturnIdle: time.Duration(min(max(0, w.ReturnIdleMs), maxReturnIdle.Milliseconds())) * time.Millisecond,
		EOQ:        EOQ{w.OrderCost, w.StrandPenalty, w.Predicted}, fromPolicy: true,
	}
	if isUnchanged := old != nil && *old == b; isUnchanged || b.Validate() != nil {
		// The settings are unchanged or invalid. A newer cluster version may send settings that
		// this edge does not support.
		return
	}
	if l.batch.CompareAndSwap(old, new(b)) && b.keepsIdleCredits() {
		l.edge.needsKeepAlive.Store(true)
	}
}
