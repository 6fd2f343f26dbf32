package fsm

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A usage is the count of one key under one limit, as a value that can travel between clusters. Copy it with clone
// before the copy is charged.
type usage struct {
	// units is the count under fixed windows, at most maxUsage. The half that goes with the usage has its window.
	units escrow.Credits
	// rate is the state under a strategy without fixed windows.
	rate strategy.State
}

// maxUsage is the count at which a usage saturates. It exceeds the capacity of every half.
const maxUsage = 8 * escrow.MaxCredits

func (u *usage) clone() usage { return usage{u.units, u.rate.Clone()} }

// inUse returns how many units count against the limit l of the policy p at now, rounded up.
func (u *usage) inUse(p *policyState, l *keyLimit, now clock.Millis) escrow.Credits {
	if p.rate == nil {
		return u.units
	}
	return escrow.Credits(strategy.RoundUp(strategy.Used(p.resizedRate(l.Size, nil), &u.rate, int64(now))))
}

// add counts a cost in [1, strategy.MaxCost] at now, even beyond the limit l of the policy p.
func (u *usage) add(p *policyState, l *keyLimit, cost int64, now clock.Millis) {
	switch {
	case p.rate == nil:
		u.units = min(u.units+escrow.Credits(cost), maxUsage)
	case l.Unlimited:
		strategy.CountUnlimited(p.rate, &u.rate, int64(now), strategy.Cost(cost))
	default:
		p.resizedRate(l.Size, nil).Consume(&u.rate, int64(now), strategy.Cost(cost))
	}
}

// timeUntilFree returns in how many ms the limit of a part has room for the given units. The limit must have no fixed windows, and
// must admit that many units at once.
func (u *usage) timeUntilFree(x *part, units escrow.Credits, now clock.Millis) clock.Millis {
	if x.limit.Unlimited {
		return 0
	}
	return clock.Millis(x.policy.resizedRate(x.limit.Size, nil).Test(&u.rate, int64(now), strategy.Cost(int64(units))).RetryAfter)
}

// A half is what one side, the home or the root, may admit of one limit of a delegated key. Both sides start from the
// key's usage at the delegation, and charge each of their own costs to it twice. A limit is linear in the costs, so if
// the requests of each side fit at twice their cost, then those of both sides together fit at their real cost. See G11 in
// docs/proofs/regions.md. All instants are on the root's clock.
type half struct {
	// policy is the name of the policy or, for a further window, of the derived policy.
	policy string
	// ceiling is the number of units that the key's limit admitted at once when the key was delegated. The home stays
	// within half of it even if a request names a larger plan, so the root knows the most that a lost home has admitted.
	ceiling escrow.Credits
	doubled usage

	// The remaining fields are zero under a strategy without fixed windows.

	// window is the window in which the usage counts. secondEnd is the end of the window after that of the delegation.
	// A recent change of the time zone may have moved both, and only the root knows of that.
	window    escrow.Window
	secondEnd clock.Millis
	// toppedUp is the sum of the window's top-ups before the delegation, which both sides share. ownTopUps is the sum of the
	// later ones. The home does not know of those, so the root may spend them in full.
	toppedUp, ownTopUps escrow.Credits
	// assumed is how many units of the usage at the delegation were assumed. Only the root knows what has become of them since.
	assumed escrow.Credits
}

// advance moves the half to the window that contains now, and reports whether that is a new one.
func (h *half) advance(p *policyState, now clock.Millis) bool {
	switch {
	case p.rate != nil || now < h.window.End:
		return false
	case now < h.secondEnd:
		h.window = escrow.Window{Start: h.window.End, End: h.secondEnd}
	default:
		h.window = escrow.Handover{}.WindowAfter(p.Cadence, h.window.End, now)
	}
	h.doubled, h.toppedUp, h.ownTopUps, h.assumed = usage{}, 0, 0, 0
	return true
}

// unitsAtOnce returns how many units the limit of a part admits at once, without top-ups.
func (x *part) unitsAtOnce() escrow.Credits {
	units := x.policy.UnitsAtOnce(x.limit.Size)
	if x.ownLimit > 0 {
		return min(units, escrow.Credits(x.ownLimit))
	}
	return units
}

// test reports whether a part fits the half at now, if the key's limit admits the given units at once. Otherwise retry is
// in how many ms it may fit, or 0 if that is unknown. A crossing part must fit in full, or both sides could cross the limit.
func (h *half) test(x *part, units escrow.Credits, now clock.Millis) (fits bool, retry clock.Millis) {
	p, need := x.policy, 2*(x.ahead+max(1, x.cost))
	h.advance(p, now)
	switch {
	case units == escrow.MaxCredits && x.limit.Unlimited:
		return true, 0
	case p.rate == nil:
		return h.doubled.units+escrow.Credits(need) <= units+h.toppedUp+2*h.ownTopUps, h.window.End - now
	case need > int64(units), units < x.unitsAtOnce() && h.doubled.inUse(p, &x.limit, now)+escrow.Credits(need) > units:
		return false, 0
	}
	d := p.resizedRate(x.limit.Size, nil).Test(&h.doubled.rate, int64(now), strategy.Cost(need))
	return d.Allowed, clock.Millis(d.RetryAfter)
}

// charge counts the cost of a part twice. The half must have been advanced to now.
func (h *half) charge(x *part, now clock.Millis) {
	h.doubled.add(x.policy, &x.limit, x.cost, now)
	h.doubled.add(x.policy, &x.limit, x.cost, now)
}

// denyForOtherHalf denies a part that may be within its limit, but needs units of the other side's half. retry is the
// result of half.test, and silence is for how many ms the other side has not answered. The longer that is, the less
// likely the other side is to answer soon.
func (x *part) denyForOtherHalf(retry, silence clock.Millis) {
	wait := max(minLeasedRetry, silence)
	if retry > 0 {
		wait = min(wait, retry)
	}
	x.fit = doesNotFit
	x.Decision = strategy.Decision{
		Reason: strategy.ReasonLeasedElsewhere, Limit: x.Limit, Remaining: x.Remaining, ResetAt: x.ResetAt, RetryAfter: int64(wait),
	}
}

func appendUsage(b []byte, u *usage) []byte { return u.rate.Append(appendNumbers(b, u.units)) }

func (r *reader) usage() (u usage) {
	u.units = escrow.Credits(r.count(uint64(maxUsage)))
	var err error
	u.rate, r.buf, err = strategy.Decode(r.buf)
	r.failOn(err)
	return u
}

// tagHalfAssumed is the optional field of a half that has half.assumed.
const tagHalfAssumed fieldTag = 1

func appendHalf(b []byte, h *half) []byte {
	b = appendUsage(appendNumbers(appendString(b, h.policy), h.ceiling, h.toppedUp, h.ownTopUps), &h.doubled)
	b = appendNumbers(b, max(0, h.window.Start), h.window.End, h.secondEnd)
	return appendEndOfFields(appendNumberField(b, tagHalfAssumed, h.assumed))
}

func (r *reader) half() half {
	end := func() clock.Millis { return clock.Millis(r.count(2 * uint64(clock.MaxInstant))) } // A window may outlast the clock.
	h := half{
		policy: r.policyName(), ceiling: r.credits(), toppedUp: r.credits(), ownTopUps: r.credits(), doubled: r.usage(),
		window: escrow.Window{Start: r.millis(), End: end()}, secondEnd: end(),
	}
	h.assumed = escrow.Credits(r.numberField(tagHalfAssumed, uint64(escrow.MaxCredits)))
	r.endOfFields()
	return h
}
