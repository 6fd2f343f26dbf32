package strategy

import (
	"errors"
	"fmt"
	"math"
)

// Limits on the parameters of Leaky.
const (
	MaxQueue    = 3_600_000 // ms
	MinLeakRate = 1e-6      // units per second
	MaxLeakRate = 1e6       // doubles cannot space more units evenly at the instants of this century
)

func (p Params) validateLeaky() error {
	var errs []error
	if !(p.RefillPerSec >= MinLeakRate && p.RefillPerSec <= MaxLeakRate) {
		errs = append(errs, fmt.Errorf("ratePerSec %v: must be in [%f, %.0f]", p.RefillPerSec, MinLeakRate, MaxLeakRate))
	}
	if !(p.Period >= 0 && p.Period <= MaxQueue) {
		errs = append(errs, fmt.Errorf("maxQueueMs %v: must be in [0, %d]", p.Period, MaxQueue))
	}
	if p != (Params{Name: Leaky, RefillPerSec: p.RefillPerSec, Period: p.Period}) {
		errs = append(errs, errors.New("leakyBucket has no parameters but ratePerSec and maxQueueMs"))
	}
	return errors.Join(errs...)
}

// A shaper is a LeakyBucket as a Strategy. Its limit is how many units an empty queue takes at one instant.
// Unlike the bucket it refuses a cost above that, so one request cannot close a key for years.
type shaper struct{ bucket LeakyBucket }

func newShaper(p Params) *shaper {
	return &shaper{LeakyBucket{t: 1000 / p.RefillPerSec, maxQueue: p.Period}}
}

func (l *shaper) Name() Name      { return Leaky }
func (l *shaper) Limit() float64  { return l.room(0, 1) }
func (l *shaper) Window() float64 { return float64(l.Limit() * l.bucket.t) }

// room returns how many requests of a cost fit behind a queue of so many ms.
func (l *shaper) room(queue, cost float64) float64 {
	return max(0, math.Floor((l.bucket.maxQueue-queue)/float64(l.bucket.t*cost))+1)
}

// queue returns the ms until the queue is empty.
func (l *shaper) queue(s *State, now int64) float64 {
	if !s.live(kindLeaky, now) {
		return 0
	}
	return max(0, s.a-float64(now))
}

func (l *shaper) Check(s *State, now int64, cost float64) Decision {
	if !costs(cost) {
		return Decision{Limit: whole(l.Limit())}
	}
	shape := Shape{RetryAfter: ceil(l.Window())}
	if cost <= l.Limit() {
		shape = l.bucket.Check(s, now, cost)
	}
	d := l.Peek(s, now)
	d.Allowed, d.Delay, d.RetryAfter = shape.Admitted, int32(shape.Delay), shape.RetryAfter
	return d
}

func (l *shaper) Test(s *State, now int64, cost float64) Decision {
	scratch := *s // Check replaces it, and changes nothing to which it points
	return l.Check(&scratch, now, cost)
}

func (l *shaper) Peek(s *State, now int64) Decision {
	now = instant(now)
	q := l.queue(s, now)
	return Decision{
		Allowed: q <= l.bucket.maxQueue, Limit: whole(l.Limit()), Remaining: whole(l.room(q, 1)),
		ResetAt: now + ceil(q), RetryAfter: max(0, ceil(q-l.bucket.maxQueue)),
	}
}

func (l *shaper) Forecast(s *State, now int64, cost float64) Forecast {
	now = instant(now)
	q := l.queue(s, now)
	next := q - l.bucket.maxQueue + float64(l.room(q, 1)*l.bucket.t)
	f := Forecast{NextReplenishAt: now + ceil(min(q, next)), FullAt: now + ceil(q)}
	if costs(cost) && cost <= l.Limit() {
		f.SpendableNow = whole(l.room(q, cost))
	}
	return f
}

// UsedUp returns the state of a key that has used as much as it can at an instant.
func UsedUp(by Strategy, now int64) (s State) {
	if l, ok := by.(*shaper); ok { // the largest request may be the last in a full queue
		now += ceil(l.bucket.maxQueue)
	}
	by.Check(&s, now, by.Limit())
	return s
}
