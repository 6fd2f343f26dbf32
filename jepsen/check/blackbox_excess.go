package check

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A Limit says what a black-box run has shown about one limit of a policy.
type Limit struct {
	// Name is that of the policy, followed by that of a further window if the limit is one.
	Name        string `json:"name"`
	Description string `json:"description"`
	// State is Failed if the limit was exceeded. It is Passed only if the limit has denied requests, and if the checker would have
	// found an excess had they been admitted.
	State State `json:"state"`
	// Detail says what was admitted, or why the limit was not exercised.
	Detail string `json:"detail"`
}

// nameOfLimit returns the name of a policy's own limit if window is "", and otherwise that of its further window.
func nameOfLimit(name, window string) string {
	if window == "" {
		return name
	}
	return name + policy.WindowSeparator + window
}

// A judgedLimit is a Limit with the places at which it was exceeded.
type judgedLimit struct {
	Limit
	problems
}

// Limits returns the result for each limit of a black-box run. It returns nil for other runs.
func (x *Case) Limits() (all []Limit) {
	if x.blackBox == nil {
		return nil
	}
	for _, l := range x.blackBox.limits {
		all = append(all, l.Limit)
	}
	for _, o := range x.Plan.WithoutTraffic {
		all = append(all, Limit{Name: o.Policy, State: NotExercised, Detail: o.Text})
	}
	return all
}

// noExcess reports the limits that were exceeded.
func noExcess(x *Case, p *problems) {
	states := make(map[State]int)
	for _, l := range x.blackBox.limits {
		p.take(l.problems)
		states[l.State]++
	}
	p.noteEvidence(states[Passed])
	p.stat("limits that held", "%d", states[Passed])
	p.stat("limits that were exceeded", "%d", states[Failed])
}

// limitsReached checks that the run has judged a limit, or all of them if it must.
func limitsReached(x *Case, p *problems) {
	all, reached := x.Limits(), 0
	for _, l := range all {
		if l.State != NotExercised {
			reached++
		} else if x.Need.EveryLimit {
			p.add(Problem{Budget: l.Name}, "the limit %s was not exercised: %s", l.Name, l.Detail)
		}
	}
	if reached == 0 {
		p.add(Problem{}, "the traffic has reached no limit, so the run has judged nothing")
	}
	p.noteEvidence(reached)
	p.stat("limits reached", "%d of %d", reached, len(all))
}

// judgeLimits judges each limit of a policy.
func (x *Case) judgeLimits(t *testedPolicy) (all []judgedLimit) {
	if t.Kind == policy.Concurrency {
		return []judgedLimit{t.judgeLimit("", &t.Policy, t.checkInFlight)}
	}
	for _, b := range t.bounds() {
		described := &t.Policy
		if i := slices.IndexFunc(t.Windows, func(w policy.Policy) bool { return w.Name == b.Window }); i >= 0 {
			described = &t.Windows[i]
		}
		all = append(all, t.judgeLimit(b.Window, described, func(ofKey []*request, p *problems) {
			switch {
			case described.IsBalance():
				x.checkNotOverdrawn(t, ofKey, p)
			case b.hasFixedWindows():
				x.checkWindowEnds(t, b, ofKey, p)
				t.checkFixedWindows(b, ofKey, p)
			default:
				t.checkRate(b, ofKey, p)
			}
		}))
	}
	return all
}

// bounds returns the limits of the policy's streams, whose keys all have the same ones.
func (t *testedPolicy) bounds() []Bound { return Bounds(&t.Policy, t.streams[0].Key) }

// countOf identifies the count that a request draws on.
func (t *testedPolicy) countOf(r *request) string {
	if t.Kind == policy.FairShare {
		return ""
	}
	return r.Key
}

// judgeLimit judges one limit with check, which reports the excess of the requests of one count if all of them are admitted.
func (t *testedPolicy) judgeLimit(window string, described *policy.Policy, check func([]*request, *problems)) judgedLimit {
	l := judgedLimit{Limit: Limit{Name: nameOfLimit(t.Name, window), Description: policy.Describe(described)}}
	var ifAllAdmitted problems
	for _, ofKey := range groupBy(t.requests, t.countOf) {
		check(filter(ofKey, (*request).isCounted), &l.problems)
		check(filter(ofKey, func(r *request) bool { return r.isCounted() || r.isDenied() }), &ifAllAdmitted)
	}
	above := filter(t.requests, func(r *request) bool { return r.stream.IsAbove })
	admitted := sumOfCosts(filter(above, (*request).isCounted))
	hasDenied := slices.ContainsFunc(above, func(r *request) bool { return r.isDenied() && r.Window == window })
	l.Detail = fmt.Sprintf("%d of %d units were admitted, at a cost of %d each", admitted, sumOfCosts(above), t.streams[0].Cost)
	switch {
	case l.found > 0:
		l.State = Failed
	case ifAllAdmitted.found == 0:
		l.State, l.Detail = NotExercised, "even admitting all requests would have shown no excess: "+l.Detail
	case !hasDenied:
		l.State, l.Detail = NotExercised, "only other limits of the policy have denied requests: "+l.Detail
	default:
		l.State = Passed
	}
	return l
}

// overdraft returns by how many units the requests of a cost may exceed the policy's limits.
func (t *testedPolicy) overdraft(cost int64) int64 {
	if t.Overdraft {
		return cost - 1
	}
	return 0
}

// windowOf returns the end of the fixed window of b in which r was decided, by the response. ok is false if the response has none.
func (t *testedPolicy) windowOf(b Bound, r *request) (end clock.Millis, ok bool) {
	switch {
	case b.Cadence.Kind == escrow.Never:
		return escrow.NoEnd, true
	case !t.HasWindows() && r.ResetAt != 0:
		return r.ResetAt, true
	case t.HasWindows() && r.ChargedAt != 0: // Such a policy is never leased, so the time is exact.
		return b.Cadence.At(r.ChargedAt).End, true
	}
	// Without a time in the response, as for a request that has waited in the SDK, only the readings of the clock place the request.
	end = b.Cadence.At(r.earliest).End
	return end, r.latest < end
}

// unitsUnder returns how much of its cost a request takes from b, and not from a prepaid balance.
func (t *testedPolicy) unitsUnder(b Bound, r *request) int64 {
	if b.Window != "" {
		return r.stream.Cost
	}
	return r.stream.Cost - t.drawnBy(r)
}

// These constants bound how far the window in a response may be from the readings of the root's clock.
const (
	// homeLag is how far a region that is in contact with the root may be behind it.
	homeLag = time.Second
	// longestExtension is for how long a step of the clock can keep a window open, which is the longest TTL of a lease.
	longestExtension = 10 * time.Second
)

// checkWindowEnds checks that the windows in the responses are those of the policy, and were open at the time. Otherwise a cluster
// could admit any number of requests, by naming a new window for each.
func (x *Case) checkWindowEnds(t *testedPolicy, b Bound, requests []*request, p *problems) {
	for _, r := range requests {
		end, ok := t.windowOf(b, r)
		mayBeExtended := slices.ContainsFunc(x.blackBox.steps, func(step *history.Op) bool {
			return r.Received.Sub(step.At).Abs() < longestExtension && end <= step.Reply.Clock+toMillis(longestExtension)
		})
		if !r.Allowed || !ok || mayBeExtended {
			continue
		}
		window := b.Cadence.At(end - 1)
		wasOpen := window.Start <= r.latest && r.earliest-toMillis(homeLag) < end
		if window.End != end || !wasOpen && x.isUndisturbed(t, r) {
			p.add(r.place(), "%s: a request was admitted between %d and %d in a window that ends at %d, "+
				"which the policy does not have then", t.Name, r.earliest, r.latest, end)
			return
		}
	}
}

// checkFixedWindows checks G1 for the requests of one count.
func (t *testedPolicy) checkFixedWindows(b Bound, requests []*request, p *problems) {
	sums, exceeded := make(map[clock.Millis]int64), make(map[clock.Millis]*request)
	var ends []clock.Millis
	for _, r := range requests {
		end, ok := t.windowOf(b, r)
		if !ok {
			continue
		}
		sums[end] += t.unitsUnder(b, r)
		if exceeded[end] == nil && sums[end] > int64(b.Limit)+t.overdraft(t.streams[0].Cost) {
			exceeded[end], ends = r, append(ends, end)
		}
	}
	for _, end := range ends {
		p.add(exceeded[end].place(), "%s: %d units were admitted in the window that ends at %d, and the limit is %.0f",
			t.Name, sums[end], end, b.Limit)
	}
}

// earlyCharge is how long before its turn a request may be charged under a leaky bucket.
const earlyCharge = 50 * time.Millisecond

// checkRate checks G9 for the requests of one key, with the arithmetic of centralLimiter.
func (t *testedPolicy) checkRate(b Bound, requests []*request, p *problems) {
	if len(requests) == 0 {
		return
	}
	rate, cost, early := b.Params, requests[0].stream.Cost, clock.Millis(0)
	switch {
	case rate.Name == strategy.Leaky: // Evenly spaced turns are what a bucket admits that has room for one request.
		rate.Name, rate.Burst, early = strategy.TokenBucket, float64(cost), toMillis(earlyCharge)
	case rate.HasBurst():
		rate.Burst += float64(t.overdraft(cost))
	default:
		rate.Limit += float64(t.overdraft(cost))
	}
	var placed []placedAdmission
	for _, r := range requests {
		earliest, latest := int64(r.earliest)*clock.NanosPerMilli, int64(r.latest+early)*clock.NanosPerMilli
		placed = append(placed, placedAdmission{earliest, latest, cost, r.Received})
	}
	slices.SortStableFunc(placed, func(a, b placedAdmission) int { return cmp.Compare(a.earliest, b.earliest) })
	if denied := firstDenied(rate, placed); denied != nil {
		at := Problem{At: denied.at, Budget: requests[0].place().Budget}
		p.add(at, "%s: more units were admitted than one central limiter admits under %s, whichever instants the admissions had",
			t.Name, b.Name)
	}
}

// checkInFlight checks G4 for the requests of one key.
func (t *testedPolicy) checkInFlight(requests []*request, p *problems) {
	var holds []*history.SlotHold
	for _, r := range requests {
		switch {
		case !r.Allowed: // An admission would have lasted this long.
			holds = append(holds, &history.SlotHold{First: r.Received, Last: r.Received.Add(r.stream.Hold)})
		case r.HeldFrom != 0:
			holds = append(holds, &history.SlotHold{First: r.HeldFrom, Last: r.HeldUntil})
		}
	}
	most, at := maxOverlap(holds)
	if units := int64(most) * t.streams[0].Cost; units > int64(t.Concurrency.MaxLimit) {
		p.add(Problem{At: at, Budget: requests[0].place().Budget}, "%s: %d units were in flight at once, as their holders saw it, "+
			"and the limit is %d", t.Name, units, t.Concurrency.MaxLimit)
	}
}
