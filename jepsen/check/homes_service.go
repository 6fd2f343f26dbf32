package check

import (
	"slices"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/jepsen/history"
)

// A request can also be lost without a denial: it fails, times out, or gets the response of a fail mode. A slow
// machine does that too. So a request is owed an admission only while the clusters that it needs answer their
// direct clients promptly, and a run needs only the share Requirements.Served of the owed admissions.

const (
	// promptReply is the longest time that an exchange with a healthy cluster takes.
	promptReply = 150 * time.Millisecond
	// reconnectTime is how long a region may need to reach a root that is back.
	reconnectTime = 3 * time.Second
	// leastOwed is the number of owed admissions below which their share means nothing.
	leastOwed = 20
)

// A healthRecord has the exchanges of a cluster's direct clients, which need no other cluster.
type healthRecord []*history.Op

// healthRecords returns the record of each cluster.
func (x *Case) healthRecords() map[*Case]healthRecord {
	all := make(map[*Case]healthRecord)
	for _, cluster := range x.clusters {
		for _, c := range cluster.History {
			for i := range c.Ops {
				if c.Role == history.RoleDirect {
					all[cluster] = append(all[cluster], &c.Ops[i])
				}
			}
		}
	}
	return all
}

// isHealthy reports whether the cluster had exchanges between two instants, and has answered all of them promptly.
func (h healthRecord) isHealthy(from, to history.Time) bool {
	return h.repliesWithin(promptReply, from, to)
}

// repliesWithin is like isHealthy, for exchanges that may take up to longest.
func (h healthRecord) repliesWithin(longest time.Duration, from, to history.Time) (healthy bool) {
	for _, o := range h {
		if o.Ended < from.Add(-promptReply) || o.At.Add(-promptReply) > to {
			continue
		}
		if o.Outcome != history.OK || o.Ended.Sub(o.At) > longest {
			return false
		}
		healthy = true
	}
	return healthy
}

// userService checks that users who stay within half of their limits are admitted: by their home whatever
// happens to the root, and by the root whatever happens to their home.
func userService(x *Case, users map[history.Budget][]*userRequest, p *problems) {
	health := x.healthRecords()
	owed, admitted, atHome := make(map[string]int), make(map[string]int), 0
	for budget, requests := range users {
		requests = slices.DeleteFunc(slices.Clone(requests), func(r *userRequest) bool { return r.isUnseen })
		var home *Case // home is nil unless the key is certain to be at a home.
		for i, r := range requests {
			isLight, isAlone := x.describeDemand(budget, requests, i)
			if !isLight || !isAlone || x.isRecovering(r.sent, r.ended) {
				home = nil
			}
			group := ""
			switch {
			case !isLight || x.isRecovering(r.sent, r.ended) || !health[r.site].isHealthy(r.sent, r.ended):
			case home == r.site:
				group = "at home in "
			case x.areLinksUp(r) && health[x.clusters[0]].isHealthy(r.sent.Add(-reconnectTime), r.ended):
				group = "without a home in "
			}
			if group != "" {
				group += r.site.Name + ", " + x.phaseOf(r)
				owed[group]++
				// An admission by the root does not make up for a home that has lost its key.
				if r.Allowed && (home != r.site || r.decider == home) {
					admitted[group]++
				}
			}
			if r.isAtHome(x) {
				home = r.decider
				atHome++
			} else if r.decider != nil {
				home = nil
			}
		}
	}
	for _, group := range sortedKeys(owed) {
		p.noteEvidence(owed[group] / leastOwed)
		p.stat(group, "%d of %d admitted", admitted[group], owed[group])
		if owed[group] >= leastOwed && float64(admitted[group]) < x.Need.Served*float64(owed[group]) {
			p.add(Problem{}, "light users %s: %d of %d requests were admitted", group, admitted[group], owed[group])
		}
	}
	if atHome < x.Need.AtHome {
		p.addShortfall("homes decided %d requests, want at least %d", atHome, x.Need.AtHome)
	}
}

// describeDemand reports whether a user's recent requests, up to the end of the one with the index i, fit half
// of the limit, and whether the user has used only one site until then.
func (x *Case) describeDemand(budget history.Budget, requests []*userRequest, i int) (isLight, isAlone bool) {
	var units int64
	isAlone = true
	for _, r := range requests {
		if r.sent <= requests[i].ended && r.ended >= requests[i].sent.Add(-usageLifetime) {
			units += r.cost
		}
		// The recall for a request at another site may be delayed for any time.
		isAlone = isAlone && (r.sent > requests[i].ended || r.site == requests[i].site)
	}
	of := x.Replayed.Policies[budget.Policy]
	if refills(of) {
		return float64(2*units) <= of.Rate.Burst, isAlone
	}
	return 2*units <= int64(of.Limit), isAlone
}

// areLinksUp reports whether no fault of the network can have kept a request from the root.
func (x *Case) areLinksUp(r *userRequest) bool {
	return !slices.ContainsFunc(x.Faults, func(f Fault) bool {
		return strings.Contains(f.Nemesis, "wan-") && r.ended >= f.From && r.sent < f.end(x).Add(reconnectTime)
	})
}

// phaseOf names the fault during which a request was sent.
func (x *Case) phaseOf(r *userRequest) string {
	for _, f := range x.Faults {
		if f.From <= r.sent && r.sent <= f.To {
			return "during " + f.Nemesis
		}
	}
	if r.sent >= x.Phases.Healed {
		return "after the faults"
	}
	return "between faults"
}
