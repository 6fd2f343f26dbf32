package real

import (
	"testing"

	"github.com/tkcoord/tkcoord/policy/strategy"
)

// pendingWorlds returns small worlds with leases of pending units and reservations. .ci/nightly explores larger ones.
func pendingWorlds() map[string]World {
	two, repeated, stepped, both := Pending(), Pending(), Pending(), Reservations()
	two.Exchanges, two.Any, two.Returns = 2, 0, 0
	repeated.Clients, repeated.Exchanges, repeated.Returns, repeated.Faults = 1, 2, 0, Faults{Duplicates: 1, Any: 1}
	repeated.Strategy = strategy.SlidingWindowLog
	stepped.Clients, stepped.Exchanges, stepped.Returns, stepped.Faults = 1, 1, 0, Faults{Steps: 1, Restores: 1, Any: 1}
	stepped.Strategy = strategy.SlidingWindow
	both.Strategy, both.Exchanges, both.Reservations, both.KeyChanges, both.Debits = strategy.TokenBucket, 1, 1, 0, []int{1}
	returned := Pending()
	returned.Clients, returned.Exchanges, returned.Windows, returned.Any = 1, 2, 0, 0
	bucket := Reservations()
	bucket.Strategy, bucket.Reservations = strategy.GCRA, 1
	windows := Reservations()
	windows.Reservations, windows.Length = 1, 3000 // A reservation can expire within its window, or outlast it.
	return map[string]World{
		"two edges": two, "repeated": repeated, "stepped": stepped, "lease and reservation": both, "reserved in a bucket": bucket,
		"reserved in windows": windows, "returned": returned,
	}
}

// In every run, a central limiter admits all admissions, and each decision follows the rule for pending units.
func TestPending(t *testing.T) {
	for name, w := range pendingWorlds() {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			res := explore(t, w, nil)
			if res.Violation != nil || !res.Complete() {
				t.Errorf("%v\n%v", res, res.Violation)
			}
			t.Log(res)
		})
	}
}
