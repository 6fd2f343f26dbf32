package edge

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/tkcoord/tkcoord/edge/bidprice"
)

// Axes combines up to three limits on a request: concurrency, rate and cost. A nil field imposes no
// limit.
type Axes struct {
	// Concurrency limits the number of requests in flight.
	Concurrency *ConcurrencyLimiter
	// Rate limits the number of requests. Each request counts as 1.
	Rate *Limiter
	// Cost limits the sum of Request.Cost over all requests.
	Cost *Limiter
	// Prices, unless they are all 0, refuse each request whose Value is below the price of the resources
	// that it would use. They need the Cost limiter, which counts those denials and whose shadow mode
	// applies to them. [bidprice.Solve] computes prices for an expected workload.
	Prices bidprice.Prices
}

// Validate returns an error if all fields are nil, if Rate and Cost belong to different edges, or if
// Prices are invalid or lack a valid Cost limiter.
func (x Axes) Validate() error {
	if x == (Axes{}) {
		return errors.New("Axes: all are nil")
	}
	if x.Rate != nil && x.Cost != nil && x.Rate.edge != x.Cost.edge {
		return errors.New("Axes: Rate and Cost belong to different edges")
	}
	return x.validatePrices()
}

func (x Axes) hasPrices() bool { return x.Prices != bidprice.Prices{} }

func (x Axes) validatePrices() error {
	if !x.hasPrices() {
		return nil
	}
	if x.Cost == nil {
		return fmt.Errorf("Axes.Prices: %w: want no prices without Axes.Cost", ErrInvalid)
	}
	if err := x.Prices.Validate(); err != nil {
		return fmt.Errorf("Axes.Prices: %w: %w", ErrInvalid, err)
	}
	return x.Cost.err // A denial under an invalid policy name could not be reported to the cluster.
}

// Policy returns a policy name for response headers: the name of the policy if only one axis is
// set, and "unified" otherwise.
func (x Axes) Policy() string {
	switch {
	case x.Concurrency != nil && x.Rate == nil && x.Cost == nil:
		return x.Concurrency.policy
	case x.Concurrency == nil && (x.Rate == nil) != (x.Cost == nil):
		return cmp.Or(x.Rate, x.Cost).policy
	}
	return "unified"
}

// An Axis identifies one of the fields of [Axes].
type Axis string

const (
	ConcurrencyAxis Axis = "concurrency"
	RateAxis        Axis = "rate"
	CostAxis        Axis = "cost"
	PriceAxis       Axis = "price"
)

// A Request is the input of [Axes.Admit].
type Request struct {
	// Key is the key for the Rate and Cost limiters.
	Key string
	// Cost is the amount charged to the Cost limiter. A value below 1 counts as 1.
	Cost int64
	// Plan, if it is not empty, names a plan that the policies of both Rate and Cost must have; see
	// [PlanLimiter]. It does not apply to the Concurrency limiter.
	Plan string
	// ConcurrencyKey is the key for the Concurrency limiter. It is required if its policy sets
	// perKey, and must be empty otherwise.
	ConcurrencyKey string
	// Value is the benefit of admitting the request, in the unit of Axes.Prices. It has no default: a
	// request with the Value 0 is below every positive price.
	Value float64
	// Duration is how long the request is expected to hold its slot. Each second costs Prices.Slot.
	Duration time.Duration
}

// An Admission is the result of [Axes.Admit]. If the request is allowed, the caller must call
// Release when the work is done.
type Admission struct {
	// Decision is the decision of the Binding axis. If the request is allowed, it is the decision
	// of Rate or Cost, whichever has the smaller Remaining, or of Concurrency if both are nil. With
	// Config.Shadow, a limiter that would have denied the request takes precedence.
	Decision
	// Binding is the axis that denied the request or failed with an error. It is empty if the
	// request is allowed.
	Binding Axis
	// Slot is the request's slot in the Concurrency limiter. It is the zero Slot if that is nil, if
	// the request is denied, or if that limiter admitted the request only because of shadow mode.
	Slot
}

// Admit acquires a slot from Concurrency, charges 1 to Rate, and charges r.Cost to Cost. If any axis
// denies the request, nothing is taken, apart from the exceptions that [CheckAll] documents. Admit
// waits as [ConcurrencyLimiter.Acquire] and [Limiter.Check] do, and returns their errors, except
// that it reports [ErrFull] and [ErrBlocked] as denials. Allowed is valid even with an error: the
// fail policy or Config.Shadow may have admitted the request.
//
// Rate and Cost are decided together, as by [CheckAll], and must belong to the same Edge.
//
// A request whose value is below its price is denied first, with [ReasonBelowPrice]. It does not wait
// for a slot or for the cluster. If Prices are invalid, Admit returns [ErrInvalid].
func (x Axes) Admit(ctx context.Context, r Request) (Admission, error) {
	if err := x.validatePrices(); err != nil {
		return Admission{Binding: PriceAxis}, err
	}
	if !x.hasPrices() || x.Prices.Admit(r.Value, float64(max(r.Cost, 1)), r.Duration.Seconds()) {
		return x.applyLimits(ctx, r)
	}
	d := x.Cost.refuseBelowPrice(r)
	if !d.Allowed {
		return Admission{Decision: d, Binding: PriceAxis}, nil
	}
	// In shadow mode, Cost is not charged for a request that it would have denied. The other limits may
	// be enforced, so they still decide the request.
	a, err := Axes{Concurrency: x.Concurrency, Rate: x.Rate}.applyLimits(ctx, r)
	if a.Allowed {
		a.Shadow, a.Reason = true, cmp.Or(a.Reason, d.Reason)
	}
	return a, err
}

// refuseBelowPrice counts and reports the denial of a request whose value is below its price. In shadow
// mode, the result admits the request.
func (l *Limiter) refuseBelowPrice(r Request) Decision {
	k, now := l.key(r.Key), l.edge.now()
	d := k.refuse(Decision{Reason: ReasonBelowPrice, Source: FromRefusal, Unenforced: l.isInShadow(), RemainingIsEstimate: true})
	if l.edge.onDecision != nil {
		l.edge.emit(singleEvent(OpCheck, EventPart{Policy: l.policy, Key: k.name, Plan: r.Plan, Cost: r.Cost}, d, nil), now, now)
	}
	return d
}

// applyLimits is like Admit, but ignores the prices.
func (x Axes) applyLimits(ctx context.Context, r Request) (Admission, error) {
	a := Admission{Decision: Decision{Allowed: true}}
	var err error
	if l := x.Concurrency; l != nil {
		a.Slot, err = l.AcquireKey(ctx, r.ConcurrencyKey, 1)
		if l.lacksKey(r.ConcurrencyKey) {
			a.Release(Ignored)
			err = fmt.Errorf("%w: the policy %q sets perKey, but ConcurrencyKey is empty", ErrInvalid, l.policy)
			return Admission{Binding: ConcurrencyAxis}, err
		}
		hasOnlyConcurrency := x.Rate == nil && x.Cost == nil
		if err != nil || a.token == 0 || hasOnlyConcurrency {
			a.Decision = l.decision(r.ConcurrencyKey, a.Slot, err)
		}
		// In shadow mode, the concurrency limiter returns the zero Slot and no error for a request
		// that it would have rejected.
		a.Shadow = err == nil && a.cell == nil
		if err != nil {
			a.Binding = ConcurrencyAxis
			if errors.Is(err, ErrFull) || errors.Is(err, ErrBlocked) {
				err = nil
			}
			return a, err
		}
	}
	s := make(stack, 0, 2)
	if x.Rate != nil {
		s = append(s, charge{Part: Part{Limiter: x.Rate, Key: r.Key, Cost: 1, Plan: r.Plan}})
	}
	if x.Cost != nil {
		s = append(s, charge{Part: Part{Limiter: x.Cost, Key: r.Key, Cost: r.Cost, Plan: r.Plan}})
	}
	if len(s) == 0 {
		return a, nil
	}
	s.decide(ctx)
	i := s.binding()
	d, err := s.decision(i), s.errorOf(i)
	if !d.Allowed {
		a.Release(Ignored)
		if i == 0 && x.Rate != nil {
			return Admission{Decision: d, Binding: RateAxis}, err
		}
		return Admission{Decision: d, Binding: CostAxis}, err
	}
	mayHaveWaited := s[0].Source != FromCredits || s[len(s)-1].Source != FromCredits
	if a.cell != nil && mayHaveWaited {
		// Do not count the wait for the cluster as latency of the protected service.
		a.cell.start = x.Concurrency.edge.now()
	}
	d.Shadow, d.Reason = d.Shadow || a.Shadow, cmp.Or(d.Reason, a.Reason)
	a.Decision = d
	return a, err
}

// lacksKey reports whether key is empty although the limiter's policy has a limit for each key, so that all callers would share
// one limit. The limiter learns that from the cluster's answer to its first request. Config.Shadow rejects no request.
func (l *ConcurrencyLimiter) lacksKey(key string) bool {
	return key == "" && l.isPerKey.Load() && !l.edge.cfg.Shadow
}

// fullRetryAfter is the RetryAfter of a request that a concurrency limiter denied. It is a constant
// because the edge cannot know when a request in flight will finish.
const fullRetryAfter = 100 * time.Millisecond

// decision converts the concurrency limiter's result for a key to a Decision. Limit comes from the
// cluster's latest share. Remaining estimates the free capacity over all processes, and is 0 for a
// denial.
func (l *ConcurrencyLimiter) decision(key string, s Slot, err error) Decision {
	d := Decision{Allowed: err == nil, Source: FromCredits, ResetAt: time.Now(), Unenforced: l.edge.isInShadow(l.policy)}
	d.RemainingIsEstimate = true
	isShadowed := err == nil && s.cell == nil // Shadow mode gives the zero Slot to a request that would have been rejected.
	onHold, blocked := false, errors.Is(err, ErrBlocked)
	if o := l.find(keyName(key)); o != nil {
		f := o.lastShare.Load()
		d.Limit, d.Remaining = f.Limit, max(0, f.Limit-f.Others-o.count().InUse())
		onHold = f.Limit == 0 && f.Holders > 0
		blocked = blocked || (f.Blocked && isShadowed)
	}
	if err != nil {
		d.Remaining, d.RetryAfter, d.Source = 0, fullRetryAfter, FromRefusal
	}
	switch refused := errors.Is(err, ErrFull) || isShadowed; {
	case blocked:
		d.Reason, d.RetryAfter = ReasonBlocked, 0
	case refused && onHold:
		d.Reason = ReasonRecovering
	case refused:
		d.Reason = ReasonLimit
	case errors.Is(err, ErrOverloaded):
		d.Source, d.Reason = FromFail, ReasonOverloaded
	case errors.Is(err, ErrUnavailable), err == nil && s.token == 0:
		d.Source, d.Reason = FromFail, ReasonUnavailable
	}
	return d
}
