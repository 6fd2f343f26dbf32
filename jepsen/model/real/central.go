package real

import (
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A centralLimiter is the world's own limiter, in integers. It admits World.Limit units per
// World.Length under World.Strategy. Instants are in ms since the world began.
type centralLimiter struct {
	// fullAt is when a bucket has its whole burst again, multiplied by the limit.
	fullAt int64
	// ends has, for each unit under the other strategies, the instant from which it no longer counts. It is
	// sorted.
	ends []clock.Millis
}

func (w *World) hasBucket() bool {
	return w.Strategy == strategy.GCRA || w.Strategy == strategy.TokenBucket
}

// countsUntil returns until when a unit that is charged at an instant counts, unless the strategy
// is a bucket.
func (w *World) countsUntil(at clock.Millis) clock.Millis {
	switch w.Strategy {
	case strategy.FixedWindow:
		return at - at%w.Length + w.Length
	case strategy.SlidingWindow: // With two buckets, a unit counts in full for at least this long.
		return at + w.Length/2
	}
	return at + w.Length
}

// fits reports whether the limiter admits n units at an instant.
func (l *centralLimiter) fits(w *World, at clock.Millis, n escrow.Credits) bool {
	limit, period := int64(w.Limit), int64(w.Length)
	if w.hasBucket() {
		return max(0, l.fullAt-int64(at)*limit)+int64(n)*period <= limit*period
	}
	first, _ := slices.BinarySearch(l.ends, at+1)
	return int64(len(l.ends)-first)+int64(n) <= limit
}

// charge counts n units at an instant, whether or not they fit.
func (l *centralLimiter) charge(w *World, at clock.Millis, n escrow.Credits) {
	if w.hasBucket() {
		l.fullAt = max(l.fullAt, int64(at)*int64(w.Limit)) + int64(n)*int64(w.Length)
		return
	}
	for range n {
		l.ends = append(l.ends, w.countsUntil(at))
	}
	slices.Sort(l.ends)
}

// giveBack removes n units that were charged at an instant, unless they are forgotten. The limiter must have windows.
func (l *centralLimiter) giveBack(w *World, at clock.Millis, n escrow.Credits) {
	if first, found := slices.BinarySearch(l.ends, w.countsUntil(at)); found {
		l.ends = slices.Delete(l.ends, first, first+int(n))
	}
}

// forgetBefore drops what does not count at or after an instant.
func (l *centralLimiter) forgetBefore(w *World, at clock.Millis) {
	if l.fullAt <= int64(at)*int64(w.Limit) {
		l.fullAt = 0
	}
	l.ends = slices.DeleteFunc(l.ends, func(end clock.Millis) bool { return end <= at })
}

func (l *centralLimiter) serialize(f *codec) {
	num(f, &l.fullAt)
	list(f, &l.ends, func(end *clock.Millis, f *codec) { num(f, end) })
}
