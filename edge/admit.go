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

// Validate reports axes that limit nothing, and limiters of two edges.
func (x Axes) Validate() error {
	if x == (Axes{}) {
		return errors.New("Axes: all are nil")
	}
	if x.Rate != nil && x.Cost != nil && x.Rate.edge != x.Cost.edge {
		return errors.New("Axes: Rate and Cost are of two edges")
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
// Rate and Cost are decided as by CheckAll. They must be limiters of one Edge.
func (x Axes) Admit(ctx context.Context, r Request) (Admission, error) {
	a := Admission{Decision: Decision{Allowed: true}}
	var err error
	if g := x.Guard; g != nil {
		a.Slot, err = g.AcquireKey(ctx, r.GuardKey, 1)
		if err != nil || x.Rate == nil && x.Cost == nil {
			a.Decision = g.decision(r.GuardKey, err == nil)
		}
		a.Shadow = err == nil && a.cell == nil
		if err != nil {
			a.Binding = ConcurrencyAxis
			if errors.Is(err, ErrFull) {
				err = nil
			}
			return a, err
		}
	}
	s := make(stack, 0, 2)
	if x.Rate != nil {
		s = append(s, charge{Part: Part{x.Rate, r.Key, 1}})
	}
	if x.Cost != nil {
		s = append(s, charge{Part: Part{x.Cost, r.Key, r.Cost}})
	}
	if len(s) == 0 {
		return a, nil
	}
	i, err := s.decide(ctx, nil)
	d := s[i].Decision
	if !d.Allowed {
		a.Release(Ignored)
		if i == 0 && x.Rate != nil {
			return Admission{Decision: d, Binding: RateAxis}, err
		}
		return Admission{Decision: d, Binding: CostAxis}, err
	}
	if a.cell != nil && (s[0].Source != FromCredits || s[len(s)-1].Source != FromCredits) {
		a.cell.start = x.Guard.edge.now() // the service did not take the time that was waited
	}
	d.Shadow = d.Shadow || a.Shadow
	a.Decision = d
	return a, err
}

// fullRetryAfter is when to try again after ErrFull. Nobody knows when a request will end.
const fullRetryAfter = 100 * time.Millisecond

// decision returns what the guard knows of a key as a decision.
func (g *Guard) decision(key string, allowed bool) Decision {
	d := Decision{Allowed: allowed, Source: FromCredits, ResetAt: time.Now()}
	if o := g.find(g.edge.keyOf(key)); o != nil {
		f := o.lastShare.Load()
		d.Limit, d.Remaining = f.Limit, max(0, f.Limit-f.Others-o.count().InUse())
	}
	if !allowed {
		d.Remaining, d.RetryAfter, d.Source = 0, fullRetryAfter, FromRefusal
	}
	return d
}
