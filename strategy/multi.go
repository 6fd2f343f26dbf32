package strategy

import (
	"errors"
	"fmt"
)

// Need says how many dimensions of a Multi must admit a request.
type Need uint8

const (
	// All requires every dimension to admit the request. If one denies it, none is charged.
	All Need = iota + 1
	// Any requires at least one dimension to admit the request. Only the dimensions that admit it
	// are charged.
	Any
)

// A Dimension is one of several limits on the same request.
type Dimension struct {
	// Name becomes part of the key under which the dimension's state is stored.
	Name     string
	Strategy Strategy
	// Weight multiplies a request's cost in this dimension. It is in (0, MaxCost].
	Weight float64
}

// MaxDimensions bounds the dimensions of a Multi.
const MaxDimensions = 64

// A Multi checks a request against several dimensions at once. It holds no state and is safe for
// concurrent use. It is meant for programs that use this package directly. A cluster decides
// requests with several parts by the same rules; see StackDecision.
type Multi struct {
	need Need
	dims []Dimension
}

// NewMulti returns a Multi over 1 to MaxDimensions dimensions with different names.
func NewMulti(need Need, dims ...Dimension) (*Multi, error) {
	var errs []error
	if need != All && need != Any {
		errs = append(errs, fmt.Errorf("need %d: must be All or Any", need))
	}
	if len(dims) < 1 || len(dims) > MaxDimensions {
		errs = append(errs, fmt.Errorf("%d dimensions: must be 1 to %d", len(dims), MaxDimensions))
	}
	names := map[string]bool{}
	for _, d := range dims {
		if names[d.Name] {
			errs = append(errs, fmt.Errorf("dimension %q: declared twice", d.Name))
		}
		names[d.Name] = true
		if d.Strategy == nil {
			errs = append(errs, fmt.Errorf("dimension %q: has no strategy", d.Name))
		}
		if !validCost(d.Weight) {
			errs = append(errs, fmt.Errorf("dimension %q: weight %v: must be above 0 and at most %d", d.Name, d.Weight, int64(MaxCost)))
		}
	}
	if errs != nil {
		return nil, errors.Join(errs...)
	}
	return &Multi{need: need, dims: append([]Dimension(nil), dims...)}, nil
}

// Key returns the key under which the state of a dimension is kept.
func (m *Multi) Key(dim int, prefix, key string) string {
	name := m.dims[dim].Name + ":" + key
	if prefix == "" {
		return name
	}
	return prefix + ":" + name
}

// Check decides a request for all dimensions at one instant. states must hold one State per
// dimension, in the order given to NewMulti; Check panics if there are fewer. A denial changes
// nothing.
//
// Check returns the decision of the binding dimension. For an admitted request, that is the
// admitting dimension with the fewest units left (All) or the most (Any). For a denied request, it
// is the denying dimension with the longest wait (All) or the shortest (Any). Ties go to the first
// dimension. The Delay of an admitted request is the longest of any dimension.
func (m *Multi) Check(states []*State, now int64, cost float64) Decision {
	var binding Decision
	for i, d := range m.dims {
		if result := d.Strategy.Test(states[i], now, float64(d.Weight*cost)); i == 0 || m.need.binds(&result, &binding) {
			binding = result
		}
	}
	if !binding.Allowed {
		return binding
	}
	for i, d := range m.dims {
		// Under Any, some dimensions may deny the request. Check does not charge those.
		charged := d.Strategy.Check(states[i], now, float64(d.Weight*cost))
		binding.Delay = max(binding.Delay, charged.Delay)
	}
	return binding
}
