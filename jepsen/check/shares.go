package check

import (
	"github.com/tkcoord/tkcoord/escrow/fair"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/policy"
)

// A sharedWindow is a window of a fair share, reconstructed from the responses to checks.
type sharedWindow struct {
	end      int64
	admitted int64
	has      map[string]int64 // by tenant; of all that have asked
	before   map[string]int64 // of the window before
	largest  int64            // cost so far, in any window
	known    map[string]int64 // the largest cost of each tenant that there ever was
	leased   bool             // edges lease for them, too, and what they hold is not known here
}

// next begins the window until end.
func (w *sharedWindow) next(end, length int64) {
	w.before = w.has
	if end != w.end+length {
		w.before = nil
	}
	w.end, w.admitted, w.has = end, 0, make(map[string]int64)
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
	leased := make(map[string]bool)
	for _, all := range x.Replayed.Effects {
		for _, e := range all {
			for i := range e.cmd.Leases {
				leased[e.cmd.Leases[i].Policy] = true
			}
		}
	}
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
		at, decisions := Problem{At: e.at, Index: e.index, Budget: c.Policy}, e.result.Decisions
		if o := opOf[e]; o != nil && len(o.PublicReply.Decisions) == len(c.Keys) {
			decisions = o.PublicReply.Decisions
		}
		w.largest = max(w.largest, c.Cost)
		for i, tenant := range c.Keys {
			d := decisions[i]
			if d.ResetAt > w.end {
				w.next(d.ResetAt, int64(of.Cadence.Period))
				count++
			}
			w.has[tenant] += 0 // from now on it has asked
			w.known[tenant] = max(w.known[tenant], c.Cost)
			if !d.Allowed {
				denied++
				w.deny(tenant, c.Cost, int64(e.now), &of, at, p)
				continue
			}
			w.has[tenant] += c.Cost
			admitted[sharedID{c.Policy, d.ResetAt}] += c.Cost
			w.admitted += c.Cost
			if w.admitted > int64(of.Limit) {
				p.add(at, "%d units were admitted for all tenants of %s until %d, the limit is %d", w.admitted, c.Policy, w.end, of.Limit)
			} else if w.admitted == int64(of.Limit) {
				full++
			}
		}
	}
	x.checkLeasedShares(admitted, p)
	if count > 0 {
		p.stat("windows of shared budgets", "%d, %d of them spent to the last unit", count, full)
		p.stat("denied to tenants", "%d", denied)
	}
}

// A sharedID names a window of a fair share by its end.
type sharedID struct {
	policy string
	end    int64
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
		window, n := sharedID{id.Policy, int64(of.Cadence.At(id.Start).End)}, int64(all[id].units)
		units += n
		admitted[window] += n
		if admitted[window] > int64(of.Limit) && admitted[window]-n <= int64(of.Limit) {
			p.add(Problem{At: all[id].last, Budget: id.Policy}, "checks and edges admitted more than %d for all tenants of %s until %d",
				of.Limit, id.Policy, window.end)
		}
	}
	if units > 0 {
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
	part := int64(of.Limit) * (w.end - now) * weight / (all * int64(of.Cadence.Period))
	if has := w.has[tenant] + cost; has < part-w.largest*weight/least-2*w.known[tenant]-2 {
		// it may owe what large requests of its own took
		p.add(at, "tenant %q is denied %d and has %d, its part for the rest of the window is %d", tenant, cost, has-cost, part)
	}
}
