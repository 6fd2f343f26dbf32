package concurrency

import "slices"

// An Aggregate selects how the estimates of several processes are combined into one limit. Each
// process estimates the capacity of the whole service, so the estimates are never summed.
type Aggregate string

const (
	Median  Aggregate = "median" // the lower median if the count is even
	Minimum Aggregate = "min"
)

// Of returns the limit for the given estimates, or 0 if there are none. It sorts estimates in
// place.
func (a Aggregate) Of(estimates []int64) int64 {
	if len(estimates) == 0 {
		return 0
	}
	slices.Sort(estimates)
	if a == Minimum {
		return estimates[0]
	}
	return estimates[(len(estimates)-1)/2]
}
