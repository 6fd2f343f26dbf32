//go:build slow

package acceptance

import (
	"fmt"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
)

// Under a strategy without fixed windows, clients get exactly a burst that does not refill during the test,
// although the demand moves between them. Steady demand of several bursts is never denied, and overload
// gets nearly the whole rate. SDKs and nodes decide most of the steady demand without the log.
func TestStrategiesThatRefill(t *testing.T) {
	t.Parallel()
	const burst, period = 400, 4 * time.Second
	twoTier := contractCheck
	twoTier.name = "twoTier"
	for _, tt := range []struct {
		api
		strategy, block string
	}{
		{sdk, "gcra", ""},
		{sdkStack, "slidingWindowLog", ""},
		{envoyRLS, "gcra", ""},
		{twoTier, "gcra", ", leasing: {batch: 20}"},
	} {
		spec := func(period time.Duration) string {
			return fmt.Sprintf("strategy: %s, limit: %d, period: %dms%s", tt.strategy, burst, period.Milliseconds(), tt.block)
		}
		t.Run(tt.name+", "+tt.strategy, func(t *testing.T) {
			runOnCluster(t, policyFile(map[string]string{"once": spec(1000 * time.Hour), "steady": spec(period)}),
				func(t *testing.T, c *testcluster.Cluster) {
					clients := tt.newClients(c, 3)
					if err := tt.judge(burst, send(t, clients, "once", moving(burst*11/10, burst/5, time.Second)(nil))); err != nil {
						t.Error(err)
					}
					random := testenv.Rand(0)
					steady, entries := atRandom(burst*5/4, 4*period)(random), logEntries(c)
					if n := countAdmitted(send(t, clients, "steady", steady)); n != len(steady) {
						t.Errorf("%d of %d requests within the limit were admitted", n, len(steady))
					}
					if n := logEntries(c) - entries; n > len(steady)/2 {
						t.Errorf("%d requests took %d log entries", len(steady), n)
					}
					time.Sleep(2 * period)
					before := time.Now()
					n := countAdmitted(send(t, clients, "steady", atRandom(3*burst, period*9/10)(random)))
					most := burst
					if tt.strategy == "gcra" {
						most += int(burst * time.Since(before) / period)
					}
					if n > most || n < most*97/100 {
						t.Errorf("%d were admitted under overload, want nearly %d", n, most)
					}
				})
		})
	}
}

func logEntries(c *testcluster.Cluster) int {
	return int(c.Leader().Server().Node().Status().AppliedIndex)
}

func countAdmitted(responses []response) (n int) {
	for _, r := range responses {
		if r.Allowed && r.Reason == edge.ReasonNone {
			n++
		}
	}
	return n
}
