package console

import (
	"cmp"
	"fmt"
	"math"
	"slices"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/policy/strategy"
	"github.com/tkcoord/tkcoord/server/monitor"
)

// totals sums requests.
type totals struct{ Admitted, Denied, Shadowed int64 }

func (t *totals) add(c *tkcoordv1.TrafficCounts) {
	t.Admitted, t.Shadowed = t.Admitted+c.GetAdmitted(), t.Shadowed+c.GetShadowed()
	for _, n := range c.GetRefusedByReason() {
		t.Denied += n
	}
}

// Requests returns the number of all requests.
func (t totals) Requests() int64 { return t.Admitted + t.Denied }

// A traffic is the recent traffic of one policy or of all, prepared for the templates.
type traffic struct {
	*tkcoordv1.GetTrafficResponse
	totals
	// Failure is set if there is no response.
	Failure *failure
	// Reasons has the reasons of the denials, most frequent first.
	Reasons []reasonCount
	// Bars are the rectangles of the chart, and Top and Middle label its axis in requests per second.
	Bars        []bar
	Top, Middle string
	// IsStandalone is Node.IsStandalone.
	IsStandalone bool
}

type reasonCount struct {
	Name, Text string
	Count      int64
}

// A bar is a rectangle in a chart that is 10 units wide for each interval, and 100 units high.
type bar struct {
	Class, Title string
	X            int64
	Y, Height    string
}

// readTraffic returns the traffic of a policy with its keys, or that of all policies if policy is empty.
func (v *visit) readTraffic(policy string) *traffic {
	req := &tkcoordv1.GetTrafficRequest{Query: &tkcoordv1.TrafficQuery{Policy: policy, Keys: policy != ""}}
	res, f := call(v, v.services.Admin.GetTraffic, req)
	t := &traffic{GetTrafficResponse: res, Failure: f, IsStandalone: v.node.IsStandalone}
	var byReason monitor.ReasonCounts
	for _, interval := range res.GetTraffic().GetIntervals() {
		t.add(interval.Counts)
		for reason, n := range interval.Counts.RefusedByReason {
			byReason[reason] += n
		}
	}
	for i, n := range byReason {
		if reason := strategy.Reason(i); n > 0 {
			t.Reasons = append(t.Reasons, reasonCount{reason.String(), describeReason(reason), n})
		}
	}
	slices.SortStableFunc(t.Reasons, func(a, b reasonCount) int { return cmp.Compare(b.Count, a.Count) })
	t.drawChart()
	return t
}

// drawChart stacks the outcomes of each interval. The last bar is the current interval, which still grows.
func (t *traffic) drawChart() {
	const seconds = monitor.IntervalMs / 1000
	intervals := t.GetTraffic().GetIntervals()
	var most int64
	for _, interval := range intervals {
		var sum totals
		sum.add(interval.Counts)
		most = max(most, sum.Requests())
	}
	top := roundUp(float64(most) / seconds)
	t.Top, t.Middle = formatRate(top), formatRate(top/2)
	first := t.GetClockMs()/monitor.IntervalMs - monitor.Intervals
	for _, interval := range intervals {
		x, y := 10*(interval.StartMs/monitor.IntervalMs-first)+1, 100.0
		stack := func(class, what string, n int64) {
			if n <= 0 {
				return
			}
			height := max(0.5, 100*float64(n)/seconds/top) // A single denial must remain visible.
			y -= height
			title := fmt.Sprintf("%s: %s in %d s from %s", what, formatNumber(n), seconds, formatTime(interval.StartMs))
			t.Bars = append(t.Bars, bar{class, title, x, fmt.Sprintf("%.2f", max(0, y)), fmt.Sprintf("%.2f", height)})
		}
		c := interval.Counts
		stack("admitted", "Admitted", c.Admitted-c.Shadowed)
		stack("shadowed", "Admitted only by shadow mode", c.Shadowed)
		for i, n := range c.RefusedByReason {
			reason := strategy.Reason(i)
			stack("denied "+reason.String(), describeReason(reason), n)
		}
	}
}

// roundUp returns a round number that is at least x and at least 1, and whose half is round too.
func roundUp(x float64) float64 {
	magnitude := math.Pow(10, math.Floor(math.Log10(max(x, 1))))
	for _, factor := range []float64{1, 1.2, 1.6, 2, 3, 4, 5, 6, 8} {
		if factor*magnitude >= x {
			return factor * magnitude
		}
	}
	return 10 * magnitude
}

// ByPolicy returns the totals of the policies that had requests.
func (t *traffic) ByPolicy() map[string]totals {
	all := make(map[string]totals)
	for _, p := range t.GetTraffic().GetPolicies() {
		var sum totals
		sum.add(p.Counts)
		all[p.Policy] = sum
	}
	return all
}
