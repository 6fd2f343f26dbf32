// Package bidprice computes bid prices for the resources that requests compete for. A request is
// worth admitting if its value is at least the price of the resources that it consumes. To
// apply the prices, set edge.Axes.Prices.
//
// The inputs are the expected request types, each with a cost c, a value v and a weight w, and two
// budgets: R for the number of requests and C for their total cost. The optimal fraction x of each
// type to admit solves the linear program
//
//	max Σ w·v·x   subject to   Σ w·x <= R,  Σ w·c·x <= C,  0 <= x <= 1
//
// and the prices solve its dual, which is the minimum over pR, pC >= 0 of
//
//	D(pR, pC) = R·pR + C·pC + Σ w·max(0, v − pR − pC·c)
//
// (Talluri and van Ryzin 1998). An optional third budget K bounds the total time for which
// concurrency slots are held, with a duration h per type. D is piecewise linear, so it has a
// minimum at a vertex where as many of the planes v = pR + pC·c (+ pK·h) and p = 0 intersect as
// there are prices. Solve evaluates all such vertices.
//
// The results are floating-point numbers and may differ between machines, so do not compute them
// inside a replicated state machine. Compute them in one place and distribute the prices.
package bidprice

import (
	"errors"
	"fmt"
	"math"
)

// A Type describes one class of requests. All fields must be in [0, 1e15].
type Type struct {
	// Cost is how many units of the cost budget one request consumes.
	Cost float64
	// Value is the benefit of admitting one request.
	Value float64
	// Weight is the expected number of requests of this type, or the probability that a request has
	// this type.
	Weight float64
	// Duration is how long one request occupies a concurrency slot, in seconds if the prices are for
	// edge.Axes. Only SolveSlots uses it.
	Duration float64
}

// Budgets bounds the total resources of the admitted requests. Each budget that is used must be
// positive. If the weights are probabilities, give the budgets per arriving request; with the
// budgets of a whole window, every price would be 0.
type Budgets struct {
	// Rate bounds the number of requests.
	Rate float64
	// Cost bounds the sum of the requests' costs.
	Cost float64
	// Slot bounds the sum of the requests' durations. Only SolveSlots uses it.
	Slot float64
}

// Prices has the price of one request (Rate), of one unit of cost (Cost), and of one unit of slot
// time (Slot).
type Prices struct {
	Rate, Cost, Slot float64
}

// Validate returns an error unless all prices are finite and not negative.
func (p Prices) Validate() error {
	if !(min(p.Rate, p.Cost, p.Slot) >= 0) || math.IsInf(max(p.Rate, p.Cost, p.Slot), 1) {
		return fmt.Errorf("got %+v, want finite prices of at least 0", p)
	}
	return nil
}

// roundingTolerance is the fraction of its price that a value may lack. At optimal prices, the type
// that fills a budget has exactly the value of its price, so a rounding error could otherwise refuse
// all requests of that type and leave the budget unused.
const roundingTolerance = 1e-9

// Admit reports whether a request's value is at least the price of the resources that it consumes.
// The slot price applies only if hold is positive and finite.
func (p Prices) Admit(value, cost, hold float64) bool {
	price := p.Rate + float64(p.Cost*cost)
	if p.Slot > 0 && hold > 0 && !math.IsInf(hold, 1) {
		price += float64(p.Slot * hold)
	}
	return value >= price*(1-roundingTolerance)
}

// These constants bound the number of types n. Solve evaluates about n²/2 vertices and SolveSlots
// about n³/6, each with a sum over all types.
const (
	MaxTypes     = 256
	MaxSlotTypes = 48
)

const (
	// valueTolerance is the tolerance within which two objectives or reduced values count as equal.
	valueTolerance = 1e-7
	// priceTolerance is the tolerance within which two prices or costs count as equal.
	priceTolerance = 1e-9
	// minDeterminant is the determinant below which three planes count as having no single
	// intersection.
	minDeterminant = 1e-12
	// maxInput bounds every input, so that no calculation overflows.
	maxInput = 1e15
)

// Solve returns the prices of requests and of cost, and the total value of the optimal admission.
// If several sets of prices are optimal, it prefers the one that rejects the most types, then the
// higher cost price, then the higher request price. A tie is thus resolved in favor of saving
// budget for later requests. Solve returns an error if an input is out of range.
func Solve(types []Type, b Budgets) (Prices, float64, error) {
	b.Slot = 0
	if err := check(types, b, MaxTypes, false); err != nil {
		return Prices{}, 0, err
	}
	s := search{types: types, budgets: b}
	s.try(0, 0, 0)
	for i, a := range types {
		s.try(a.Value, 0, 0)
		if a.Cost > priceTolerance {
			s.try(0, a.Value/a.Cost, 0)
		}
		for _, z := range types[i+1:] {
			if math.Abs(z.Cost-a.Cost) > priceTolerance {
				pc := (z.Value - a.Value) / (z.Cost - a.Cost)
				s.try(a.Value-float64(pc*a.Cost), pc, 0)
			}
		}
	}
	p, d := s.best()
	return p, d, nil
}

// SolveSlots is like Solve, with the slot budget and its price in addition. If several sets of
// prices are optimal, it prefers the one that rejects the most types, then the higher price of
// slots, of cost, and of requests, in that order.
func SolveSlots(types []Type, b Budgets) (Prices, float64, error) {
	if err := check(types, b, MaxSlotTypes, true); err != nil {
		return Prices{}, 0, err
	}
	// Each entry {a, b, c, d} is the plane a·pR + b·pC + c·pK = d. The three coordinate planes come
	// first, followed by one plane per type.
	planes := [][4]float64{{1, 0, 0, 0}, {0, 1, 0, 0}, {0, 0, 1, 0}}
	for _, t := range types {
		planes = append(planes, [4]float64{1, t.Cost, t.Duration, t.Value})
	}
	s := search{types: types, budgets: b}
	for i := range planes {
		for j := i + 1; j < len(planes); j++ {
			for k := j + 1; k < len(planes); k++ {
				s.tryIntersection(&planes[i], &planes[j], &planes[k])
			}
		}
	}
	p, d := s.best()
	return p, d, nil
}

// check returns an error that lists every input that is out of range.
func check(types []Type, b Budgets, maxTypes int, slots bool) error {
	var errs []error
	if len(types) == 0 || len(types) > maxTypes {
		errs = append(errs, fmt.Errorf("types: got %d, want 1 to %d", len(types), maxTypes))
	}
	number := func(name string, v float64, positive bool) {
		if !(v >= 0 && v <= maxInput) || positive && v == 0 {
			errs = append(errs, fmt.Errorf("%s: got %v, want a number from 0 to %v", name, v, maxInput))
		}
	}
	for i, t := range types {
		number(fmt.Sprintf("types[%d].Cost", i), t.Cost, false)
		number(fmt.Sprintf("types[%d].Value", i), t.Value, false)
		number(fmt.Sprintf("types[%d].Weight", i), t.Weight, false)
		number(fmt.Sprintf("types[%d].Duration", i), t.Duration, false)
	}
	number("Budgets.Rate (not 0)", b.Rate, true)
	number("Budgets.Cost (not 0)", b.Cost, true)
	if slots {
		number("Budgets.Slot (not 0)", b.Slot, true)
	}
	if len(errs) > 0 {
		return fmt.Errorf("bid prices: %w", errors.Join(errs...))
	}
	return nil
}

// A search collects the vertices at which the dual objective may have its minimum.
type search struct {
	types   []Type
	budgets Budgets
	points  []point
	// minDual is the smallest dual objective among points.
	minDual float64
}

// A point is a candidate vertex: its prices, and the dual objective d at those prices.
type point struct {
	Prices
	d float64
}

// dual returns the dual objective D at prices p.
func (s *search) dual(p Prices) float64 {
	d := float64(s.budgets.Rate*p.Rate) + float64(s.budgets.Cost*p.Cost) + float64(s.budgets.Slot*p.Slot)
	for i := range s.types {
		t := &s.types[i]
		d += float64(t.Weight * max(0, reduced(t, p)))
	}
	return d
}

// reduced returns the value of a request of type t minus the price of its resources at p.
func reduced(t *Type, p Prices) float64 {
	return t.Value - p.Rate - float64(p.Cost*t.Cost) - float64(p.Slot*t.Duration)
}

// try adds the given prices to the candidates, unless one of them is negative or their objective is
// worse than the best so far.
func (s *search) try(rate, cost, slot float64) {
	if !(rate >= -priceTolerance && cost >= -priceTolerance && slot >= -priceTolerance) {
		return
	}
	p := Prices{max(0, rate), max(0, cost), max(0, slot)}
	d := s.dual(p)
	if len(s.points) > 0 && d > s.minDual+valueTolerance {
		return
	}
	if len(s.points) == 0 || d < s.minDual {
		s.minDual = d
	}
	s.points = append(s.points, point{p, d})
}

// tryIntersection computes the intersection of three planes by Cramer's rule, and passes it to try.
func (s *search) tryIntersection(p, q, r *[4]float64) {
	det := func(a, b, c int) float64 {
		return p[a]*(q[b]*r[c]-q[c]*r[b]) - p[b]*(q[a]*r[c]-q[c]*r[a]) + p[c]*(q[a]*r[b]-q[b]*r[a])
	}
	d := det(0, 1, 2)
	if math.Abs(d) < minDeterminant {
		return
	}
	s.try(det(3, 1, 2)/d, det(0, 3, 2)/d, det(0, 1, 3)/d)
}

// best returns the preferred optimal prices and their objective. The origin is always tried, so
// there is at least one candidate.
func (s *search) best() (Prices, float64) {
	var best point
	refused := -1
	for _, p := range s.points {
		if p.d > s.minDual+valueTolerance {
			continue
		}
		if n := s.refused(p.Prices); n > refused || n == refused && isHigher(p.Prices, best.Prices) {
			best, refused = p, n
		}
	}
	return best.Prices, s.minDual
}

// refused counts the types whose value does not cover the prices.
func (s *search) refused(p Prices) (n int) {
	for i := range s.types {
		if reduced(&s.types[i], p) < -valueTolerance {
			n++
		}
	}
	return n
}

// isHigher reports whether p is greater than q, comparing the slot, cost and rate prices in that
// order.
func isHigher(p, q Prices) bool {
	for _, c := range [][2]float64{{p.Slot, q.Slot}, {p.Cost, q.Cost}} {
		if math.Abs(c[0]-c[1]) > priceTolerance {
			return c[0] > c[1]
		}
	}
	return p.Rate > q.Rate
}
