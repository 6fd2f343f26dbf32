package strategy

import "math"

// Refund removes the newest charges from s, up to the given number of units, and returns by how
// many units Used has fallen. s is cold afterwards if no units are left in use.
func Refund(by Strategy, s *State, now int64, units float64) float64 {
	now = clampInstant(now)
	used := Used(by, s, now)
	if units >= used {
		*s = State{}
		return used
	}
	switch by := by.(type) {
	case pacedStrategy:
		s.setUnits(by, used-units, now)
	case *ring:
		by.refund(s, now, units)
	case *windowLog:
		s.history.refund(uint64(units))
	}
	return units
}

// refund removes fewer units than are in use from the newest buckets of s.
func (r *ring) refund(s *State, now int64, units float64) {
	r.adoptBuckets(s)
	v, buckets := r.read(s, now), s.history.items()
	for units > 0 && len(buckets) > 0 {
		newest := &buckets[len(buckets)-1]
		n, weight := math.Float64frombits(newest.n), 1.0
		if float64(newest.at) <= v.c-r.s {
			weight = v.weight // The bucket is leaving the window.
		}
		if left := n - units/weight; left > 0 {
			newest.n = math.Float64bits(left)
			break
		}
		units, buckets = units-float64(n*weight), buckets[:len(buckets)-1]
	}
	if len(buckets) == 0 {
		*s = State{}
		return
	}
	s.history = &history{}
	for _, b := range buckets {
		s.history.put(float64(b.at), math.Float64frombits(b.n))
	}
}

// refund removes units from the newest entries of a log, which must have more units than that.
func (p *history) refund(units uint64) {
	items := p.items()
	keep := items[len(items)-1].n - p.droppedTotal - units
	last := search(items, func(e item) bool { return e.n-p.droppedTotal >= keep })
	items[last].n = p.droppedTotal + keep
	p.all = p.all[:p.head+last+1]
}

// RefundCharge is like Refund for a charge that was made at chargedAt, in Unix ms, or at an unknown time if that is 0. A sliding window
// loses the oldest units that were counted at or after that time, so that later charges count for as long as they would have.
func RefundCharge(by Strategy, s *State, now, chargedAt int64, units float64) float64 {
	if chargedAt == 0 || Used(by, s, now) == 0 {
		return Refund(by, s, now, units)
	}
	var given float64
	switch by := by.(type) {
	case *ring:
		given = by.refundSince(s, clampInstant(now), chargedAt, units)
	case *windowLog:
		given = float64(s.history.refundSince(chargedAt, uint64(units)))
	default:
		return Refund(by, s, now, units)
	}
	if len(s.history.items()) == 0 || Used(by, s, now) == 0 {
		*s = State{}
	}
	return given
}

// refundSince removes units from the buckets of s, beginning with the one that contains the instant since. It returns how many it has
// removed, including those of a bucket that counts only in part.
func (r *ring) refundSince(s *State, now, since int64, units float64) (given float64) {
	r.adoptBuckets(s)
	first := max(math.Floor(float64(since)/r.w), r.read(s, now).c-r.s)
	buckets := s.history.items()
	s.history = &history{}
	for _, b := range buckets {
		n := math.Float64frombits(b.n)
		if float64(b.at) >= first {
			taken := min(n, units-given)
			n, given = n-taken, given+taken
		}
		if n > 0 {
			s.history.put(float64(b.at), n)
		}
	}
	return given
}

// refundSince removes units from the entries of a log, beginning with the first at or after the instant since. It returns how many it
// has removed.
func (p *history) refundSince(since int64, units uint64) (given uint64) {
	items := p.items()
	first := search(items, func(e item) bool { return e.at >= since })
	kept, previous := items[:first], p.droppedTotal
	if first > 0 {
		previous = items[first-1].n
	}
	for _, e := range items[first:] {
		size := e.n - previous
		taken := min(size, units-given)
		previous, given = e.n, given+taken
		if taken < size {
			kept = append(kept, item{e.at, e.n - given})
		}
	}
	p.all = p.all[:p.head+len(kept)]
	return given
}
