package edge

import (
	"fmt"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/forecast"
)

// An EOQ makes each key learn the size of its batches from its demand, as adaptive leases of the
// ThrottleKit contract do: by the economic order quantity, see forecast.Learner. A key learns once from
// each window in which it is used, and needs dozens of them. So this is for windows of seconds to minutes. The
// zero EOQ learns nothing.
type EOQ struct {
	// OrderCost is the price of a batch, and StrandPenalty that of a credit that is left when its
	// window ends, each above 0 and at most 1e9. The higher the former, the larger and
	// fewer batches are.
	OrderCost, StrandPenalty float64
	// Predicted: the size also follows the demand that the edge expects, as far as that came true.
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

// A sizer learns the size of the batches of one key.
type sizer struct {
	base        Batch // of the limiter
	batch       Batch // the same with the size for this window
	predictor   forecast.Predictor
	endAt       clock.Nanos // of the window whose demand is counted; 0 before its first answer
	priorDemand int64       // demand until that window
}

// batchFor returns how the key asks for batches, with the size that it has learned, or nil if it asks for what it
// expects to need. It learns from a window when it is first called after it, so call learn before.
func (e *Edge) batchFor(k *Key, now clock.Nanos) *Batch {
	b := k.limiter.batch.Load()
	if b == nil || b.EOQ == (EOQ{}) {
		if k.sizer != nil { // to write a pointer is slow while the garbage collector runs
			k.sizer = nil
		}
		return b
	}
	s := k.sizer
	if s == nil || s.base != *b {
		cfg := forecast.DefaultLearner(b.EOQ.OrderCost, b.EOQ.StrandPenalty)
		cfg.InitialSize = float64(b.Size)
		s = &sizer{base: *b, batch: *b, predictor: forecast.Predictor{Learner: forecast.NewLearner(cfg)}, priorDemand: e.totalDemand(k)}
		s.batch.Size = int64(s.predictor.Learner.Size())
		k.sizer = s
	}
	if s.endAt != 0 && now >= s.endAt {
		s.observe(e.totalDemand(k), float64(k.forecast.PerWindow(k.windowLen)))
	}
	return &s.batch
}

// totalDemand returns how many credits requests of the key took or were refused so far. The contract's leases count
// only what they admitted. Then a key that is refused much asks for less, and is refused more.
func (e *Edge) totalDemand(k *Key) int64 {
	e.tally(k)
	return k.totalAdmitted + k.deniedCredits.Load()
}

// observe learns the demand of a window that is over. predicted is that of the next one.
func (s *sizer) observe(demanded int64, predicted float64) {
	s.predictor.Observe(float64(demanded - s.priorDemand))
	s.priorDemand, s.endAt = demanded, 0
	size := s.predictor.Learner.Size()
	if s.base.EOQ.Predicted {
		size = s.predictor.Size(predicted)
	}
	s.batch.Size = int64(size)
}

// setWindowEnd says when the present window ends.
func (s *sizer) setWindowEnd(endAt clock.Nanos) {
	if s != nil && s.endAt == 0 {
		s.endAt = endAt
	}
}

// applyPolicyBatch makes the limiter ask for batches as its policy says, or as it likes if that is nil. If
// SetBatch was called, it changes nothing.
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
	if old != nil && *old == b || b.Validate() != nil { // not valid: the cluster is newer, and says what this edge cannot do
		return
	}
	if l.batch.CompareAndSwap(old, new(b)) && b.keepsIdleCredits() {
		l.edge.needsKeepAlive.Store(true)
	}
}
