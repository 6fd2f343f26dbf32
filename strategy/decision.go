package strategy

import (
	"fmt"
	"math"

	"github.com/tkcoord/tkcoord/clock"
)

// MaxCost bounds the cost of one request: 2^53-1, up to which doubles hold all
// integers.
const MaxCost = 1<<53 - 1

// A Decision is the answer to one request. The contract computes its numbers as
// doubles. Here they are truncated towards zero, and one that does not fit in
// an int64 becomes the nearest that does.
type Decision struct {
	Allowed    bool
	Delay      int32 // ms that an admitted request must wait for its turn; 0 except under Leaky
	Limit      int64 // Strategy.Limit
	Remaining  int64 // whole units that are left, at least 0
	ResetAt    int64 // Unix ms: when nothing will be used any more, or the window ends
	RetryAfter int64 // ms to wait before asking again; 0 when allowed. Not a promise
}

// A Forecast says what a key could spend.
type Forecast struct {
	SpendableNow    int64 // how many requests of that cost would be admitted now
	NextReplenishAt int64 // Unix ms: when at least one more unit appears
	FullAt          int64 // Unix ms: when everything is there again
}

// A Strategy decides by one set of parameters for any number of keys. What a
// key used is in its State. A Strategy may be used by many goroutines at once,
// a State by one. To check several keys, call Check for each with the same now;
// a key that comes twice is charged twice.
//
// Instants are Unix ms in [0, clock.MaxInstant]; one outside counts as the
// nearest bound. A cost must be in (0, MaxCost], see CheckCost. For any other
// one Check and Test deny with a ResetAt of 0, which no other decision has, and
// Forecast says that nothing can be spent.
//
// A cold state is that of a key that was never used. One that has expired, or
// that another kind of strategy wrote, is read as cold. One that the same kind
// wrote with other parameters stays valid: no unit in it is forgotten before it
// would have expired.
//
// The clock of a cluster never runs back. If now is still earlier than the last
// admission of a state, no strategy admits more than it would have at that
// admission.
type Strategy interface {
	Name() Name
	// Limit is the limit that decisions report: Burst of GCRA, Capacity of
	// TokenBucket, Limit of the others.
	Limit() float64
	// Window is the time in ms to which Limit refers: Period, the time in which a
	// TokenBucket fills, or 0 for a quota by the calendar.
	Window() float64
	// Check admits or denies a request of a cost. A cost of all that is left is
	// admitted, one above the limit never. A denial does not change the state.
	Check(s *State, now int64, cost float64) Decision
	// Consume counts a cost that was already spent, even if Check would deny it. The
	// key is then in debt, and is denied until the debt has left the window or was
	// paid off at the rate of the strategy. A rate pays off any debt within an hour or
	// within Window, whichever is longer; the excess is forgotten. The cost must be in
	// (0, MaxCost].
	Consume(s *State, now int64, cost float64)
	// Test returns what Check would return, and changes nothing.
	Test(s *State, now int64, cost float64) Decision
	// Peek says whether a cost of 1 would be admitted. Remaining is what is left
	// now. It changes nothing.
	Peek(s *State, now int64) Decision
	// Forecast says how many requests of a cost could be admitted now, and when
	// more can. It changes nothing.
	Forecast(s *State, now int64, cost float64) Forecast
}

// New returns the strategy of valid parameters; see Params.Validate.
func New(p Params) (Strategy, error) {
	if err := p.Validate(); err != nil {
		return nil, err
	}
	switch p.Name {
	case GCRA:
		if p.Period/p.Limit < resolution {
			return newFastGCRA(p), nil
		}
		return newGCRA(p), nil
	case TokenBucket:
		return newTokenBucket(p), nil
	case Leaky:
		return newShaper(p), nil
	case SlidingWindow:
		return newRing(p), nil
	case SlidingWindowLog:
		return newStamps(p), nil
	case Quota:
		if p.Rolling {
			return newRing(p), nil
		}
	}
	return newWindow(p), nil
}

// CheckCost returns an error if a cost is outside of (0, MaxCost].
func CheckCost(cost float64) error {
	switch {
	case !(cost > 0) || math.IsInf(cost, 1):
		return fmt.Errorf("cost must be a positive finite number, got %v", cost)
	case cost > MaxCost:
		return fmt.Errorf("cost must be <= %d, got %v", int64(MaxCost), cost)
	}
	return nil
}

// costs reports whether a cost is in (0, MaxCost]. NaN is not.
func costs(cost float64) bool { return cost > 0 && cost <= MaxCost }

// instant brings an instant into the range in which the arithmetic is that of
// the contract.
func instant(now int64) int64 { return min(max(now, 0), int64(clock.MaxInstant)) }

// whole converts a double to an integer: towards zero, and to the nearest one
// that fits. Go itself does not define what becomes of those that do not fit.
func whole(x float64) int64 {
	switch {
	case x >= 1<<63:
		return math.MaxInt64
	case x >= -1<<63:
		return int64(x)
	case x < 0:
		return math.MinInt64
	}
	return 0 // NaN
}

// units is max(0, ⌊x⌋).
func units(x float64) int64 { return whole(max(0, x)) }

// ceil is ⌈x⌉.
func ceil(x float64) int64 { return whole(math.Ceil(x)) }
