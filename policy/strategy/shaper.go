package strategy

import "math"

// Limits on the parameters of Leaky.
const (
	MaxQueue    = 3_600_000 // the highest Params.MaxDelay, in ms
	MinLeakRate = 1e-6      // the lowest rate, in units per second
	// MaxLeakRate is the highest rate, in units per second, that float64 instants of this century
	// can space evenly.
	MaxLeakRate = 1e6
)

// A shaper adapts a LeakyBucket to the Strategy interface. Its limit is the number of units that an
// empty queue accepts at one instant. Unlike a LeakyBucket it denies a cost above that limit, so
// that a single request cannot block a key for years.
type shaper struct {
	bucket LeakyBucket
	// maxDelay is the longest wait, in ms, with which Check admits a request. It is at most
	// bucket.maxQueue.
	maxDelay float64
}

func newShaper(p Params) shaper {
	return shaper{LeakyBucket{t: p.Period / p.Limit, maxQueue: p.MaxDelay}, p.MaxDelay}
}

// WithMaxDelay returns a strategy whose Check and Test are those of s, for a caller that can wait for
// at most ms milliseconds. A request that would have a longer Delay is denied until the queue is short
// enough. If ms is 0, or s is not Leaky, the result is s.
func WithMaxDelay(s Strategy, ms int64) Strategy {
	if l, ok := s.(*shaper); ok && ms > 0 {
		return &shaper{l.bucket, min(l.maxDelay, float64(ms))}
	}
	return s
}

func (l *shaper) Name() Name      { return Leaky }
func (l *shaper) Limit() float64  { return l.fits(0, 1) }
func (l *shaper) Window() float64 { return float64(l.Limit() * l.bucket.t) }

// fits returns how many requests of the given cost would be admitted when the queue needs drainTime
// ms to drain.
func (l *shaper) fits(drainTime, cost float64) float64 {
	return max(0, math.Floor((l.bucket.maxQueue-drainTime)/float64(l.bucket.t*cost))+1)
}

// queueDelay returns the number of ms until the queue is empty.
func (l *shaper) queueDelay(s *State, now int64) float64 {
	return s.arrival(kindLeaky, l.bucket.t, now) - float64(now)
}

func (l *shaper) Check(s *State, now int64, cost float64) Decision {
	if !validCost(cost) {
		return Decision{Limit: toInt64(l.Limit())}
	}
	shape := LeakyResult{RetryAfter: ceil(l.Window())}
	if cost <= l.Limit() {
		bucket := LeakyBucket{t: l.bucket.t, maxQueue: l.maxDelay}
		shape = bucket.Check(s, now, cost)
	}
	now = clampInstant(now)
	d := l.describe(s, now)
	d.Allowed, d.Delay, d.RetryAfter = shape.Admitted, int32(shape.Delay), shape.RetryAfter
	if !d.Allowed {
		l.explainDenial(&d, s, now, cost)
	}
	return d
}

func (l *shaper) Test(s *State, now int64, cost float64) Decision {
	// A shallow copy is enough: Check overwrites the State but modifies nothing that it points to.
	scratch := *s
	return l.Check(&scratch, now, cost)
}

func (l *shaper) Peek(s *State, now int64) Decision {
	now = clampInstant(now)
	d := l.describe(s, now)
	if !d.Allowed {
		l.explainDenial(&d, s, now, 1)
	}
	return d
}

// describe returns the decision for a cost of 1 that is not charged, without a reason.
func (l *shaper) describe(s *State, now int64) Decision {
	q, limit := l.queueDelay(s, now), l.Limit()
	d := Decision{
		Allowed: q <= l.bucket.maxQueue, Limit: toInt64(limit), Remaining: toInt64(l.fits(q, 1)),
		ResetAt: s.fullAt(now+ceil(q), now), RetryAfter: max(0, ceil(q-l.bucket.maxQueue)),
	}
	if slack := roundingSlack(float64(now), l.bucket.t, limit); slack > 0 {
		d.CorrectRemaining(toInt64(l.fits(q-slack, 1)))
	}
	return d
}

func (l *shaper) explainDenial(d *Decision, s *State, now int64, cost float64) {
	tooLarge := cost > l.Limit()
	if !tooLarge {
		d.CorrectRemaining(0) // The queue is too long for every cost.
	}
	d.explainDenial(tooLarge, s, now)
}

func (l *shaper) Forecast(s *State, now int64, cost float64) Forecast {
	now = clampInstant(now)
	q := l.queueDelay(s, now)
	next := q - l.bucket.maxQueue + float64(l.fits(q, 1)*l.bucket.t)
	f := Forecast{NextReplenishAt: s.fullAt(now+ceil(min(q, next)), now), FullAt: s.fullAt(now+ceil(q), now)}
	if validCost(cost) && cost <= l.Limit() {
		f.SpendableNow = toInt64(l.fits(q, cost))
	}
	return f
}

// Exhausted returns the Summary of a key that has used as much as the strategy allows at now. The
// strategy must not have fixed windows.
func Exhausted(by Strategy, now int64) Summary {
	var s State
	if l, ok := by.(*shaper); ok {
		// In the worst case, a request of the maximum cost is at the end of a full queue.
		now += ceil(l.bucket.maxQueue)
	}
	by.Consume(&s, now, by.Limit())
	return Summary{}.Add(by, &s, now, by.Limit())
}
