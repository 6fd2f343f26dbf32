package check

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A tenantUsage is the amount that checks took from the budget of a fair share in the window that
// ends at end. The credits that edges hold for tenants are counted in the oracle's windows instead.
type tenantUsage struct {
	end   clock.Millis
	units escrow.Credits
}

// applyTenantCheck enters a check that tenants of a fair share made.
func (b *oracle) applyTenantCheck(p *policy.Policy, c *loggedCheck, e *publicEffect, at Problem) {
	e.isOnHold = e.now < b.reopens[p.Name]
	for i := range c.Keys {
		d := &e.result.Decisions[i]
		if e.isOnHold && d.Allowed || !e.isOnHold && d.Reason == strategy.ReasonRecovering {
			b.conserve.add(at, "a check of %q is answered %+v at %d, and the recovery hold ends at %d",
				c.Keys[i], *d, e.now, b.reopens[p.Name])
		}
		if d.Overflow || !d.Allowed {
			continue
		}
		if end := p.Cadence.At(e.now).End; b.tenantUsage[p.Name].end != end {
			b.tenantUsage[p.Name] = tenantUsage{end: end}
		}
		if out := b.sharedOutstanding(p, e.now); out+escrow.Credits(c.Cost) > p.Limit {
			b.conserve.add(at, "a check of %d is allowed to %q, while %d of %d are out for all tenants", c.Cost, c.Keys[i], out, p.Limit)
		}
		t := b.tenantUsage[p.Name]
		t.units += escrow.Credits(c.Cost)
		b.tenantUsage[p.Name] = t
	}
}

// loadTenantUsage loads the units that strict checks have charged to each fair share of a restored state. The state's windows
// must have been loaded.
func (b *oracle) loadTenantUsage(m *fsm.Machine) {
	clear(b.tenantUsage)
	for _, usage := range m.Freeze().AllTenantUsage(0) {
		p := b.policy[usage.Policy]
		b.tenantUsage[p.Name] = tenantUsage{end: p.Cadence.At(m.Now()).End, units: usage.Granted - b.sharedOutstanding(&p, m.Now())}
	}
}

// sharedOutstanding returns what is out of the budget of a fair share in the window that runs at now.
func (b *oracle) sharedOutstanding(p *policy.Policy, now clock.Millis) (out escrow.Credits) {
	end := p.Cadence.At(now).End
	if t := b.tenantUsage[p.Name]; t.end == end {
		out = t.units
	}
	for budget, w := range b.open {
		if budget.Policy == p.Name && p.Cadence.At(w.Start).End == end {
			out += w.Outstanding()
		}
	}
	return out
}

// isShared reports whether w is a part of a budget that tenants share now.
func (b *oracle) isShared(w *Window, now clock.Millis) bool {
	return b.policy[w.Policy].Kind == policy.FairShare && !b.leftBehind(w, now)
}

// leftBehind reports whether a step of the clock began another window of a budget that tenants share. Of
// the one before nothing is leased any more, and it ends when nobody can spend what was.
func (b *oracle) leftBehind(w *Window, now clock.Millis) bool {
	p := b.policy[w.Policy]
	return p.Kind == policy.FairShare && p.Cadence.At(w.Start).End != p.Cadence.At(now).End
}
