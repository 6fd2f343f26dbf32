package strategy

import "math"

// tokenBucket holds up to capacity tokens and refills at r tokens per ms. Once a key has been idle
// for as long as an empty bucket takes to fill, its bucket counts as exactly full, regardless of
// rounding.
//
// If the clock goes backwards, no tokens are added or removed, and no interval is refilled twice.
// (ThrottleKit's reference implementation refills the interval again if it admits a request in
// between.)
type tokenBucket struct {
	capacity, r float64 // r in tokens per ms
	// ttl is how many ms an empty bucket takes to fill. It is at least 1.
	ttl int64
}

func newTokenBucket(p Params) tokenBucket {
	r := p.Limit / p.Period
	return tokenBucket{capacity: p.Burst, r: r, ttl: max(1, ceil(p.Burst/r))}
}

func (b *tokenBucket) Name() Name      { return TokenBucket }
func (b *tokenBucket) Limit() float64  { return b.capacity }
func (b *tokenBucket) Window() float64 { return float64(b.ttl) }

// tokens returns the number of tokens in the bucket, and the instant from which the next refill is
// measured: now, or the last admission if the clock went backwards.
func (b *tokenBucket) tokens(s *State, now int64) (tok, at float64) {
	t := float64(now)
	if !s.kind.isPaced() || now >= s.expiresAt {
		return b.capacity, t
	}
	tok, at = s.a, float64(s.writtenAt())
	if s.kind != kindBucket || s.b != b.capacity {
		tok = b.capacity - s.unitsWhenWritten()
	}
	return min(b.capacity, tok+float64(max(0, t-at)*b.r)), max(t, at)
}

// after returns the instant at which the given number of tokens will have been refilled, starting
// at now.
func (b *tokenBucket) after(now int64, tokens float64) int64 {
	return toInt64(float64(now) + math.Ceil(tokens/b.r))
}

// refilledAt returns the instant at which the bucket of s, which has tok tokens at now, has the
// wanted number of tokens.
func (b *tokenBucket) refilledAt(s *State, now int64, tok, wanted float64) int64 {
	if tok < 0 {
		return s.fullAt(b.after(now, wanted-tok), now)
	}
	return b.after(now, wanted-tok)
}

func (b *tokenBucket) Check(s *State, now int64, cost float64) (d Decision) {
	b.decide(&d, s, now, cost, true)
	return d
}

func (b *tokenBucket) Test(s *State, now int64, cost float64) (d Decision) {
	b.decide(&d, s, now, cost, false)
	return d
}

func (b *tokenBucket) decide(d *Decision, s *State, now int64, cost float64, take bool) {
	d.Limit = toInt64(b.capacity)
	if !validCost(cost) {
		return
	}
	now = clampInstant(now)
	tok, at := b.tokens(s, now)
	if tok < cost {
		d.Remaining, d.ResetAt, d.RetryAfter = wholeUnits(tok), b.refilledAt(s, now, tok, b.capacity), ceil((cost-tok)/b.r)
		b.explainDenial(d, s, now, cost)
		return
	}
	n := tok - cost
	if take {
		s.setPaced(kindBucket, n, b.capacity, int64(at), int64(at)+b.ttl)
	}
	d.Allowed, d.Remaining, d.ResetAt = true, wholeUnits(n), b.after(now, b.capacity-n)
}

func (b *tokenBucket) Peek(s *State, now int64) Decision {
	now = clampInstant(now)
	tok, _ := b.tokens(s, now)
	d := Decision{Allowed: tok >= 1, Limit: toInt64(b.capacity), Remaining: wholeUnits(tok), ResetAt: b.refilledAt(s, now, tok, b.capacity)}
	if !d.Allowed {
		d.RetryAfter = ceil((1 - tok) / b.r)
		b.explainDenial(&d, s, now, 1)
	}
	return d
}

// explainDenial sets the reason and the true retry time of a denial. The contract's time can be off
// by 1 ms, because it rounds differently from the refill.
func (b *tokenBucket) explainDenial(d *Decision, s *State, now int64, cost float64) {
	if cost <= b.capacity {
		d.CorrectRetryAfter(shortestWait(d.RetryAfter, s.expiresAt-now, func(wait int64) bool {
			tok, _ := b.tokens(s, now+wait)
			return tok >= cost
		}))
	}
	d.explainDenial(cost > b.capacity, s, now)
}

func (b *tokenBucket) Forecast(s *State, now int64, cost float64) Forecast {
	now = clampInstant(now)
	tok, _ := b.tokens(s, now)
	f := Forecast{NextReplenishAt: now, FullAt: now}
	if tok < b.capacity {
		f.NextReplenishAt, f.FullAt = b.refilledAt(s, now, tok, max(0, math.Floor(tok))+1), b.refilledAt(s, now, tok, b.capacity)
	}
	if validCost(cost) {
		f.SpendableNow = wholeUnits(tok / cost)
	}
	return f
}
