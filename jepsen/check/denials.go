package check

import (
	"cmp"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// G8 is checked as a chain. The oracle justifies the reason of each denial in the log by the credits
// that holders have reported as used (oracle.checkReason), and I1 checks that no edge has reported more
// than it admitted. P1 checks that callers received the decisions of the log. This file checks that every
// other denial, which an edge or a node gave by itself, repeats a recent denial of the log.

// denialLifetime is how long an edge or a node may repeat a denial.
const denialLifetime = time.Second

// A loggedDenial is a denial in the log of any cluster.
type loggedDenial struct {
	strategy.Decision
	at   history.Time
	cost escrow.Credits
	// anyCost is true if the denial does not depend on the cost, as with a token budget.
	anyCost bool
}

// covers reports whether d may be the source of a denial that a client received. cutOff is true if the
// client may have lost its cluster. It then repeats a denial with the reason LIMIT until the retry time.
func (d *loggedDenial) covers(c *history.Denied, skew time.Duration, cutOff bool) bool {
	lifetime := time.Duration(d.RetryAfter) * time.Millisecond
	switch {
	case d.Reason == strategy.ReasonBlocked: // An edge repeats a block until its end whenever it gets no decision.
		lifetime = cmp.Or(lifetime, 24*time.Hour)
	case d.Reason == strategy.ReasonTooLarge:
		lifetime = denialLifetime
	case d.Reason != strategy.ReasonLimit || !cutOff:
		lifetime = min(lifetime, denialLifetime)
	}
	// The client measures the lifetime with its own clock, which a run slows by at most 30 %.
	lifetime += lifetime / 2
	return d.Reason.String() == c.Reason && (d.anyCost || d.Reason == strategy.ReasonBlocked || c.Cost >= d.cost) &&
		d.at <= c.First.Add(history.BucketWidth+skew) && c.Began <= d.at.Add(lifetime+skew)
}

// falseDenials checks G8.
func falseDenials(x *Case, p *problems) {
	p.take(x.Replayed.oracle.refused)
	clusters := x.clusters
	if len(clusters) == 0 {
		clusters = []*Case{x}
	}
	recovered := slices.ContainsFunc(clusters, func(c *Case) bool { return c.recoveries() > 0 || len(c.Replayed.Recoveries) > 0 })
	logged, reasons := make(map[history.Budget][]loggedDenial), make(map[string]int)
	for _, c := range clusters {
		c.eachLoggedDenial(func(b history.Budget, d loggedDenial, index uint64) {
			logged[b] = append(logged[b], d)
			reasons[d.Reason.String()]++
			if of := x.Replayed.Policies[b.Policy]; !mayDeny(&of, d.Reason, recovered, c != clusters[0]) {
				p.add(Problem{At: d.at, Index: index, Budget: b.String()}, "the reason %v cannot apply to this denial", d.Reason)
			}
		})
	}
	judged, skew := int64(0), placeWithin+x.Wall.MaxSkew()
	x.eachClientDenial(func(client string, c *history.Denial) {
		if c.Reason == strategy.ReasonTooLarge.String() && c.Cost > x.Replayed.Policies[c.Policy].Limit ||
			slices.ContainsFunc(clusters, func(of *Case) bool { return of.Replayed.hasGapIn(c.Began.Add(-2*denialLifetime), c.First) }) {
			return
		}
		if slices.ContainsFunc(clusters[1:], func(region *Case) bool { return region.mayDenyAsHome(client, c) }) {
			return
		}
		judged += c.Count
		isRepeat := func(cutOff bool) bool {
			return slices.ContainsFunc(logged[c.Budget], func(d loggedDenial) bool { return d.covers(&c.Denied, skew, cutOff) })
		}
		if !isRepeat(false) && !(x.mayBeCutOff(client, c.Began) && isRepeat(true)) {
			p.add(Problem{At: c.Began, Client: client, Budget: c.Budget.String()},
				"a cost of %d is denied with the reason %s, and the log has no recent denial of that reason and of at most that cost",
				c.Cost, c.Reason)
		}
	})
	for _, reason := range sortedKeys(reasons) {
		p.stat("denials in the log: "+reason, "%d", reasons[reason])
	}
	p.noteEvidence(len(logged))
	p.stat("denials at edges and nodes", "%d", judged)
	x.checkAnswers(p)
}

// mayDenyAsHome reports whether the region x may have denied a request of its own client because the request could not wait
// for the root. Such a denial has no entry. The node takes it from its replica, which may not know yet that the key has left.
func (x *Case) mayDenyAsHome(client string, c *history.Denial) bool {
	isOwnClient := false
	for _, own := range x.History {
		isOwnClient = isOwnClient || own.Client == client
	}
	if !isOwnClient || c.Reason != strategy.ReasonLeasedElsewhere.String() {
		return false
	}
	return slices.ContainsFunc(x.Replayed.oracle.homes.stays[c.Budget], func(s homeStay) bool {
		return s.from <= c.First && c.Began.Add(-denialLifetime) <= s.to
	})
}

// mayBeCutOff reports whether a fault or a failed operation of the client shortly before at may have
// made the client, or the node that it called, consider the cluster unreachable.
func (x *Case) mayBeCutOff(client string, at history.Time) bool {
	since := at.Add(-4 * time.Second)
	return slices.ContainsFunc(x.Faults, func(f Fault) bool { return f.From <= at && f.To >= since }) ||
		slices.ContainsFunc(x.History.Client(client).Ops, func(o history.Op) bool {
			return o.Kind == history.KindExchange && o.Outcome != history.OK && o.At <= at && o.Ended >= since
		})
}

// mayDeny reports whether a policy can deny a request for a reason. No workload reaches maxKeys.
func mayDeny(p *policy.Policy, reason strategy.Reason, recovered, inRegion bool) bool {
	switch reason {
	case strategy.ReasonLimit, strategy.ReasonTooLarge, strategy.ReasonBlocked: // The oracle checks these.
		return true
	case strategy.ReasonLeasedElsewhere:
		return p.Serves(policy.Lease) || p.Counter != "" // Another policy of the pool may be leased.
	case strategy.ReasonReserved: // Workloads reserve only under these policies.
		return refills(*p)
	case strategy.ReasonFairShare:
		return p.Kind == policy.FairShare
	case strategy.ReasonRecovering:
		return recovered
	case strategy.ReasonUnavailable: // A request that cannot wait until the root has begun the next window.
		return inRegion
	}
	return false
}

// eachLoggedDenial calls f for each denial of a check or a debit in the cluster's log, including the
// provisional denials of requests that wait for a recall.
func (x *Case) eachLoggedDenial(f func(b history.Budget, d loggedDenial, index uint64)) {
	for _, e := range x.Replayed.Public {
		for i, d := range e.result.Decisions {
			if d.Allowed {
				continue
			}
			switch c := e.cmd.(type) {
			case *loggedCheck:
				f(history.Budget{Policy: c.Policy, Key: c.Keys[i]}, loggedDenial{d, e.at, escrow.Credits(c.Cost), false}, e.index)
			case *loggedDebit:
				f(history.Budget{Policy: c.Policy, Key: c.Key}, loggedDenial{d, e.at, escrow.Credits(c.Tokens), true}, e.index)
			}
		}
	}
}

// eachClientDenial calls f for each denial that the SDK returned, and for each that a node gave without
// naming an entry. It leaves out the refusals of requests that nobody decided.
func (x *Case) eachClientDenial(f func(client string, d *history.Denial)) {
	undecided := []string{history.NoCredits, history.NoDecision, strategy.ReasonUnavailable.String(), strategy.ReasonOverloaded.String()}
	for _, c := range x.History {
		for i := range c.Denied {
			if !slices.Contains(undecided, c.Denied[i].Reason) {
				f(c.Client, &c.Denied[i])
			}
		}
	}
	for _, o := range x.ops {
		if o.Kind != history.KindPublic || o.Outcome != history.OK || !o.PublicReply.Local {
			continue
		}
		if d := o.PublicReply.Decisions[0]; !d.Allowed && !d.Reason.Undecided() {
			f(o.Client, &history.Denial{
				Budget: history.Budget{Policy: o.Public.Policy, Key: o.Public.Keys[0]},
				Denied: history.Denied{
					Reason: d.Reason.String(), Cost: escrow.Credits(o.Public.Amount), Count: 1, First: o.Ended, Began: o.At,
				},
			})
		}
	}
}

// hasGapIn reports whether entries that were not replayed may have been appended in [from, to].
func (s *ReplayedLog) hasGapIn(from, to history.Time) bool {
	for _, g := range append(slices.Clip(s.Bridged), s.Missing...) {
		i, _ := slices.BinarySearchFunc(s.Steps, g.From, func(step Step, index uint64) int { return int(int64(step.Index - index)) })
		if (i == 0 || s.Steps[i-1].At <= to.Add(history.BucketWidth)) && (i == len(s.Steps) || s.Steps[i].At >= from) {
			return true
		}
	}
	return false
}
