package check

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/policy"
)

// This file checks G12 for the requests of visitors, whose policies have fixed windows and a fallback, and never
// change. It relies on what the clients have received, and on the times of the faults.

const (
	// noticeTime is how long a region with a leader may need to record the loss of its parent.
	noticeTime = 4500 * time.Millisecond
	// linkRecoveryTime is how long after a fault a region may still consider its parent lost.
	linkRecoveryTime = 2 * reconnectTime
	// stalledReply is the shortest duration of an exchange that shows that a cluster may have been too slow to keep its link. A
	// region declares its parent unreachable after 2 s without a reply.
	stalledReply = 450 * time.Millisecond
)

// A visit is a request of a visitor, with the cluster to which it was sent.
type visit struct {
	*history.Visit
	site *Case
}

// withVisits makes a checker of a function that judges the requests of each visitor, in the order in which they were sent.
func withVisits(check func(*Case, [][]visit, *problems)) func(*Case, *problems) {
	return func(x *Case, p *problems) {
		byKey := make(map[string][]visit)
		for _, c := range x.History {
			for i := range c.Visits {
				v := visit{&c.Visits[i], x.siteOf(c.Client)}
				byKey[v.budget()] = append(byKey[v.budget()], v)
			}
		}
		var visitors [][]visit
		for _, key := range slices.Sorted(maps.Keys(byKey)) {
			slices.SortStableFunc(byKey[key], func(a, b visit) int { return cmp.Compare(a.Sent, b.Sent) })
			visitors = append(visitors, byKey[key])
		}
		if len(visitors)+x.Need.Fallbacks > 0 {
			check(x, visitors, p)
		}
	}
}

func (v visit) budget() string { return history.Budget{Policy: v.Policy, Key: v.Key}.String() }

func (v visit) place() Problem { return Problem{At: v.Ended, Budget: v.budget()} }

// fallbackLimits checks that no visitor was admitted too much: at all sites together under the policy, and in each
// region under the fallback.
func fallbackLimits(x *Case, visitors [][]visit, p *problems) {
	admitted, denied := make(map[string]int), make(map[string]int) // by a fallback, for each way of asking
	for _, visits := range visitors {
		of := x.Replayed.Policies[visits[0].Policy]
		var ordinary []visit
		inRegion := make(map[*Case][]visit)
		for _, v := range visits {
			switch d := &v.Decision; {
			case d.Allowed && d.Fallback:
				inRegion[v.site] = append(inRegion[v.site], v)
				admitted[describeWay(v.Kind, v.ViaSDK)]++
			case d.Allowed:
				ordinary = append(ordinary, v)
			case d.Fallback:
				denied[describeWay(v.Kind, v.ViaSDK)]++
			}
		}
		checkWindowsOfVisits("the policy", &of, ordinary, p)
		for _, site := range x.clusters {
			if len(inRegion[site]) > 0 {
				site.checkFallbackOfVisits(of.Fallback, inRegion[site], p)
			}
		}
	}
	for _, kind := range []history.VisitKind{history.VisitCheck, history.VisitDebit, history.VisitReserve} {
		for _, way := range []string{describeWay(kind, false), describeWay(kind, true)} {
			p.noteEvidence(admitted[way])
			p.stat(way, "fallbacks admitted %d and denied %d", admitted[way], denied[way])
			if min(admitted[way], denied[way]) < x.Need.Fallbacks {
				p.addShortfall("fallbacks admitted %d and denied %d %s, want at least %d of each",
					admitted[way], denied[way], way, x.Need.Fallbacks)
			}
		}
	}
}

func describeWay(kind history.VisitKind, viaSDK bool) string {
	if viaSDK {
		return fmt.Sprintf("%ss through the SDK", kind)
	}
	return fmt.Sprintf("%ss through gRPC", kind)
}

// checkWindowsOfVisits checks the admissions of one key against a limit with fixed windows. It returns the most units
// that such a window can admit, which exceeds the limit if a debit may cross it.
func checkWindowsOfVisits(name string, limit *policy.Policy, admitted []visit, p *problems) (most int64) {
	most = int64(limit.Limit)
	for _, v := range admitted {
		if v.Kind == history.VisitDebit {
			most = max(most, int64(limit.Limit)+v.Cost-1)
		}
	}
	windows := make(map[int64]int64)
	for _, v := range admitted {
		end := v.Decision.ResetAt
		windows[end] += v.Cost
		if windows[end] > most {
			p.add(v.place(), "%s has admitted %d units in the window to %d, and its limit is %d", name, windows[end], end, limit.Limit)
		}
	}
	return most
}

// checkFallbackOfVisits checks what the fallback of the region x has admitted of one key.
func (x *Case) checkFallbackOfVisits(fallback *policy.Policy, admitted []visit, p *problems) {
	name, fastest := "the fallback of "+x.Name, x.fastestClock()
	var placed []placedAdmission
	for _, v := range admitted {
		placed = append(placed, fastest.place(v.Sent, v.Ended, v.Cost))
	}
	excess := firstDenied(fallback.Rate, placed)
	if !refills(*fallback) {
		// Whichever windows the decisions name, a span of one period overlaps at most two.
		most := checkWindowsOfVisits(name, fallback, admitted, p)
		excess = exceedsWindow(placed, 2*most, int64(fallback.Cadence.Period)*clock.NanosPerMilli)
	}
	if excess != nil {
		p.add(Problem{At: excess.at, Budget: admitted[0].budget()}, "%s has admitted %d units that its rate has no room for",
			name, excess.units)
	}
}

// fallbackUse checks that fallbacks decide only in regions whose link to the root may be down.
func fallbackUse(x *Case, visitors [][]visit, p *problems) {
	health, judged := x.healthRecords(), 0
	for _, v := range slices.Concat(visitors...) {
		isInRegion := v.site != x.clusters[0]
		if isInRegion && !x.isLinkHealthy(v, health) {
			continue
		}
		if isInRegion && v.Error == "" {
			judged++
		}
		if v.Decision.Fallback {
			p.add(v.place(), "a fallback has decided a %s in %s, which was not cut off from the root", v.Kind, v.site.Name)
		}
	}
	p.noteEvidence(judged)
	p.stat("decisions in regions with a healthy link", "%d", judged)
	if judged < x.Need.Fallbacks {
		p.addShortfall("regions with a healthy link decided %d requests, want at least %d", judged, x.Need.Fallbacks)
	}
}

// isLinkHealthy reports whether neither a fault nor a slow machine can have made the site of v give its parent up.
func (x *Case) isLinkHealthy(v visit, health map[*Case]healthRecord) bool {
	from := v.Sent.Add(-linkRecoveryTime)
	isInOtherRegion := func(target string) bool { return x.siteOf(target) != v.site && x.siteOf(target) != x.clusters[0] }
	mayAffectLink := func(f Fault) bool {
		sparesSite := len(f.Targets) > 0 && len(slices.DeleteFunc(slices.Clone(f.Targets), isInOtherRegion)) == 0
		return !sparesSite && f.From <= v.Ended && f.end(x) > from
	}
	return !slices.ContainsFunc(x.Faults, mayAffectLink) &&
		health[v.site].repliesWithin(stalledReply, from, v.Ended) && health[x.clusters[0]].repliesWithin(stalledReply, from, v.Ended)
}

// fallbackService checks that visitors whose requests all fit the fallback are served in a region: while its link is
// healthy, and once a cut has lasted long enough. As in userService, a run needs only a share of the owed admissions.
func fallbackService(x *Case, visitors [][]visit, p *problems) {
	health, inCuts := x.healthRecords(), 0
	marked := slices.DeleteFunc(slices.Concat(visitors...), func(v visit) bool { return !v.Decision.Fallback })
	owed, served := make(map[string]int), make(map[string]int)
	for _, visits := range visitors {
		if !fitsAtOnce(x.Replayed.Policies[visits[0].Policy].Fallback, visits) {
			continue
		}
		for _, v := range visits {
			if v.Decision.Fallback && !v.Decision.Allowed {
				p.add(v.place(), "the fallback of %s has denied a %s, although all requests of the key fit", v.site.Name, v.Kind)
			}
			if v.site == x.clusters[0] || x.isRecovering(v.Sent, v.Ended) || !health[v.site].isHealthy(v.Sent, v.Ended) {
				continue
			}
			var when string
			// A region that has just started may not know the policies yet.
			isRootReady := v.Sent > x.Phases.Warm.Add(reconnectTime) && health[x.clusters[0]].isHealthy(v.Sent, v.Ended)
			if cut := x.noticedCut(v, health[v.site], marked); cut != nil {
				when = "during " + cut.Nemesis
				inCuts++
			} else if isRootReady && x.isLinkHealthy(v, health) {
				when = "with a healthy link"
			} else {
				continue
			}
			group := describeWay(v.Kind, v.ViaSDK) + " " + when
			for _, group := range []string{group, "requests in " + v.site.Name + " " + when} {
				owed[group]++
				if v.Decision.Allowed && v.Error == "" {
					served[group]++
				}
			}
		}
	}
	for _, group := range sortedKeys(owed) {
		p.noteEvidence(owed[group] / leastOwed)
		p.stat(group, "%d of %d served", served[group], owed[group])
		if owed[group] >= leastOwed && float64(served[group]) < x.Need.Served*float64(owed[group]) {
			p.add(Problem{}, "light visitors were served in %d of %d %s", served[group], owed[group], group)
		}
	}
	if x.Need.Fallbacks > 0 && inCuts < 2*leastOwed {
		p.addShortfall("regions that were cut off owed %d admissions, want at least %d", inCuts, 2*leastOwed)
	}
}

// fitsAtOnce reports whether a fallback would admit all the requests of a visitor in one instant.
func fitsAtOnce(fallback *policy.Policy, visits []visit) bool {
	var units int64
	for _, v := range visits {
		units += v.Estimate
	}
	return units <= int64(fallback.MostUnitsAtOnce())
}

// completeCuts are the nemeses during which the regions that they hit get no reply from the root.
var completeCuts = []string{"wan-cut", "wan-mute", "wan-deaf", "wan-root", "wan-long", "outage-root"}

// noticedCut returns the fault that has cut the site of v off for all of v, and of which the site must know, or nil. The site
// must know if it has worked for noticeTime, when the cut began or just before v, or if a fallback has already decided there
// during the cut. marked has all requests that fallbacks have decided.
func (x *Case) noticedCut(v visit, health healthRecord, marked []visit) *Fault {
	for i := range x.Faults {
		f := &x.Faults[i]
		isCut := slices.ContainsFunc(strings.Split(f.Nemesis, "+"), func(name string) bool { return slices.Contains(completeCuts, name) })
		hitsSite := f.Nemesis == "outage-root" || slices.ContainsFunc(f.Targets, v.site.has)
		if !isCut || !hitsSite || v.Sent < f.From.Add(noticeTime) || v.Ended > f.To {
			continue
		}
		workedFrom := func(t history.Time) bool { return health.repliesWithin(stalledReply, t, t.Add(noticeTime)) }
		// A decision from the beginning of the fault may belong to an earlier cut.
		isProof := func(m visit) bool { return m.site == v.site && m.Sent > f.From.Add(time.Second) && m.Ended < v.Sent }
		if workedFrom(f.From) || workedFrom(v.Sent.Add(-noticeTime)) || slices.ContainsFunc(marked, isProof) {
			return f
		}
	}
	return nil
}
