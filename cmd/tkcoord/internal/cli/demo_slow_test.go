//go:build slow

package cli

import (
	"math"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

// wantPlainText fails the test if text has an escape sequence, or a line of more than 100 columns.
func wantPlainText(t *testing.T, text string) {
	t.Helper()
	if strings.Contains(text, "\x1b") || clip(text, screenSize{math.MaxInt, 100}) != text {
		t.Errorf("want plain text of at most 100 columns, got:\n%s", text)
	}
}

// A shownTable is the text of one window of a demo's output.
type shownTable string

// lastTableWith returns the last table that the demo has printed for a window with the given fault.
func lastTableWith(t *testing.T, out, fault string) shownTable {
	t.Helper()
	all := regexp.MustCompile(`(?s)Fault in that window: `+fault+`\n.*?so far`).FindAllString(out, -1)
	if all == nil {
		t.Fatalf("no table has the fault %q:\n%s", fault, out)
	}
	return shownTable(all[len(all)-1])
}

// want checks that the number of a row that is right-aligned with the header of a column is in [least, most].
func (s shownTable) want(t *testing.T, row, column string, least, most float64) {
	t.Helper()
	line := func(prefix string) string {
		return regexp.MustCompile(`(?m)^ *` + prefix + ` .*`).FindString(string(s))
	}
	cell := line(row)[:min(len(line(row)), strings.Index(line("POLICY"), column)+len(column))]
	number := regexp.MustCompile(`([\d.]+)(%| per 5s| at once)?$`).FindStringSubmatch(cell)
	if number == nil {
		t.Fatalf("%s has no %s:\n%s", row, column, s)
	}
	if got, _ := strconv.ParseFloat(number[1], 64); got < least || got > most {
		t.Errorf("%s has the %s %v, want %v to %v:\n%s", row, column, got, least, most, s)
	}
}

// The demo shows the limits, the admissions, the local decisions, the tenants' shares and the active fault.
func TestDemoWithRegions(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d, root := newTestDemo(t), testcluster.NewCluster(t, string(demoPolicyFile))
		var last *testcluster.Cluster
		for _, name := range []string{"us", "eu", "a-region-with-a-long-name"} {
			last = root.NewRegion(name, testcluster.WithRoundTrip(80*time.Millisecond))
			d.sites = append(d.sites, demoSite{name, last.EdgeConfig})
		}
		time.Sleep(time.Until(time.UnixMilli(int64(d.windowAt(time.Now()).End))) + time.Second)
		d.healthyFor, d.faultFor = 10*time.Second, time.Minute
		d.faults = []demoFault{func() (string, func() error, func() error) {
			return "a cut", func() error { last.PartitionFromParent(); return nil }, func() error { last.Heal(); return nil }
		}}
		out, err := d.runFor(t, 20*time.Second)
		if err != nil || !strings.Contains(out, "\nNo limit was exceeded.") || !strings.Contains(out, demoLegend) {
			t.Errorf("got %v, want a legend and a summary:\n%s", err, out)
		}
		for _, line := range []string{"\nActive fault at second 0: none\n", "\nActive fault at second 10: a cut\n"} {
			if !strings.Contains(out, line) {
				t.Errorf("want the line %q:\n%s", line, out)
			}
		}
		wantPlainText(t, out)

		healthy := lastTableWith(t, out, "none")
		for row, limit := range map[string]float64{"Global budget": 2000, "Tenants' fair share": 2000, "Concurrency limit": 48} {
			healthy.want(t, row, "LIMIT", limit, limit)
			healthy.want(t, row, "ADMITTED", 0.95*limit, limit)
			healthy.want(t, row, "LOCAL", 40, 99.9)
			healthy.want(t, row, "DENIED", 1, math.MaxInt)
			healthy.want(t, row, "UNAVAILABLE", 0, 0)
		}
		for row, weight := range map[string]float64{"gold, weight 5": 5, "silver, weight 2": 2, "bronze, weight 1": 1} {
			healthy.want(t, row, "SHARE", 100*weight/8-1, 100*weight/8+1)
		}
		healthy.want(t, "region a-region-wit", "SHARE", 25, 40)

		cut := lastTableWith(t, out, "a cut")
		cut.want(t, "region a-region-wit", "ADMITTED", 0, 0)
		cut.want(t, "region a-region-wit", "UNAVAILABLE", 1, math.MaxInt)
		cut.want(t, "region eu", "SHARE", 45, 55)
	})
}
