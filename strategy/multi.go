package strategy

import (
	"errors"
	"fmt"
)

// Need says how many dimensions of a Multi must admit a request.
type Need uint8

const (
	All Need = iota + 1 // every one; if one denies, none is charged
	Any                 // at least one; only those that admit are charged
)

// A Dimension is one of several limits on the same request.
type Dimension struct {
	Name     string // part of the key of its state
	Strategy Strategy
	// Weight is what one unit of cost costs here, above 0 and at most MaxCost.
	Weight float64
}

// MaxDimensions bounds the dimensions of a Multi.
const MaxDimensions = 64

// A Multi decides on several dimensions at once. It holds no state and may be
// used by many goroutines. It is for programs that use this package. A cluster
// decides a request with several parts by the same rules, see StackDecision.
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
		if !costs(d.Weight) {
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

// Check decides for all dimensions at one instant. states has one State for
// each dimension, in the order of NewMulti; it panics if there are fewer. A
// denial changes nothing.
//
// It returns the decision of one dimension. For a request that is admitted,
// that is the admitting dimension with the least left (All) or the most left
// (Any). For one that is denied, it is the denying dimension with the longest
// wait (All) or the shortest (Any). Of equal ones it is the first.
func (m *Multi) Check(states []*State, now int64, cost float64) Decision {
	var binding Decision
	for i, d := range m.dims {
		if answer := d.Strategy.Test(states[i], now, float64(d.Weight*cost)); i == 0 || m.need.binds(&answer, &binding) {
			binding = answer
		}
	}
	if !binding.Allowed {
		return binding
	}
	for i, d := range m.dims {
		charged := d.Strategy.Check(states[i], now, float64(d.Weight*cost)) // those that deny charge nothing
		binding.Delay = max(binding.Delay, charged.Delay)
	}
	return binding
}
