package strategy

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"math/bits"
)

// A Summary is an upper bound on the usage of one or more keys, in 32 bytes. It is the cell of a
// count-min sketch. A Summary covers a key if the State that it describes admits nothing that the
// key's own State would deny, now or later. The zero Summary covers only keys without usage.
//
// A Summary is interpreted by a Strategy, which every method takes as the argument by. A nil
// Strategy stands for a count of units in a window that the caller defines; see WindowSummary.
//
//	by                           a                  b                    at
//	nil                          units              -                    -
//	GCRA, Leaky                  units in use       -                    last admission
//	TokenBucket                  units in use       tokens               last admission
//	sliding windows and logs     newer units        older units          expiry of the older units
//
// The units in use keep their meaning when the strategy's parameters change. The tokens of a bucket
// repeat them without a rounding error. Under a sliding window, the newer units count until the
// Summary expires, and no unit counts for more than twice its real lifetime.
type Summary struct {
	// expiresAt is the instant from which the Summary is equivalent to the zero Summary.
	expiresAt int64
	at        int64
	a, b      float64
}

// A slidingStrategy counts each admitted unit for a fixed time.
type slidingStrategy interface {
	// lifetime returns the number of ms after which an admitted unit no longer counts.
	lifetime() int64
}

func (r *ring) lifetime() int64      { return r.ttl }
func (l *windowLog) lifetime() int64 { return ceil(l.period) }

// A bucketStrategy is a token bucket, or a GCRA that is implemented as one.
type bucketStrategy interface {
	tokens(s *State, now int64) (tok, at float64)
}

// WindowSummary returns the Summary of a key that has used the given number of units in a window
// that ends at end, in Unix ms. The count saturates at MaxNumber, which no limit exceeds.
func WindowSummary(units, end int64) Summary {
	return Summary{expiresAt: end, a: float64(min(units, MaxNumber))}
}

// Units returns the count of a Summary that WindowSummary made, regardless of its expiry.
func (c Summary) Units() int64 { return int64(c.a) }

// Expires returns the first instant, in Unix ms, at which c is equivalent to the zero Summary.
func (c Summary) Expires() int64 { return c.expiresAt }

// State returns a new State that has at least the usage of every key that c covers. by must not be
// nil, or a strategy with fixed windows.
func (c Summary) State(by Strategy, now int64) (s State) {
	if now >= c.expiresAt {
		return s
	}
	switch family := by.(type) {
	case slidingStrategy:
		// A unit that expires later than a new one was admitted under a longer period.
		admittedAt := func(expiry int64) int64 { return min(now, expiry-family.lifetime()) }
		if c.b > 0 && now < c.at {
			by.Consume(&s, admittedAt(c.at), c.b)
		}
		if c.a > 0 {
			by.Consume(&s, admittedAt(c.expiresAt), c.a)
		}
	case pacedStrategy:
		s = family.stateWith(c.a, clampInstant(c.at))
		s.expiresAt = c.expiresAt
		if s.kind == kindBucket && s.b-c.b == c.a {
			s.a = c.b
		}
	}
	return s
}

// summaryOf returns the Summary of a key that has the state s, which is of a paced kind.
func summaryOf(s *State) Summary {
	c := Summary{expiresAt: s.expiresAt, at: s.writtenAt(), a: s.unitsWhenWritten()}
	if s.kind == kindBucket {
		c.b = s.a
	}
	return c
}

// Add returns the Summary of a key that c covered, and that was then charged cost at now. charged is
// the result of applying that charge to c.State(by, now). by must not be nil.
func (c Summary) Add(by Strategy, charged *State, now int64, cost float64) Summary {
	if by, ok := by.(slidingStrategy); ok {
		sum := c.joinSliding(Summary{expiresAt: now + by.lifetime()}, by, now)
		sum.a = min(sum.a+cost, MaxNumber)
		return sum
	}
	return summaryOf(charged)
}

// Less reports whether c stands for less usage than other at now.
func (c Summary) Less(other Summary, by Strategy, now int64) bool {
	return c.load(by, now) < other.load(by, now)
}

// load returns a number that grows with the usage at now. It is -Inf for an expired Summary.
func (c Summary) load(by Strategy, now int64) float64 {
	if now >= c.expiresAt {
		return math.Inf(-1)
	}
	switch family := by.(type) {
	case slidingStrategy:
		return c.unitsAt(now)
	case bucketStrategy:
		s := c.State(by, now)
		tokens, _ := family.tokens(&s, now)
		return -tokens
	case pacedStrategy:
		return family.stateWith(c.a, clampInstant(c.at)).a
	}
	return c.a
}

// unitsAt returns how many units of a sliding window count at the instant t.
func (c Summary) unitsAt(t int64) float64 {
	switch {
	case t < c.at:
		return min(c.a+c.b, MaxNumber)
	case t < c.expiresAt:
		return c.a
	}
	return 0
}

// Join returns a Summary that covers, from now on, all keys that c or other covers.
func (c Summary) Join(other Summary, by Strategy, now int64) Summary {
	switch {
	case now >= other.expiresAt:
		return c
	case now >= c.expiresAt:
		return other
	}
	if by, ok := by.(slidingStrategy); ok {
		return c.joinSliding(other, by, now)
	}
	// Under the other strategies all keys recover at the same speed, so the key with more usage now
	// has more usage at every later time.
	expiresAt := max(c.expiresAt, other.expiresAt)
	if c.Less(other, by, now) {
		c = other
	}
	c.expiresAt = expiresAt
	return c
}

// joinSliding implements Join for sliding windows. It rounds the expiry times of both summaries up
// to two instants: the latest one before the next multiple of the lifetime, and the latest of all.
// New units expire at or after that multiple, so they never postpone the expiry of the older units.
func (c Summary) joinSliding(other Summary, by slidingStrategy, now int64) Summary {
	boundary := now - now%by.lifetime() + by.lifetime()
	older := now
	for _, expiry := range [...]int64{c.at, c.expiresAt, other.at, other.expiresAt} {
		if expiry < boundary {
			older = max(older, expiry)
		}
	}
	all, newer := max(c.unitsAt(now), other.unitsAt(now)), max(c.unitsAt(older), other.unitsAt(older))
	return Summary{expiresAt: max(c.expiresAt, other.expiresAt), at: older, a: newer, b: all - newer}
}

// Append appends the encoding of c to b. The zero Summary takes one byte.
func (c Summary) Append(b []byte) []byte {
	b = binary.AppendUvarint(b, uint64(c.expiresAt))
	if c.expiresAt == 0 {
		return b
	}
	// With its bytes reversed, a float64 that holds a small integer has a short varint.
	for _, n := range [...]uint64{uint64(c.at), bits.ReverseBytes64(math.Float64bits(c.a)), bits.ReverseBytes64(math.Float64bits(c.b))} {
		b = binary.AppendUvarint(b, n)
	}
	return b
}

// DecodeSummary decodes what Summary.Append has encoded, and returns the bytes that follow it. It
// fails if the encoding is truncated or a field is out of range.
func DecodeSummary(b []byte) (c Summary, rest []byte, err error) {
	var fields [4]uint64
	for i := range fields {
		n, size := binary.Uvarint(b)
		if size <= 0 {
			return c, nil, errors.New("a summary is truncated")
		}
		fields[i], b = n, b[size:]
		if fields[0] == 0 {
			return c, b, nil
		}
	}
	c = Summary{
		expiresAt: int64(fields[0]), at: int64(fields[1]),
		a: math.Float64frombits(bits.ReverseBytes64(fields[2])), b: math.Float64frombits(bits.ReverseBytes64(fields[3])),
	}
	if c.expiresAt < 0 || c.at < 0 || c.at > c.expiresAt || !(c.a >= 0 && c.a < 1<<62) || !(math.Abs(c.b) <= MaxNumber) {
		return Summary{}, nil, fmt.Errorf("summary %+v is out of range", c)
	}
	return c, b, nil
}
