package strategy

import "math"

// ring approximates a sliding window with S buckets of w = period/S ms each. The oldest bucket,
// which is leaving the window, counts in proportion to the part of it that is still inside. Only
// non-empty buckets are stored. As long as all costs are integers, their sum does not depend on the
// order of addition, so ring keeps a running sum. With fractional costs every call adds up all
// buckets.
//
// If the clock goes backwards, the window stays at the instant of the latest admission.
// (ThrottleKit's reference implementation evaluates the earlier window and misses later
// admissions.) A state that was written with a different bucket length is treated as if all of its
// units were in its newest bucket.
type ring struct {
	limit, period, w float64
	s                float64 // S, a whole number
	ttl              int64   // how many ms after its last admission a state expires
}

func newRing(p Params) ring {
	w := p.Period / float64(p.Buckets)
	return ring{limit: p.Limit, period: p.Period, w: w, s: float64(p.Buckets), ttl: ceil(p.Period + w)}
}

func (r *ring) Name() Name      { return SlidingWindow }
func (r *ring) Limit() float64  { return r.limit }
func (r *ring) Window() float64 { return r.period }

// A ringView is the usage of a ring at one instant.
type ringView struct {
	at float64 // now, or the last admission if the clock went backwards
	c  float64 // the tick of the newest bucket, ⌊at/w⌋
	// full is the number of units in buckets c-S+1 to c, and old is the number in bucket c-S.
	full, old float64
	// weight is the fraction of bucket c-S that is still in the window.
	weight float64
	// est is the estimated usage of the window: full + old·weight.
	est float64
}

// read returns the usage of s at now, without changing s.
func (r *ring) read(s *State, now int64) ringView {
	v := ringView{at: float64(now)}
	live := s.isLive(kindRing, now)
	if live {
		v.at = max(v.at, s.a)
	}
	v.c = math.Floor(v.at / r.w)
	elapsed := max(0, v.at-float64(v.c*r.w))
	v.weight = min(max((r.w-elapsed)/r.w, 0), 1)
	oldest := v.c - r.s
	switch {
	case live && s.b == r.w:
		v.full, v.old = split(s.history, oldest)
	case live:
		if tick, n := math.Floor(s.a/r.w), total(s.history); tick > oldest {
			v.full = n
		} else if tick == oldest {
			v.old = n
		}
	}
	v.est = v.full + float64(v.old*v.weight)
	return v
}

// split returns the units in the bucket whose tick is oldestTick (old), and in all later buckets
// (full). It adds the later buckets in tick order, unless the running sum is exact.
func split(p *history, oldestTick float64) (full, old float64) {
	all, expired, out := p.items(), 0, 0.0
	for expired < len(all) && float64(all[expired].at) <= oldestTick {
		n := math.Float64frombits(all[expired].n)
		if float64(all[expired].at) == oldestTick {
			old = n
		}
		expired++
		out += n
	}
	if !p.tally.inexact {
		return p.tally.sum - out, old
	}
	for _, e := range all[expired:] {
		full += math.Float64frombits(e.n)
	}
	return full, old
}

// maxUnits bounds the count of one bucket. With fixed parameters a count stays below MaxNumber. But
// a change of parameters merges all buckets into one, which may then hold twice the limit, and each
// further change within the window can add more.
const maxUnits = 1 << 55

// total sums all buckets.
func total(p *history) float64 {
	full, _ := split(p, -1)
	return min(full, maxUnits)
}

func (r *ring) Check(s *State, now int64, cost float64) Decision {
	return r.decide(s, now, cost, true)
}

func (r *ring) Test(s *State, now int64, cost float64) Decision {
	return r.decide(s, now, cost, false)
}

func (r *ring) decide(s *State, now int64, cost float64, take bool) Decision {
	if !validCost(cost) {
		return Decision{Limit: toInt64(r.limit)}
	}
	now = clampInstant(now)
	v := r.read(s, now)
	d := r.evaluate(s, &v, now, cost)
	if !d.Allowed {
		r.correctRemaining(&d, &v, 0)
		return d
	}
	d.Remaining = wholeUnits(r.limit - (v.est + cost))
	r.correctRemaining(&d, &v, cost)
	if take {
		r.take(s, &v, s.isLive(kindRing, now), cost)
	}
	return d
}

// correctRemaining sets d.Remaining to the number of unit requests that would be admitted after
// charged was added to v. The contract's subtraction can round the weighted bucket differently from
// the sum that decides those requests.
func (r *ring) correctRemaining(d *Decision, v *ringView, charged float64) {
	if v.old == 0 {
		return
	}
	weighted, last := float64(v.old*v.weight), v.full+charged+float64(d.Remaining)
	if last+weighted+1 <= r.limit {
		d.CorrectRemaining(d.Remaining + 1)
	} else if d.Remaining > 0 && last-1+weighted+1 > r.limit {
		d.CorrectRemaining(d.Remaining - 1)
	}
}

// evaluate decides whether cost would be admitted. Remaining in the result does not deduct cost.
func (r *ring) evaluate(s *State, v *ringView, now int64, cost float64) Decision {
	p, end := v.est+cost, float64((v.c+1)*r.w)
	d := Decision{Allowed: p <= r.limit, Limit: toInt64(r.limit), Remaining: wholeUnits(r.limit - v.est), ResetAt: ceil(end + r.period)}
	if d.Allowed {
		return d
	}
	if over := p - r.limit; v.old > 0 && over <= float64(v.old*v.weight) {
		d.RetryAfter = max(1, ceil(float64(over*r.w)/v.old))
	} else {
		d.RetryAfter = max(1, ceil(end-float64(now)))
	}
	if cost <= r.limit {
		// The contract looks no further than the end of the current bucket, although the units that
		// are in the way may stay for a whole window.
		d.CorrectRetryAfter(shortestWait(r.estimateWait(s, v, now, cost), s.expiresAt-now, func(wait int64) bool {
			return r.read(s, now+wait).est+cost <= r.limit
		}))
	}
	d.explainDenial(cost > r.limit, s, now)
	return d
}

// estimateWait returns how many ms it takes until enough units have left the window for cost to fit,
// apart from rounding errors. It returns 1 if s has no buckets of the current length.
func (r *ring) estimateWait(s *State, v *ringView, now int64, cost float64) int64 {
	if !s.isLive(kindRing, now) || s.b != r.w {
		return 1
	}
	later := v.full + v.old
	for _, e := range s.history.items() {
		tick, n := float64(e.at), math.Float64frombits(e.n)
		if tick < v.c-r.s {
			continue
		}
		later -= n
		if room := r.limit - cost - later; room >= 0 {
			// The request fits once the weight of this bucket has fallen to room/n.
			return ceil(float64((tick+r.s+1-room/n)*r.w) - float64(now))
		}
	}
	return 1
}

// take adds cost to the newest bucket, and drops the buckets that have left the window.
func (r *ring) take(s *State, v *ringView, live bool, cost float64) {
	p := s.historyForUpdate(live)
	if live {
		r.adoptBuckets(s)
	}
	expired := 0
	for _, e := range p.items() {
		if float64(e.at) >= v.c-r.s {
			break
		}
		p.tally.add(-math.Float64frombits(e.n))
		expired++
	}
	p.dropFront(expired)
	if len(p.items()) == 0 {
		p.tally = tally{}
	}
	p.put(v.c, cost)
	*s = State{kind: kindRing, a: v.at, b: r.w, history: p, expiresAt: int64(v.at) + r.ttl}
}

// adoptBuckets merges all buckets of the live state s into one if they have another length than
// r's.
func (r *ring) adoptBuckets(s *State) {
	if s.b != r.w {
		tick, n := math.Floor(s.a/r.w), total(s.history)
		s.history.clear()
		s.history.put(tick, n)
		s.b = r.w
	}
}

// put adds n units to the bucket with the given tick, which must not be older than any stored
// bucket.
func (p *history) put(tick, n float64) {
	p.tally.add(n)
	if all := p.items(); len(all) > 0 && float64(all[len(all)-1].at) == tick {
		last := &all[len(all)-1]
		last.n = math.Float64bits(math.Float64frombits(last.n) + n)
		return
	}
	p.add(item{int64(tick), math.Float64bits(n)})
}

func (r *ring) Peek(s *State, now int64) Decision {
	now = clampInstant(now)
	v := r.read(s, now)
	d := r.evaluate(s, &v, now, 1)
	r.correctRemaining(&d, &v, 0)
	return d
}

func (r *ring) Forecast(s *State, now int64, cost float64) Forecast {
	v := r.read(s, clampInstant(now))
	end := float64((v.c + 1) * r.w)
	f := Forecast{NextReplenishAt: ceil(end), FullAt: ceil(end + r.period)}
	if validCost(cost) {
		f.SpendableNow = wholeUnits(max(0, math.Floor(r.limit-v.est)) / cost)
	}
	return f
}
