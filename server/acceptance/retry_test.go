//go:build slow

package acceptance

import (
	"fmt"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

// One and two layers below the root, a request is admitted at its retry time, and denied shortly before.
func TestRetryTimeIsTrueInARegion(t *testing.T) {
	specs := map[string]string{
		"fixed":  "strategy: fixedWindow, limit: 1, period: 3s, leasing: {}, fleetLeases: true",
		"gcra":   "strategy: gcra, limit: 1, period: 3s",
		"bucket": "strategy: tokenBucket, burst: 1, limit: 1, period: 3s",
	}
	runOnNode(t, policyFile(specs), func(t *testing.T, root *testcluster.Cluster) {
		eu, keys := newFarRegion(root, "eu"), 0
		verify := func(name, policy string, ask func(key string) (allowed bool, retry time.Duration)) {
			for _, early := range []time.Duration{0, 10 * time.Millisecond} {
				keys++
				key := fmt.Sprint(keys)
				sleepUntilMultiple(3 * time.Second)
				ask(key)
				_, retry := ask(key)
				time.Sleep(retry - early)
				if allowed, _ := ask(key); allowed != (early == 0) {
					t.Errorf("%s, %s: allowed = %v at %v before the retry time of %v", name, policy, allowed, early, retry)
				}
			}
		}
		for _, region := range []*testcluster.Cluster{eu, newFarRegion(eu, "paris")} {
			for _, a := range []api{sdk, sdkStack, sdkMeter, contractCheck, envoyRLS, httpCheck, grpcCharge} {
				check := a.newClient(region, 0)
				for policy := range specs {
					verify(a.name, policy, func(key string) (bool, time.Duration) {
						d, err := check(t.Context(), policy, key, 1)
						if err != nil || !d.Allowed && d.Reason != edge.ReasonLimit {
							t.Errorf("%s, %s: %+v, %v", a.name, policy, d, err)
						}
						return d.Allowed, d.RetryAfter
					})
				}
			}
			fleet := throttlekitv1.NewFleetClient(region.Conn())
			verify("Fleet", "fixed", func(key string) (bool, time.Duration) {
				req := &throttlekitv1.ReserveRequest{Policy: "fixed", Caller: &throttlekitv1.Caller{Domain: key}, Wants: 1}
				res, err := fleet.Reserve(t.Context(), req)
				must(t, err)
				return res.Lease.Capacity > 0, time.Duration(res.Lease.RetryAfterMs) * time.Millisecond
			})
		}
	})
}

// The shorter retry time must not shorten the time for which a region repeats the denial.
func TestRegionRepeatsADenialUntilItsRetryTime(t *testing.T) {
	runOnNode(t, policyFile(waitSpecs), func(t *testing.T, root *testcluster.Cluster) {
		check := checkClient(newFarRegion(root, "eu"), 0)
		_, _ = check(t.Context(), "gcra", "k", 1)
		d, err := check(t.Context(), "gcra", "k", 1)
		must(t, err)
		time.Sleep(d.RetryAfter - 10*time.Millisecond)
		start := time.Now()
		if d, err := check(t.Context(), "gcra", "k", 1); d.RetryAfter != 10*time.Millisecond || time.Since(start) > 0 {
			t.Errorf("got %+v, %v after %v, want a retry time of 10 ms at once", d, err, time.Since(start))
		}
	})
}
