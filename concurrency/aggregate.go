package concurrency

import "slices"

// An Aggregate says how the estimates of several processes become one limit. Each of them
// estimates what the whole service can take, so the limit is never their sum.
type Aggregate string

const (
	Median  Aggregate = "median" // the lower one, of an even number
	Minimum Aggregate = "min"
)

// Of returns the limit for some estimates, 0 for none. It sorts them.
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
