package check

import (
	"cmp"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// This file and homes_service.go check G11 for the keys of Meta.UserPolicies, which have fixed windows or
// are buckets, and never change. The decisions are those that the clients have received. The logs add which
// cluster has decided, under which delegation and at which time, and what became of unanswered requests.

// A userRequest is one check of an ordinary user, or a charge whose response no client has received.
type userRequest struct {
	strategy.Decision
	cost        int64
	sent, ended history.Time
	// site is the cluster to which the request was sent, and decider the one that has decided it, or nil.
	site, decider *Case
	// isUnseen is true for a charge that only a log knows. It explains denials, but has admitted nothing.
	isUnseen bool
	// effect is nil if the request has no decision, or has one in a gap of a log.
	effect *publicEffect
}

// isAtHome reports whether a region has decided the request as the home of its key.
func (r *userRequest) isAtHome(x *Case) bool {
	return r.effect != nil && r.effect.delegation != 0 && r.decider != x.clusters[0]
}

// userRequests returns the requests of each ordinary user, in the order in which they were sent.
func (x *Case) userRequests() map[history.Budget][]*userRequest {
	all, byOp := make(map[history.Budget][]*userRequest), make(map[*history.Op]*userRequest)
	for _, c := range x.clusters {
		for _, o := range c.ops {
			if o.Kind != history.KindPublic || !slices.Contains(x.UserPolicies, o.Public.Policy) {
				continue
			}
			budget, e := history.Budget{Policy: o.Public.Policy, Key: o.Public.Keys[0]}, c.public.effectOf[o]
			if byOp[o] == nil {
				byOp[o] = &userRequest{cost: o.Public.Amount, sent: o.At, ended: o.Ended, site: x.siteOf(o.Client)}
				all[budget] = append(all[budget], byOp[o])
			}
			switch r := byOp[o]; {
			case o.Outcome == history.OK && !o.PublicReply.Decisions[0].Reason.Undecided():
				r.Decision, r.decider, r.effect = o.PublicReply.Decisions[0], c, e
			case e != nil && e.result.Decisions[0].Allowed:
				unseen := *r
				unseen.Decision, unseen.decider, unseen.effect, unseen.isUnseen = e.result.Decisions[0], c, e, true
				unseen.sent = e.at.Add(-placeWithin - x.Wall.MaxSkew())
				all[budget] = append(all[budget], &unseen)
			}
		}
	}
	for _, requests := range all {
		slices.SortStableFunc(requests, func(a, b *userRequest) int { return cmp.Compare(a.sent, b.sent) })
	}
	return all
}

func sortedUsers(users map[history.Budget][]*userRequest) []history.Budget {
	return slices.SortedFunc(maps.Keys(users), func(a, b history.Budget) int { return cmp.Compare(a.String(), b.String()) })
}

// withUsers makes a checker of a function that judges the requests of ordinary users.
func withUsers(check func(*Case, map[history.Budget][]*userRequest, *problems)) func(*Case, *problems) {
	return func(x *Case, p *problems) {
		if len(x.UserPolicies) > 0 {
			check(x, x.userRequests(), p)
		}
	}
}

// userLimits checks that no user was admitted too much. A limit holds on the root's clock, which a home
// follows with a varying lag, so buckets are judged on that clock and not in real time.
func userLimits(x *Case, users map[history.Budget][]*userRequest, p *problems) {
	var atHome []*publicEffect
	admitted := 0
	for _, budget := range sortedUsers(users) {
		of, windows := x.Replayed.Policies[budget.Policy], make(map[int64]int64)
		var placed []placedAdmission
		for _, r := range users[budget] {
			if !r.Allowed || r.isUnseen {
				continue
			}
			admitted++
			if r.isAtHome(x) {
				atHome = append(atHome, r.effect)
			}
			windows[r.ResetAt] += r.cost
			if !refills(of) && windows[r.ResetAt] > int64(of.Limit) {
				p.add(Problem{At: r.ended, Budget: budget.String()}, "%d units were admitted in the window to %d, and the limit is %d",
					windows[r.ResetAt], r.ResetAt, of.Limit)
			}
			// An escrow has no time on the root's clock, and centralLimiter judges those of other keys.
			if e := r.effect; r.isAtHome(x) || e != nil && r.decider == x.clusters[0] {
				earliest, latest := int64(e.keyEarliest)*clock.NanosPerMilli, int64(e.keyLatest+clock.Resolution)*clock.NanosPerMilli
				placed = append(placed, placedAdmission{earliest, latest, r.cost, r.ended})
			}
		}
		slices.SortStableFunc(placed, func(a, b placedAdmission) int { return cmp.Compare(a.earliest, b.earliest) })
		if denied := firstDenied(of.Rate, placed); denied != nil {
			p.add(Problem{At: denied.at, Budget: budget.String()}, "a central limiter with %+v denies an admission of %d units",
				of.Rate, denied.units)
		}
	}
	x.checkHomeTimes(atHome, p)
	p.noteEvidence(admitted)
	p.stat("users", "%d", len(users))
	p.stat("requests admitted", "%d, %d of them at home", admitted, len(atHome))
}

// checkHomeTimes checks that no home has decided at a time that the root's clock could not have reached,
// even if it had never stood still.
func (x *Case) checkHomeTimes(atHome []*publicEffect, p *problems) {
	slices.SortFunc(atHome, func(a, b *publicEffect) int { return cmp.Compare(a.at, b.at) })
	rate, steps, slack := float64(x.fastestClock().rate)/1e12, x.Replayed.Steps, placeWithin+x.Wall.MaxSkew()
	elapsed := func(t history.Time) clock.Millis { return clock.Millis(rate * float64(t) / clock.NanosPerMilli) }
	var offset clock.Millis // the largest difference so far between the root's clock and elapsed
	for _, e := range atHome {
		for ; len(steps) > 0 && steps[0].At <= e.at.Add(slack); steps = steps[1:] {
			offset = max(offset, steps[0].Now+steps[0].Jump-elapsed(steps[0].At))
		}
		if most := offset + elapsed(e.at.Add(slack)) + 3*clock.Resolution; e.keyEarliest > most && !x.Replayed.hasGapIn(0, e.at) {
			p.add(Problem{At: e.at}, "a home has decided at %d, when the root's clock was at most %d", e.keyEarliest, most)
		}
	}
}

// userDenials checks that each denial of a user has a cause: LIMIT in the usage at all sites, and
// LEASED_ELSEWHERE in the half of the side that has denied.
func userDenials(x *Case, users map[history.Budget][]*userRequest, p *problems) {
	judged, leased := make(map[string]int), x.leasedSince()
	for _, budget := range sortedUsers(users) {
		of := x.Replayed.Policies[budget.Policy]
		for _, r := range users[budget] {
			hasGap := func(c *Case) bool { return c.Replayed.hasGapIn(r.sent.Add(-usageLifetime), r.ended) }
			since, wasLeased := leased[budget] // The denials of a leased key are the subject of G8.
			if r.effect == nil || r.Allowed || x.isRecovering(r.sent, r.ended) || wasLeased && since <= r.ended ||
				slices.ContainsFunc(x.clusters, hasGap) {
				continue
			}
			judged[r.Reason.String()+" by "+r.decider.Name]++
			at := Problem{At: r.sent, Budget: budget.String()}
			switch need, limit := unitsNeeded(&of, users[budget], r); {
			case need <= limit:
				p.add(at, "%s has denied a cost of %d with the reason %v, although it needed at most %.1f of %.0f units",
					r.decider.Name, r.cost, r.Reason, need, limit)
			case r.Reason != strategy.ReasonLimit && !refills(of) && x.Need.PromptAnswers && r.ended < x.Phases.Faults:
				p.add(at, "%s has denied a request with the reason %v, although no fault had been injected", r.decider.Name, r.Reason)
			}
		}
	}
	for _, kind := range sortedKeys(judged) {
		p.noteEvidence(judged[kind])
		p.stat(kind, "%d", judged[kind])
	}
}

// leasedSince returns when the root first had a holder of each key.
func (x *Case) leasedSince() map[history.Budget]history.Time {
	since := make(map[history.Budget]history.Time)
	for _, w := range x.Replayed.Windows {
		if len(w.Holders) > 0 {
			since[w.Budget] = min(cmp.Or(since[w.Budget], w.Opened), w.Opened)
		}
	}
	return since
}

// unitsNeeded returns an upper bound on the units that the denied request and the user's earlier admissions
// take of the limit. With the reason LEASED_ELSEWHERE, these are the units of a half, in which costs count twice.
func unitsNeeded(p *policy.Policy, requests []*userRequest, denied *userRequest) (need, limit float64) {
	ofHalf, now := denied.Reason == strategy.ReasonLeasedElsewhere, denied.effect.keyEarliest
	var charges []allowedCheck
	for _, r := range requests {
		if r != denied && (!r.Allowed || r.effect == nil || r.sent > denied.ended || !refills(*p) && r.ResetAt != denied.ResetAt) {
			continue
		}
		a, b := r.effect.delegation, denied.effect.delegation
		weight := 1.0
		switch {
		case ofHalf && a == b && a != 0 && a != unknownDelegation && r.decider != denied.decider:
			weight = 0
		case ofHalf && (a == b || max(a, b) == unknownDelegation):
			weight = 2
		case refills(*p) && r != denied:
			// A return can postpone the refill of a bucket, but not beyond that of its halves.
			weight = 2
		}
		charges = append(charges, allowedCheck{now: min(r.effect.keyLatest, now), units: weight * float64(r.cost)})
	}
	slices.SortFunc(charges, func(a, b allowedCheck) int { return cmp.Compare(a.now, b.now) })
	for i, c := range charges {
		if i > 0 && refills(*p) {
			need = max(0, need-p.Rate.Limit/p.Rate.Period*float64(c.now-charges[i-1].now))
		}
		need += c.units
	}
	if refills(*p) {
		return need + 1, p.Rate.Burst // A return rounds the usage up to a whole unit.
	}
	return need, float64(p.Limit)
}

const (
	// usageLifetime is the time after which an admission no longer counts under any policy of ordinary users.
	usageLifetime = 4 * time.Second
	// recoveryAftermath is for how long after a recovery users may be denied. The regions and the root must meet
	// again, and then the usage that the root assumes for each key must expire.
	recoveryAftermath = 6*time.Second + usageLifetime
)

// isRecovering reports whether the recovery of any cluster may have affected a request.
func (x *Case) isRecovering(sent, ended history.Time) bool {
	return slices.ContainsFunc(x.Faults, func(f Fault) bool {
		return strings.Contains(f.Nemesis, "recover-") && ended >= f.From && sent < f.end(x).Add(recoveryAftermath)
	})
}
