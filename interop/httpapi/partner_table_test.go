package httpapi

import (
	"fmt"
	"math/rand/v2"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"
)

// This file has the scenario of TestClientFailures that judges each row of the table in docs/developers/partners.md.

// A partnerLimit is the limit that a partner enforces for each tenant.
type partnerLimit struct {
	units  int
	period time.Duration
	// isFixed is true if the windows begin at the multiples of period. Otherwise the limit holds in any span of time.
	isFixed bool
}

// A partnerRow is the example of one row, and the traffic with which it is tested.
type partnerRow struct {
	limit                           partnerLimit
	tenants, callsOfWorker, maxCost int
	// leastPeak is what the busiest window of the busiest tenant must at least have, so that the row is not needlessly strict.
	leastPeak int
}

// partnerRows has the rows by the text of their examples. A window of 5 s with 20 calls stands for the day.
var partnerRows = map[string]partnerRow{
	"5 calls a second":                   {partnerLimit{5, time.Second, false}, 20, 15, 1, 4},
	"10,000 tokens in 5 s":               {partnerLimit{10_000, 5 * time.Second, false}, 50, 8, 3000, 9000},
	"2 calls in 10 s":                    {partnerLimit{2, 10 * time.Second, false}, 500, 2, 1, 2},
	"10,000 calls a day, and 5 a second": {partnerLimit{20, 5 * time.Second, true}, 20, 15, 1, 10},
}

// partnerRowPattern matches a row of the table, and captures its example, its policy and its margin.
var partnerRowPattern = regexp.MustCompile("(?m)\\| ([^|]*) \\| `({.*})` \\| ([^|]*) \\|$")

// A partnerCall is a call as the partner sees it.
type partnerCall struct {
	at   time.Time
	cost int
}

// findPeak returns the greatest sum of costs in one window of the limit.
func (l partnerLimit) findPeak(calls []partnerCall) (peak int) {
	for _, first := range calls {
		start, sum := first.at, 0
		if l.isFixed {
			start = start.Truncate(l.period)
		}
		for _, call := range calls {
			if !call.at.Before(start) && call.at.Before(start.Add(l.period)) {
				sum += call.cost
			}
		}
		peak = max(peak, sum)
	}
	return peak
}

func testPartnerTable(t *testing.T, c *cluster) {
	apps := slices.DeleteFunc(c.startApplications(t, c.api), func(a application) bool { return a.name == "python-blocking" })
	table := partnerRowPattern.FindAllStringSubmatch(read(t, "docs/developers/partners.md"), -1)
	if len(table) != len(partnerRows) {
		t.Fatalf("the guide has %d rows, and the test has %d", len(table), len(partnerRows))
	}
	for i, cells := range table {
		example, policy := cells[1], fmt.Sprint("row-", i)
		definition := strings.Replace(cells[2], "limit: 9990, period: day, timezone: UTC", "limit: 10, period: 5s", 1)
		margin, err := time.ParseDuration(strings.ReplaceAll(cells[3], " ", ""))
		check(t, err)
		file := write(t, c.dir, "row.yaml", fmt.Sprintf("version: 2\npolicies:\n  %s: %s\n", policy, definition))
		check(t, c.Run(t.Context(), "policy", "apply", "--yes", "-f", file))
		row, ok := partnerRows[example]
		if !ok {
			t.Fatalf("the test lacks the example %q", example)
		}
		peaks := make([]int, row.tenants)
		var tenants sync.WaitGroup
		for tenant := range peaks {
			tenants.Go(func() { peaks[tenant] = row.limit.findPeak(row.callAsTenant(t, apps, policy, tenant, margin)) })
		}
		tenants.Wait()
		peak := slices.Max(peaks)
		t.Logf("%s: the partner has seen up to %d of %d", example, peak, row.limit.units)
		if peak > row.limit.units || peak < row.leastPeak {
			t.Errorf("%s: the partner has seen up to %d, want %d to %d", example, peak, row.leastPeak, row.limit.units)
		}
	}
}

// callAsTenant has one worker in each application wait for the turns of a tenant, and returns their calls. The response of an
// application stands for its call. Half of the calls are delayed to the end of the margin, and none counts as later than that.
func (row *partnerRow) callAsTenant(t *testing.T, apps applications, policy string, tenant int, margin time.Duration) []partnerCall {
	time.Sleep(rand.N(min(row.limit.period, 5*time.Second))) // Some tenants begin just before a fixed window ends.
	var mu sync.Mutex
	var calls []partnerCall
	apps.each(func(a application) {
		for range row.callsOfWorker {
			cost := 1 + rand.IntN(row.maxCost)
			res := a.fetch(t, fmt.Sprintf("turn?policy=%s&cost=%d&key=%d&by=", policy, cost, tenant))
			arrival := time.Now().Add(rand.N(time.Duration(2)) * margin)
			chargedAt, err := strconv.ParseInt(res.body, 10, 64)
			if err != nil {
				t.Errorf("%s: got %d %s, want the time of the charge", a.name, res.status, res.body)
				return
			}
			// A tenth of the margin is left for the difference between the cluster clock and the wall clock.
			latest := time.UnixMilli(chargedAt).Add(margin * 9 / 10)
			mu.Lock()
			calls = append(calls, partnerCall{slices.MinFunc([]time.Time{arrival, latest}, time.Time.Compare), cost})
			mu.Unlock()
		}
	})
	return calls
}
