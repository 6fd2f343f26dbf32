package check

import (
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/policy"
)

// weightTolerance is the fraction of its share by which a tenant may deviate from it. G5 promises exact shares only to tenants whose
// requests arrive evenly, and leases make them arrive in batches.
const weightTolerance = 0.2

// weights checks that the tenants above their fair shares divide what they get by weight.
func weights(x *Case, p *problems) {
	for _, t := range x.blackBox.policies {
		if t.Kind != policy.FairShare {
			continue
		}
		tenants := slices.DeleteFunc(slices.Clone(t.streams), func(s *Stream) bool { return !s.IsAbove })
		windows := slices.DeleteFunc(x.wholeWindows(t), func(window []*request) bool { // A tenant that was never denied wanted no more.
			return len(groupBy(filter(window, (*request).isDenied), func(r *request) *Stream { return r.stream })) < len(tenants)
		})
		admitted := filter(slices.Concat(windows...), (*request).isCounted)
		total, totalWeight := sumOfCosts(admitted), 0.0
		if total == 0 {
			p.stat(t.Name, "not exercised: no whole window without faults had denials for all tenants")
			continue
		}
		for _, s := range tenants {
			totalWeight += s.Weight
		}
		var shares []string
		for _, s := range tenants {
			got := sumOfCosts(filter(admitted, func(r *request) bool { return r.stream == s }))
			want := float64(total) * s.Weight / totalWeight
			shares = append(shares, fmt.Sprintf("%s (%g) %s", s.Key, s.Weight, percent(got, total)))
			// A window can end with any tenant one request ahead or behind.
			if math.Abs(float64(got)-want) > weightTolerance*want+float64(s.Cost*int64(len(windows))) {
				p.add(Problem{At: admitted[0].Sent, Budget: history.Budget{Policy: t.Name, Key: s.Key}.String()},
					"%s: the tenant %s got %d of %d units in %d windows, and its weight is worth %.0f",
					t.Name, s.Key, got, total, len(windows), want)
			}
		}
		p.noteEvidence(len(windows))
		p.stat(t.Name, "%s in %d windows", strings.Join(shares, ", "), len(windows))
	}
}

// wholeWindows returns the decided requests of the tenants above their shares, for each window of a fair share that had requests from
// its start to its end, and that no fault has touched.
func (x *Case) wholeWindows(t *testedPolicy) (whole [][]*request) {
	decided := filter(t.requests, func(r *request) bool { return r.stream.IsAbove && (r.isCounted() || r.isDenied()) })
	length := time.Duration(t.Cadence.Period) * time.Millisecond
	for _, window := range groupBy(decided, func(r *request) clock.Millis { return r.ResetAt }) {
		isWhole := window[len(window)-1].Sent.Sub(window[0].Sent) >= length*9/10
		if isWhole && !slices.ContainsFunc(window, func(r *request) bool { return !x.isUndisturbed(t, r) }) {
			whole = append(whole, window)
		}
	}
	return whole
}
