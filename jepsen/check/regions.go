package check

import (
	"slices"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/policy"
)

// An admission is a number of units of one window that a client admitted, or that a response
// allowed it to use.
type admission struct {
	WindowID // Start is the window's number in all clusters; minus its end if no log tells the start
	units    escrow.Credits
	at       history.Time // it was decided then or later; 0 if that is not known
	client   string
	debit    bool // by a call, which may cross the budget
	atHome   bool // The key was delegated, so no escrow has paid.
}

// allAdmissions returns all that one cluster gave to clients of budgets with windows.
func (x *Case) allAdmissions() (all []admission) {
	for _, c := range x.History {
		for _, a := range c.Admitted {
			if refills(x.Replayed.Policies[a.Policy]) {
				continue
			}
			all = append(all, admission{
				WindowID: WindowID{Budget: a.Budget, Start: a.Window},
				units:    a.Units,
				at:       a.Last,
				client:   c.Client,
			})
		}
	}
	for _, o := range x.ops {
		isAnsweredCharge := o.Kind == history.KindPublic && o.Outcome == history.OK && o.Public.Method != history.Peek
		if !isAnsweredCharge || o.IsUndone {
			continue
		}
		if p := x.Replayed.Policies[o.Public.Policy]; !p.Serves(policy.Lease) || refills(p) {
			continue
		}
		add := func(key string, end clock.Millis, units escrow.Credits) {
			id := WindowID{Budget: history.Budget{Policy: o.Public.Policy, Key: key}}
			id.Start = x.Replayed.starts[windowEnd{id.Budget, end}]
			if id.Start == 0 {
				id.Start = -end
			}
			all = append(all, admission{id, units, o.At, o.Client, o.Public.Method == history.Debit, x.isDecidedAtHome(o, id.Budget)})
		}
		if o.PublicReply.Granted > 0 {
			add(o.Public.Keys[0], o.PublicReply.End, o.PublicReply.Granted)
		}
		for i, d := range o.PublicReply.Decisions {
			if d.Allowed {
				add(o.Public.Keys[i], clock.Millis(d.ResetAt), escrow.Credits(o.Public.Amount))
			}
		}
	}
	return all
}

// siteOf returns the cluster to which a client sends its calls.
func (x *Case) siteOf(client string) *Case {
	return x.clusters[max(0, slices.IndexFunc(x.clusters, func(r *Case) bool { return r.has(client) }))]
}

// regionLimits adds up what all clusters admitted, by the number of the window. Limits must not change in
// a run with regions.
func regionLimits(x *Case, p *problems) {
	type sum struct {
		units, crossing escrow.Credits
		last            history.Time
		by              map[string]escrow.Credits
	}
	sums := make(map[WindowID]*sum)
	for _, c := range x.clusters {
		for _, u := range c.allAdmissions() {
			if x.Replayed.Policies[u.Policy].Kind == policy.FairShare {
				u.Key = "" // tenants have one limit
			}
			if sums[u.WindowID] == nil {
				sums[u.WindowID] = &sum{by: make(map[string]escrow.Credits)}
			}
			s := sums[u.WindowID]
			s.units, s.last = s.units+u.units, max(s.last, u.at)
			s.by[x.siteOf(u.client).Name] += u.units
			if u.debit && c == x.clusters[0] {
				s.crossing = max(s.crossing, u.units-1)
			}
		}
	}
	shared, full := 0, 0
	for _, id := range sortedWindows(sums) {
		s, limit := sums[id], x.Replayed.Policies[id.Policy].Limit
		if s.units > limit+s.crossing {
			p.add(Problem{At: s.last, Budget: id.String()}, "%d units were admitted in window %d, its limit is %d: %v",
				s.units, id.Start, limit, s.by)
		}
		if len(s.by) == len(x.clusters) {
			shared++
		}
		if s.units >= limit {
			full++
		}
	}
	if shared < x.Need.Regional {
		p.addShortfall("all clusters admitted in %d windows, want at least %d", shared, x.Need.Regional)
	}
	p.noteEvidence(len(sums))
	p.stat("windows", "%d, %d of them used in all clusters, %d spent to the last unit", len(sums), shared, full)
}

// regionEscrows checks each region against the oracle of the root, which knows how many credits of
// a window the region had, and until when. This detects a credit that is leased twice even if usage
// is far below the limit.
func regionEscrows(x *Case, p *problems) {
	for _, r := range x.clusters[1:] {
		sums, closest := make(map[WindowID]escrow.Credits), time.Hour
		for _, u := range r.allAdmissions() {
			if u.atHome {
				continue
			}
			sums[u.WindowID] += u.units
			w := x.Replayed.Windows[x.windowOf(&history.Admission{
				Budget:   u.Budget,
				Admitted: history.Admitted{Window: u.Start, First: u.at},
			})]
			if w == nil || w.Ended == history.Never || u.at == 0 {
				continue
			}
			late := u.at.Sub(w.Ended)
			closest = min(closest, -late)
			if late > placeWithin+x.Wall.MaxSkew() {
				p.add(Problem{
					At:     u.at,
					Client: u.client,
					Budget: u.String(),
					Index:  w.EndedAt,
				}, "%s admitted %v after window [%d, %d) had ended at the root", r.Name, late, w.Start, w.End)
			}
		}
		if len(sums) < x.Need.Regional {
			p.addShortfall("%s admitted from escrows in %d windows, want at least %d", r.Name, len(sums), x.Need.Regional)
		}
		kept := x.outstandingOf(regionEdge + r.Name)
		for _, id := range sortedWindows(sums) {
			if id.Start < 0 || len(x.Replayed.Bridged)+len(x.Replayed.Missing) > 0 {
				continue
			}
			if sums[id] > kept[id] {
				p.add(Problem{Budget: id.String()}, "%s admitted %d units in window %d; it was granted %d more than it returned",
					r.Name, sums[id], id.Start, kept[id])
			}
		}
		p.noteEvidence(len(sums))
		p.stat(r.Name, "%d windows; closest to an end: %v before it", len(sums), closest.Round(time.Microsecond))
	}
}

// outstandingOf returns what an edge was granted and did not return, by the number of the window.
func (x *Case) outstandingOf(edge string) map[WindowID]escrow.Credits {
	kept := make(map[WindowID]escrow.Credits)
	for id, w := range x.Replayed.Windows {
		for h, a := range w.Holders {
			id.Recoveries = 0
			if x.Replayed.EdgeOf[h] == edge {
				kept[id] += a.Granted - a.Returned
			}
		}
	}
	return kept
}

// regionService checks that each region does after the faults what it did before them.
func regionService(x *Case, p *problems) {
	for _, r := range x.clusters[1:] {
		before, again := make(map[string]bool), make(map[string]history.Time)
		did := func(what string, at history.Time) {
			if at < x.Phases.Faults {
				before[what] = true
			} else if at >= x.Phases.Healed && (again[what] == 0 || at < again[what]) {
				again[what] = at
			}
		}
		forwarded := x.clusters[0].allAdmissions() // The root decides forwarded calls.
		if x.Need.MayTimeOut {
			undecided := findUndecidedPolicies(x.clusters[0], r, x.Phases.Healed)
			forwarded = slices.DeleteFunc(forwarded, func(u admission) bool { return undecided[u.Policy] })
		}
		for _, u := range append(r.allAdmissions(), forwarded...) {
			if r.has(u.client) && x.Replayed.Policies[u.Policy].Cadence.Period <= 1000 { // a longer window may be spent
				did("admissions of "+u.Policy, u.at)
			}
		}
		for _, c := range r.History {
			for _, h := range c.Held {
				// A lock may stay elsewhere, and a root that was recovered gives no shares for long.
				if c.Role == history.RoleEdge && x.Replayed.Policies[h.Policy].Concurrency.MaxLimit > 1 && len(x.Replayed.Recoveries) == 0 {
					did("shares of "+h.Policy, h.First)
				}
			}
		}
		for _, o := range x.clusters[0].ops {
			if r.has(o.Client) && o.Outcome == history.OK {
				did("forwarded calls", o.At)
			}
		}
		last := x.Phases.Healed
		for _, what := range sortedKeys(before) {
			last = max(last, again[what])
			if again[what] == 0 {
				p.add(Problem{At: x.Phases.Healed}, "%s had %s before the faults, and none after them", r.Name, what)
			}
		}
		p.noteEvidence(min(len(x.Faults), len(before)))
		p.stat(r.Name, "back after %v: %s", last.Sub(x.Phases.Healed).Round(time.Millisecond), strings.Join(sortedKeys(before), ", "))
	}
}

// findUndecidedPolicies returns the policies under which the clients of a region have made public calls since the given time, and
// have received no decision of the root.
func findUndecidedPolicies(root, region *Case, since history.Time) map[string]bool {
	undecided := make(map[string]bool)
	for _, o := range root.ops {
		if o.Kind != history.KindPublic || !region.has(o.Client) || o.At < since {
			continue
		}
		soFar, isKnown := undecided[o.Public.Policy]
		undecided[o.Public.Policy] = (soFar || !isKnown) && o.Outcome != history.OK
	}
	return undecided
}

// withRegions makes a checker do nothing in a run of one cluster.
func withRegions(check func(*Case, *problems)) func(*Case, *problems) {
	return func(x *Case, p *problems) {
		if len(x.clusters) > 0 {
			check(x, p)
		}
	}
}
