package edge

import (
	"cmp"
	"context"
	"errors"
	"time"
)

// Axes limit a request in up to three ways at once. A field that is nil limits nothing.
type Axes struct {
	Guard *Guard   // how many requests are in flight
	Rate  *Limiter // how many there are: each counts as 1
	Cost  *Limiter // what they cost together
}

// Validate reports axes that limit nothing.
func (x Axes) Validate() error {
	if x == (Axes{}) {
		return errors.New("Axes: all are nil")
	}
	return nil
}

// Policy returns a name for headers: that of the policy, or "unified" if there are several.
func (x Axes) Policy() string {
	switch {
	case x.Guard != nil && x.Rate == nil && x.Cost == nil:
		return x.Guard.policy
	case x.Guard == nil && (x.Rate == nil) != (x.Cost == nil):
		return cmp.Or(x.Rate, x.Cost).policy
	}
	return "unified"
}

// An Axis names one of Axes.
type Axis string

const (
	ConcurrencyAxis Axis = "concurrency"
	RateAxis        Axis = "rate"
	CostAxis        Axis = "cost"
)

// A Request is what Axes decide on.
type Request struct {
	Key      string // under Rate and Cost
	Cost     int64  // 1 if it is below 1
	GuardKey string // "" unless the policy of Guard has a limit for each key
}

// An Admission is the answer to a Request. If it is allowed, call Release when the work is done.
type Admission struct {
	// Decision is that of the Binding axis. If the request is allowed, it is that of the limiter
	// with the least remaining, or of the guard if there is no limiter.
	Decision
	// Binding is the axis that refused, or could not decide; "" if the request is allowed.
	Binding Axis
	Slot
}

// Admit takes a slot, one unit of the rate and the cost, or nothing if one of them is refused. It
// waits as Guard.Acquire and Limiter.Check do, and has their errors, except that ErrFull is a
// denial. With an error, Allowed says what the fail policy decided.
//
// What was spent cannot be given back. So Admit first sees to it that both limiters can admit the
// request, and then spends. A refused request still counts under one of them in two cases: if another
// request takes the last credits of the other one in between, and if neither policy has credits that an
// edge can hold. That never admits too much.
func (x Axes) Admit(ctx context.Context, r Request) (Admission, error) {
	a := Admission{Decision: Decision{Allowed: true}}
	var err error
	if g := x.Guard; g != nil {
		a.Slot, err = g.AcquireKey(ctx, r.GuardKey, 1)
		if err != nil || x.Rate == nil && x.Cost == nil {
			a.Decision = g.decision(r.GuardKey, err == nil)
		}
		if a.Shadow = err == nil && a.cell == nil; err != nil {
			if a.Binding = ConcurrencyAxis; errors.Is(err, ErrFull) {
				err = nil
			}
			return a, err
		}
	}
	charges := [...]charge{{axis: RateAxis, limiter: x.Rate, n: 1}, {axis: CostAxis, limiter: x.Cost, n: r.Cost}}
	if c := chargeBoth(ctx, r.Key, &charges); c != nil {
		a.Release(Ignored)
		return Admission{Decision: c.Decision, Binding: c.axis}, c.err
	}
	shadow, first := a.Shadow, true
	for i := range charges {
		if c := &charges[i]; c.limiter != nil {
			if first || c.Remaining < a.Remaining {
				a.Decision, first = c.Decision, false
			}
			shadow, err = shadow || c.Shadow, errors.Join(err, c.err)
			if a.cell != nil && c.waited {
				a.cell.start = x.Guard.edge.now() // the service did not take that time
			}
		}
	}
	a.Shadow = shadow
	return a, err
}

// A charge is what a request takes under one limiter.
type charge struct {
	axis    Axis
	limiter *Limiter
	n       int64

	Decision
	err           error
	final, waited bool
}

// chargeBoth makes the charges, and returns the one that was refused, if any.
func chargeBoth(ctx context.Context, key string, both *[2]charge) *charge {
	first, second := &both[0], &both[1]
	if first.limiter != nil && second.limiter != nil {
		for _, c := range [...]*charge{first, second} {
			if !c.make(ctx, key, onlyLook) {
				return c
			}
		}
		if second.limiter.asked.Load() && !first.limiter.asked.Load() {
			first, second = second, first // what a node decides is not known yet
		}
	}
	for _, c := range [...]*charge{first, second} {
		if c.limiter != nil && !c.final && !c.make(ctx, key, spending) {
			return c
		}
	}
	return nil
}

func (c *charge) make(ctx context.Context, key string, how intent) (allowed bool) {
	c.Decision, c.err = c.limiter.check(ctx, c.limiter.edge.keyOf(key), c.n, how)
	c.final, c.waited = c.Shadow || c.err != nil, c.waited || c.Source != FromCredits
	return c.Allowed
}

// fullFor is when to try again after ErrFull. Nobody knows when a request will end.
const fullFor = 100 * time.Millisecond

// decision returns what the guard knows of a key as a decision.
func (g *Guard) decision(key string, allowed bool) Decision {
	d := Decision{Allowed: allowed, Source: FromCredits, ResetAt: time.Now()}
	if o := g.find(g.edge.keyOf(key)); o != nil {
		f := o.fleet.Load()
		d.Limit, d.Remaining = f.Ceiling, max(0, f.Ceiling-f.Others-o.count().InUse())
	}
	if !allowed {
		d.Remaining, d.RetryAfter, d.Source = 0, fullFor, FromRefusal
	}
	return d
}
