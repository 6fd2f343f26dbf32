package check

import (
	"slices"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A service compares the units that were admitted with those that should have been.
type service struct {
	admitted, expected int64
	requests           int
	// unknown is the number of units that are not expected because requests with an unknown outcome may have used them.
	unknown int64
}

// add counts a request, which should have been admitted if isExpected is true. What a fallback admits does not count as served.
func (s *service) add(r *request, isExpected bool) {
	s.requests++
	if r.isCounted() {
		s.admitted += r.stream.Cost
	}
	if isExpected {
		s.expected += r.stream.Cost
	}
}

// minServiceRequests is the number of requests from which on the share that was served is judged.
const minServiceRequests = 5

// judge reports the share that was served, and a problem if more than one unit is missing to reach the share least.
func (s service) judge(name string, least float64, p *problems) {
	if s.requests < minServiceRequests || s.expected == 0 {
		p.stat(name, "%s", NotExercised)
		return
	}
	p.noteEvidence(s.requests)
	p.stat(name, "%s", percent(min(s.admitted, s.expected), s.expected))
	if s.unknown > 0 {
		p.stat(name+", assumed charged", "%d units of requests with an unknown outcome", s.unknown)
	}
	if float64(s.admitted+1) < least*float64(s.expected) {
		p.add(Problem{}, "%s: %d of %d units were admitted, want at least %.0f %%", name, s.admitted, s.expected, 100*least)
	}
}

// concurrencyShare scales the share that must be served under a concurrency limit. Each process gets its own part of such a limit, and
// may refuse a request while another process has room.
const concurrencyShare = 0.5

// servedShare checks that the limits did not admit too little.
func servedShare(x *Case, p *problems) {
	for _, t := range x.blackBox.policies {
		if rejected := filter(t.requests, func(r *request) bool { return r.IsRejected && x.isUndisturbed(t, r) }); len(rejected) > 0 {
			first := rejected[0]
			p.add(first.place(), "%s: %d requests were rejected, the first through %s: %s",
				t.Name, len(rejected), first.client.Role, first.Reason)
		}
		least := x.Need.Served
		if t.Kind == policy.Concurrency {
			least *= concurrencyShare
		}
		var undisturbed, disturbed service
		for _, r := range t.requests {
			switch {
			case r.stream.IsAbove || t.isAdaptive():
			case !x.isUndisturbed(t, r):
				disturbed.add(r, true)
			case x.isJudged(r):
				undisturbed.add(r, true)
			}
		}
		above, when := x.serviceAboveLimit(t)
		above.judge(t.Name+", above the limit"+when, least, p)
		undisturbed.judge(t.Name+", below the limit", least, p)
		if len(x.Faults) > 0 && disturbed.expected > 0 {
			p.stat(t.Name+", below the limit, in faults", "%s", percent(disturbed.admitted, disturbed.expected))
		}
	}
	x.checkClientsGetDecisions(p)
}

// isAdaptive reports whether the policy is a concurrency limit whose value the clients do not know.
func (t *testedPolicy) isAdaptive() bool { return t.Concurrency.MinLimit != t.Concurrency.MaxLimit }

// isJudged reports whether r counts in a share that was served.
func (x *Case) isJudged(r *request) bool { return r.Outcome == history.OK || !x.Need.MayTimeOut }

// serviceAboveLimit compares what the streams above the limit were admitted with what one central limiter admits. For the requests that
// are left out, that limiter is charged whatever the cluster may have charged. when says if only a part of the run is compared.
func (x *Case) serviceAboveLimit(t *testedPolicy) (s service, when string) {
	// blockFor denies on purpose, and the verdict on balances covers the requests of a key with top-ups.
	if t.BlockFor > 0 || t.streams[0].Balance != "" || t.isAdaptive() {
		return s, ""
	}
	isCompared, when := x.comparedRequests(t)
	central, paused := t.newCentralLimiter(), x.pausesOf(t)
	for _, r := range t.requests {
		switch {
		case !r.stream.IsAbove && t.Kind != policy.FairShare:
		case r.stream.IsAbove && isCompared(r):
			s.add(r, !slices.ContainsFunc(paused, func(p pause) bool { return p.from <= r.earliest && r.earliest < p.to }) && central(r))
		case r.isCounted():
			central(r)
		case r.Outcome == history.Info && central(r):
			s.unknown += r.stream.Cost
		}
	}
	return s, when
}

// comparedRequests returns which requests above a limit no fault can have deprived of their units.
func (x *Case) comparedRequests(t *testedPolicy) (isCompared func(*request) bool, when string) {
	longest, losesLittle := time.Duration(0), t.Leasing.Batch == 0
	for _, b := range t.bounds() {
		longest = max(longest, b.Length())
		losesLittle = losesLittle && b.hasFixedWindows() && b.Length() >= time.Hour // By G1, a crash loses at most 1 % of such a window.
	}
	switch {
	case t.Kind == policy.FairShare: // Within a window, it holds units back for other tenants.
		inWholeWindow := make(map[*request]bool)
		for _, r := range slices.Concat(x.wholeWindows(t)...) {
			inWholeWindow[r] = true
		}
		return func(r *request) bool { return inWholeWindow[r] }, ""
	case longest <= recoveryGrace:
		return func(r *request) bool { return x.isUndisturbed(t, r) && x.isJudged(r) }, ""
	case len(x.Faults) == 0 || losesLittle || !t.GrantsLeases():
		return func(r *request) bool { return r.isCounted() || r.isDenied() }, ""
	}
	// The credits of a crashed edge are lost for the rest of the period.
	return func(r *request) bool { return r.Outcome == history.OK && r.Received < x.Faults[0].From }, ", until the first fault"
}

// newCentralLimiter returns a function that decides requests under the policy, as one limiter without latency does. It must be called
// in the order in which the requests were sent.
func (t *testedPolicy) newCentralLimiter() func(*request) bool {
	if t.Kind == policy.Concurrency {
		var ends []history.Time
		return func(r *request) bool {
			ends = slices.DeleteFunc(ends, func(end history.Time) bool { return end <= r.Sent })
			if int64(len(ends)+1)*r.stream.Cost > int64(t.Concurrency.MaxLimit) {
				return false
			}
			ends = append(ends, r.Sent.Add(r.stream.Hold))
			return true
		}
	}
	var strategies []strategy.Strategy
	for _, b := range t.bounds() {
		b.MaxDelay = min(b.MaxDelay, float64(t.streams[0].Wait.Milliseconds()))
		s, err := strategy.New(b.Params)
		if err != nil { // Only a limit of 0 has no strategy.
			return func(*request) bool { return false }
		}
		strategies = append(strategies, s)
	}
	states, now := make([]strategy.State, len(strategies)), clock.Millis(0)
	return func(r *request) bool {
		now = max(now, r.earliest)
		for i, s := range strategies {
			if !s.Test(&states[i], int64(now), float64(r.stream.Cost)).Allowed {
				return false
			}
		}
		for i, s := range strategies {
			s.Check(&states[i], int64(now), float64(r.stream.Cost))
		}
		return true
	}
}

// checkClientsGetDecisions checks that no client, and so no site and no way of calling, stays without decisions after the faults.
func (x *Case) checkClientsGetDecisions(p *problems) {
	for _, c := range x.History {
		var undecided []history.Request
		hasDecision := false
		for _, r := range c.Requests {
			switch {
			case r.Sent < x.Phases.Healed.Add(recoveryGrace):
			case r.Outcome == history.OK:
				hasDecision = true
			default:
				undecided = append(undecided, r)
			}
		}
		if !hasDecision && len(undecided) >= minRequestsAfterFaults {
			p.add(Problem{At: x.Phases.Healed, Client: c.Client}, "%s (%s) got no decision for its %d requests after the faults: %s",
				c.Client, c.Role, len(undecided), undecided[0].Reason)
		}
	}
}

// DestroySite is the name of the nemesis that destroys the site of the root's leader.
const DestroySite = "site-destroy-leader"

// siteGrace is how long after the loss of a site the other regions must serve again.
const siteGrace = 4 * time.Second

// siteLoss checks the service of the surviving regions while a site is lost. It leaves out concurrency limits, of which the lost site
// keeps its part for six heartbeats.
func siteLoss(x *Case, p *problems) {
	bySite := make([]service, len(x.Sites()))
	for _, f := range x.Faults {
		if !strings.Contains(f.Nemesis, DestroySite) {
			continue
		}
		// A client that is restarted has the name of its host, a dot and a number.
		isLost := func(client string) bool {
			host, _, _ := strings.Cut(client, ".")
			return slices.Contains(f.Targets, host)
		}
		for _, t := range x.blackBox.policies {
			for _, r := range t.requests {
				isDuringLoss := r.Sent >= f.From.Add(siteGrace) && r.Sent < f.To
				if isDuringLoss && !isLost(r.client.Client) && t.Kind != policy.Concurrency && !r.stream.IsAbove {
					bySite[x.siteIndex(r.client.Client)].add(r, true)
				}
			}
		}
	}
	for i, region := range x.Regions {
		if s := bySite[i+1]; s.requests > 0 {
			s.judge(region.Name+", below the limits", x.Need.Served, p)
		}
	}
}
