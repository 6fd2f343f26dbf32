package check

import (
	"github.com/tkcoord/tkcoord/escrow/fair"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/policy"
)

// A sharedWindow is the current window of a fair share, reconstructed from the responses to checks.
type sharedWindow struct {
	id       sharedID
	admitted int64
	// has holds the units admitted to each tenant that has made a check in this window. before is
	// the same for the previous window. G5 is checked only while before has all tenants of has.
	has, before map[string]int64
	// known holds the largest cost of each tenant in any window so far, and largest is their maximum.
	known   map[string]int64
	largest int64
	// leased is true if edges also lease credits for the tenants. The checks do not show those credits.
	leased bool
	// index is the log index of the latest check.
	index uint64
}

// A sharedID names a window of a fair share by its end.
type sharedID struct {
	policy string
	end    int64
	// clockResets counts the earlier recoveries that set the clock back, after which an end can recur.
	clockResets int
}

// sharedID returns the ID of a window of a cluster that has been recovered the given number of times.
func (s *ReplayedLog) sharedID(policyName string, end int64, recoveries int) sharedID {
	id := sharedID{policy: policyName, end: end}
	for _, r := range s.Recoveries[:recoveries] {
		if r.ClockSetBack {
			id.clockResets++
		}
	}
	return id
}

// begin starts the window id, which is length ms long.
func (w *sharedWindow) begin(id sharedID, length int64) {
	w.before = w.has
	if id.end != w.id.end+length {
		w.before = nil
	}
	w.id, w.admitted, w.has = id, 0, make(map[string]int64)
}

// noteCost records that tenants have made a check of some cost.
func (w *sharedWindow) noteCost(tenants []string, cost int64) {
	w.largest = max(w.largest, cost)
	for _, tenant := range tenants {
		w.known[tenant] = max(w.known[tenant], cost)
	}
}

// resumeShares prepares w for e, its policy's first check after a gap in the log or a recovery.
// The tenants' usage is then unknown, so G5 is checked again only from the next window on. A check
// in a gap can still make a tenant expected or indebted, so resumeShares takes the tenants and the
// costs of all earlier calls from the clients' records.
func (x *Case) resumeShares(w *sharedWindow, policyName string, e *publicEffect) {
	w.has, w.before = make(map[string]int64), nil
	for _, o := range x.ops {
		if o.Kind == history.KindPublic && o.Public.Policy == policyName && o.At <= e.at.Add(x.Wall.MaxSkew()) {
			w.noteCost(o.Public.Keys, o.Public.Amount)
		}
	}
}

// leasedPolicies returns the names of the policies under which a lease was requested. Only the log
// shows the requests of nodes, and only the clients' records show requests in a gap of the log.
func (x *Case) leasedPolicies() map[string]bool {
	leased := make(map[string]bool)
	for _, all := range x.Replayed.Effects {
		for _, e := range all {
			for i := range e.cmd.Leases {
				leased[e.cmd.Leases[i].Policy] = true
			}
		}
	}
	for _, o := range x.ops {
		if o.Kind != history.KindExchange {
			continue
		}
		budgets := x.History.Client(o.Client).Names
		for _, r := range o.Exchange.Requests {
			leased[budgets[r.Key].Policy] = true
		}
	}
	return leased
}

// publicShares checks the budgets that tenants share, using the responses that the tenants
// received.
func publicShares(x *Case, p *problems) {
	opOf := make(map[*publicEffect]*history.Op)
	for o, e := range x.public.effectOf {
		if o.Outcome == history.OK {
			opOf[e] = o
		}
	}
	leased := x.leasedPolicies()
	windows, admitted := make(map[string]*sharedWindow), make(map[sharedID]int64)
	count, full, denied := 0, 0, 0
	for _, e := range x.Replayed.Public { // in the order of the log
		c, ok := e.cmd.(*loggedCheck)
		if !ok || x.Replayed.Policies[c.Policy].Kind != policy.FairShare || e.result.Wait != nil {
			continue
		}
		of := x.Replayed.Policies[c.Policy]
		w := windows[c.Policy]
		if w == nil {
			w = &sharedWindow{known: make(map[string]int64), leased: leased[c.Policy]}
			windows[c.Policy] = w
		}
		if x.Replayed.isInterrupted(w.index, e.index) {
			x.resumeShares(w, c.Policy, e)
		}
		w.index = e.index
		at, decisions := Problem{At: e.at, Index: e.index, Budget: c.Policy}, e.result.Decisions
		if o := opOf[e]; o != nil && len(o.PublicReply.Decisions) == len(c.Keys) {
			decisions = o.PublicReply.Decisions
		}
		w.noteCost(c.Keys, c.Cost)
		for i, tenant := range c.Keys {
			d := decisions[i]
			end := d.ResetAt
			if e.isOnHold { // The decision has the end of the hold instead.
				end = int64(of.Cadence.At(e.now).End)
			}
			id := x.Replayed.sharedID(c.Policy, end, x.Replayed.recoveriesBefore(e.index))
			if id.end > w.id.end || id.clockResets > w.id.clockResets {
				w.begin(id, int64(of.Cadence.Period))
				count++
			}
			w.has[tenant] += 0 // The tenant is now active in this window.
			if !d.Allowed {
				denied++
				if !e.isOnHold {
					w.deny(tenant, c.Cost, int64(e.now), &of, at, p)
				}
				continue
			}
			w.has[tenant] += c.Cost
			if o := opOf[e]; e.undo.units > 0 || o != nil && o.IsUndone { // The undo may be in a gap of the log.
				continue
			}
			admitted[id] += c.Cost
			w.admitted += c.Cost
			if w.admitted > int64(of.Limit) {
				p.add(at, "%d units were admitted for all tenants of %s until %d, the limit is %d",
					w.admitted, c.Policy, w.id.end, of.Limit)
			} else if w.admitted == int64(of.Limit) {
				full++
			}
		}
	}
	x.checkLeasedShares(admitted, p)
	if count > 0 {
		p.noteEvidence(count)
		p.stat("windows of shared budgets", "%d, %d of them spent to the last unit", count, full)
		p.stat("denied to tenants", "%d", denied)
	}
}

// checkLeasedShares checks that checks and edges together admitted no more than the limit to all tenants, by
// the edges' own records.
func (x *Case) checkLeasedShares(admitted map[sharedID]int64, p *problems) {
	units := int64(0)
	all := x.admissions()
	for _, id := range sortedWindows(all) {
		of := x.Replayed.Policies[id.Policy]
		if of.Kind != policy.FairShare {
			continue
		}
		window, n := x.Replayed.sharedID(id.Policy, int64(of.Cadence.At(id.Start).End), id.Recoveries), int64(all[id].units)
		units += n
		admitted[window] += n
		if admitted[window] > int64(of.Limit) && admitted[window]-n <= int64(of.Limit) {
			p.add(Problem{At: all[id].last, Budget: id.Policy}, "checks and edges admitted more than %d for all tenants of %s until %d",
				of.Limit, id.Policy, window.end)
		}
	}
	if units > 0 {
		p.noteEvidence(int(units))
		p.stat("admitted to tenants by edges", "%d", units)
	}
}

// deny checks that a tenant is denied rightly, see G5: it has its part for what is left of
// the window, but for rounding and what it owes, if all tenants were there in the window before.
func (w *sharedWindow) deny(tenant string, cost, now int64, of *policy.Policy, at Problem, p *problems) {
	if w.leased {
		return
	}
	patterns := of.Patterns.Table()
	weightOf := func(tenant string) int64 {
		if pattern := patterns.Match([]byte(tenant)); pattern != nil {
			return int64(pattern.Weight)
		}
		return int64(fair.One)
	}
	weight := weightOf(tenant)
	all, least := int64(0), weight
	for t := range w.known { // some may be expected that were not there in the window before
		other := weightOf(t)
		all, least = all+other, min(least, other)
	}
	for pattern, size := range of.Patterns.All() {
		t, isExact := policy.ExactKey(pattern)
		if _, known := w.known[t]; !known && isExact { // expected from the beginning
			all += int64(size.Weight)
		}
	}
	for t := range w.has {
		if _, there := w.before[t]; !there {
			return
		}
	}
	part := int64(of.Limit) * (w.id.end - now) * weight / (all * int64(of.Cadence.Period))
	if has := w.has[tenant] + cost; has < part-w.largest*weight/least-2*w.known[tenant]-2 {
		// it may owe what large requests of its own took
		p.add(at, "tenant %q is denied %d and has %d, its part for the rest of the window is %d", tenant, cost, has-cost, part)
	}
}
