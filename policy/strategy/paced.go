package strategy

import "math"

// A pacedStrategy gives units back at a constant rate: GCRA, TokenBucket or Leaky. Its state is an
// arrival time or a number of tokens, which means nothing without the parameters that wrote it. The
// state therefore records those parameters and the instant of the write. Any pacedStrategy can
// derive from them the units that were in use at that instant, and gives the units back at its own
// rate from then on. Reading converts only a copy, so a denial under one limit changes nothing for
// another.
type pacedStrategy interface {
	Strategy
	// rate returns the number of units that the strategy gives back per ms.
	rate() float64
	// unitsInUse returns how many units of s have not been given back at now.
	unitsInUse(s *State, now int64) float64
	// stateWith returns the state of a key that has the given units in use at now. The state
	// expires when all of them have been given back.
	stateWith(units float64, now int64) State
}

const (
	// minInterval is the shortest time between two units, in ms, that a state can record.
	minInterval = 1000.0 / MaxNumber
	// maxAhead bounds, in ms, how far a converted arrival time is ahead of the clock.
	maxAhead = 1 << 54
	// maxUnitsInUse bounds the units in use of a paced state: the largest limit and the largest
	// debt.
	maxUnitsInUse = 1 << 54
)

// unitsWhenWritten returns the units that a state of a paced kind had in use at writtenAt.
func (s *State) unitsWhenWritten() float64 {
	if s.kind == kindBucket {
		return max(0, s.b-s.a)
	}
	return min(max(0, s.a-float64(s.writtenAt()))/s.b, maxUnitsInUse)
}

// arrival returns the arrival time of s, which is at least now, for a strategy that writes states
// of kind k and spaces units interval ms apart.
func (s *State) arrival(k kind, interval float64, now int64) float64 {
	switch {
	case now >= s.expiresAt:
	case s.kind == k && s.b == interval:
		return max(s.a, float64(now))
	case s.kind.isPaced():
		return max(arrivalAfter(s.writtenAt(), s.unitsWhenWritten(), interval), float64(now))
	}
	return float64(now)
}

// arrivalAfter returns the instant at which units that are in use at the instant start have been
// given back, at one unit per interval ms. It rounds up, so that a conversion creates no units, but
// ignores the error of dividing a time by interval and multiplying it again.
func arrivalAfter(start int64, units, interval float64) float64 {
	ahead := min(float64(units*interval), maxAhead)
	arrival := float64(start) + ahead
	if arrival-float64(start) < float64(ahead*(1-0x1p-50)) {
		arrival = math.Nextafter(arrival, math.Inf(1))
	}
	return arrival
}

// arrivalState implements stateWith for the kinds that store an arrival time.
func arrivalState(k kind, interval, units float64, now int64) (s State) {
	arrival := arrivalAfter(now, units, interval)
	s.setPaced(k, arrival, interval, now, max(now+1, ceil(arrival)))
	return s
}

// fullAt returns the instant t, by which the rate gives units of s back, or the expiry of s if that
// is earlier. A state that was converted from a larger limit may expire before its units have been
// given back.
func (s *State) fullAt(t, now int64) int64 { return min(t, max(now, s.expiresAt)) }

func (g *gcra) rate() float64 { return 1 / g.t }

func (g *gcra) unitsInUse(s *State, now int64) float64 {
	return (g.arrival(s, now) - float64(now)) / g.t
}

func (g *gcra) stateWith(units float64, now int64) State {
	return arrivalState(kindGCRA, g.t, units, now)
}

func (l *shaper) rate() float64 { return 1 / l.bucket.t }

func (l *shaper) unitsInUse(s *State, now int64) float64 { return l.queueDelay(s, now) / l.bucket.t }

func (l *shaper) stateWith(units float64, now int64) State {
	return arrivalState(kindLeaky, l.bucket.t, units, now)
}

func (b *tokenBucket) rate() float64 { return b.r }

func (b *tokenBucket) unitsInUse(s *State, now int64) float64 {
	tokens, _ := b.tokens(s, now)
	return b.capacity - tokens
}

func (b *tokenBucket) stateWith(units float64, now int64) (s State) {
	ttl := max(b.ttl, ceil(min(units/b.r, maxAhead)))
	s.setPaced(kindBucket, max(b.capacity-units, -MaxNumber), b.capacity, now, now+ttl)
	return s
}
