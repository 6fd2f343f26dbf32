//go:build slow

package acceptance

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

// envoyTimeout is the default timeout of Envoy's rate limit filter.
const envoyTimeout = 20 * time.Millisecond

// within returns a context that ends after timeout.
func within(t *testing.T, timeout time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), timeout)
	t.Cleanup(cancel)
	return ctx
}

func TestRootChargesNothingForCallersWhoCannotWait(t *testing.T) {
	policies := policyFile(map[string]string{"api": "strategy: fixedWindow, limit: 10, period: 1h"})
	runOnNode(t, policies, func(t *testing.T, root *testcluster.Cluster) {
		eu, atRoot := newFarRegion(root, "eu"), root.NewEdge().Limiter("api")
		for _, site := range []struct {
			region        *testcluster.Cluster
			short, enough time.Duration
		}{
			{eu, envoyTimeout, 250 * time.Millisecond},
			{newFarRegion(eu, "paris"), 280 * time.Millisecond, time.Second},
		} {
			for _, a := range []api{sdk, sdkStack, sdkMeter, contractCheck, envoyRLS, grpcCharge} {
				check, key := a.newClient(site.region, 0), a.name+site.short.String()
				_, _ = check(t.Context(), "api", "warm-up", 1)
				late, _ := check(within(t, site.short), "api", key, 1)
				timely, err := check(within(t, site.enough), "api", key, 1)
				if d, _ := atRoot.Peek(t.Context(), key); late.Allowed || !timely.Allowed || d.Remaining != 9 {
					t.Errorf("%s: allowed = %v and %v (%v) with %d remaining, want only the second request charged",
						key, late.Allowed, timely.Allowed, err, d.Remaining)
				}
			}
		}
	})
}

func TestShortDeadlineInARegion(t *testing.T) {
	const policies = "version: 2\npolicies: {api: {strategy: fixedWindow, limit: 10, period: 1h}, slots: {concurrency: {limit: 1}}}"
	runOnNode(t, policies, func(t *testing.T, root *testcluster.Cluster) {
		region := newFarRegion(root, "eu")
		conn := region.Conn()
		for _, incurred := range []bool{false, true} {
			req := &tkcoordv1.ChargeRequest{Parts: []*tkcoordv1.ChargePart{{Policy: "api", Key: "k", Cost: 3, Incurred: incurred}}}
			_, err := tkcoordv1.NewChargesClient(conn).Charge(within(t, envoyTimeout), req)
			if isRefused := reason.Of(err) == reason.DeadlineTooShort; isRefused == incurred {
				t.Errorf("incurred = %v: %v", incurred, err)
			}
		}
		time.Sleep(time.Second)
		if d, err := root.NewEdge().Limiter("api").Peek(t.Context(), "k"); d.Remaining != 7 {
			t.Errorf("%d units remain (%v), want only the incurred cost charged", d.Remaining, err)
		}

		stub, admit := throttlekitv1.NewRateLimiterClient(conn), &throttlekitv1.AdmitRequest{Policy: "slots", Key: "k"}
		_, _ = stub.Admit(within(t, envoyTimeout), admit)
		if res, err := stub.Admit(t.Context(), admit); res.GetLeaseId() == "" {
			t.Errorf("a caller who has left holds the only slot: %v, %v", res, err)
		}

		cfg := region.EdgeConfig()
		cfg.Fail = edge.FailOpen
		e, err := edge.Open(t.Context(), cfg)
		must(t, err)
		defer e.Abandon()
		if d, err := e.Limiter("api").Check(within(t, envoyTimeout), "k", 1); d.Allowed || !errors.Is(err, edge.ErrDeadlineTooSoon) {
			t.Errorf("with a reachable root: %+v, %v, want a denial with ErrDeadlineTooSoon", d, err)
		}
		root.Partition()
		time.Sleep(6 * time.Second)
		if d, err := e.Limiter("api").Check(within(t, envoyTimeout), "k", 1); !d.Allowed {
			t.Errorf("with an unreachable root: %+v, %v, want the fail policy", d, err)
		}
	})
}

// A key has 100 requests a second, none of which can wait for the root.
func TestBusyKeyWithShortDeadlinesBecomesLocal(t *testing.T) {
	for name, spec := range map[string]string{
		"minute": "strategy: fixedWindow, limit: 100000, period: 1m",
		"month":  "strategy: fixedWindow, limit: 1000000, period: month, leasing: {}",
		"home":   "strategy: fixedWindow, limit: 1000000, period: month",
		"gcra":   "strategy: gcra, limit: 20000, period: 1m",
		"fair":   "limit: 100000, period: 1m, fairShare: true",
	} {
		t.Run(name, func(t *testing.T) {
			runOnNode(t, policyFile(map[string]string{"api": spec}), func(t *testing.T, root *testcluster.Cluster) {
				region := newFarRegion(root, "eu")
				for _, a := range []api{envoyRLS, sdk, sdkStack, sdkMeter} {
					check := a.newClient(region, 0)
					var admitted [10]int // The elements count the seconds.
					for i := range 100 * len(admitted) {
						sleepUntilMultiple(10 * time.Millisecond)
						if d, _ := check(within(t, envoyTimeout), "api", a.name, 1); d.Allowed {
							admitted[i/100]++
						}
					}
					t.Log(a.name, admitted)
					if admitted[7]+admitted[8]+admitted[9] < 285 {
						t.Errorf("%s: the seconds had %v admissions of 100", a.name, admitted)
					}
				}
			})
		})
	}
}

// A proxy that fails open admits each request that gets an error, so a user must get none while the halves are renewed.
func TestFloodWithShortDeadlinesGetsNoErrorsAtHome(t *testing.T) {
	runInRegion(t, 1, func(t *testing.T, _, region *testcluster.Cluster) {
		for _, a := range []api{envoyRLS, sdk, grpcCharge} {
			check := a.newClient(region, 0)
			sleepUntilMultiple(time.Minute)
			time.Sleep(50 * time.Second)
			var all experience
			all.use(t, []client{check}, "window", a.name, time.Second, 4*time.Second, 1)
			for end := time.Now().Truncate(time.Minute).Add(time.Minute); time.Now().Before(end); time.Sleep(20 * time.Millisecond) {
				d, err := check(within(t, envoyTimeout), "window", a.name, 1)
				if err != nil || d.Reason.Undecided() || a.name != envoyRLS.name && d.RetryAfter > time.Until(end)+rootRoundTrip {
					t.Fatalf("%s: %v before the end, after %d admissions: %+v, %v", a.name, time.Until(end), all.admitted, d, err)
				}
				if d.Allowed {
					all.admitted++
				}
			}
			if all.admitted < 99 || all.admitted > 100 {
				t.Errorf("%s: %d requests were admitted, want 99 or 100", a.name, all.admitted)
			}
		}
	})
}

// The stack needs the root for its other part, but the home knows that the user has too little left.
func TestHomeDeniesStackThatCannotWait(t *testing.T) {
	runInRegion(t, 1, func(t *testing.T, _, region *testcluster.Cluster) {
		for _, a := range []api{sdkStack, contractStack} {
			check := a.newClient(region, 0)
			new(experience).use(t, []client{sdk.newClient(region, 0)}, "month", a.name, time.Second, 4*time.Second, 1)
			if d, err := check(within(t, envoyTimeout), "month", a.name, 999_999); err != nil || d.Reason != edge.ReasonLimit {
				t.Errorf("%s: %+v, %v, want the reason LIMIT", a.name, d, err)
			}
		}
	})
}

// Keeping a key at the root is of no use to requests that cannot get there.
func TestShortDeadlinesBringAKeyHomeAtOnce(t *testing.T) {
	policies := policyFile(map[string]string{"api": "strategy: gcra, limit: 40, period: 24h"})
	runOnNode(t, policies, func(t *testing.T, root *testcluster.Cluster) {
		eu, us := newFarRegion(root, "eu"), newFarRegion(root, "us")
		for _, a := range []api{envoyRLS, sdk} {
			inEU, inUS, atRoot := a.newClient(eu, 0), a.newClient(us, 0), a.newClient(root, 0)
			expectFailures := func(situation string, check client, key string, most int) {
				failures := 0
				for range 8 {
					time.Sleep(2 * time.Second)
					if d, err := check(within(t, envoyTimeout), "api", key, 1); err != nil || d.Reason.Undecided() {
						failures++
					}
				}
				if failures > most {
					t.Errorf("%s: %d of 8 requests have failed %s, want at most %d", a.name, failures, situation, most)
				}
			}
			expectFailures("for a new user", inEU, a.name, 2)
			_, err := atRoot(t.Context(), "api", a.name, 1)
			must(t, err)
			expectFailures("after a request at the root", inEU, a.name, 1)
			expectFailures("after a journey", inUS, a.name, 2)
			_, err = atRoot(t.Context(), "api", a.name+" used up", 40)
			must(t, err)
			expectFailures("beyond the limit", inEU, a.name+" used up", 2)
		}
	})
}
