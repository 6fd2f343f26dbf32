package fsm

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// A request under a policy with several windows is decided as a stack of the policy and its derived
// policies (see policy_derived.go), and gets one decision. Such a policy grants no leases, so the requests
// never wait for a recall under a derived policy.

// needsStack reports whether even a request under this policy alone must be decided as a stack. Stacks
// are the only path that charges several windows, and that begins a block.
func (p *policyState) needsStack() bool { return len(p.windows) > 0 || p.BlockFor > 0 }

// decideAsStack decides the cost of one key under a policy of this cluster for which needsStack is true.
func decideAsStack(m *Machine, p *policyState, k *locatedKey, cost int64) (strategy.Decision, *Wait) {
	m.scratch.parts = append(m.scratch.parts[:0], stackPart{locatedKey: *k, cost: cost, policy: p})
	m.scratch.parts = appendWindowParts(m, m.scratch.parts)
	wait := decideParts(m, m.scratch.parts, false, true)
	return m.scratch.parts[0].Decision, wait
}

// appendWindowParts appends one part for each window of each resolved part, and sets stackPart.owner.
func appendWindowParts(m *Machine, parts []stackPart) []stackPart {
	for i := range len(parts) {
		parts[i].owner = i
		if parts[i].first != i {
			continue
		}
		for _, w := range parts[i].policy.windowsOf(m.policies.Edit) {
			k := parts[i].forWindow()
			k.at = m.locateKey(w, k.key)
			parts = append(parts, stackPart{
				locatedKey: *k, cost: parts[i].cost, estimated: parts[i].estimated, policy: w, first: len(parts), owner: i,
			})
		}
	}
	return parts
}

// forWindow returns the key as a window of its policy sees it. A plan holds for all windows, but the limit
// in a request replaces only the policy's own.
func (k *locatedKey) forWindow() *locatedKey {
	return &locatedKey{key: k.key, requested: policy.Requested{Plan: k.requested.Plan}}
}

// joinWindowParts merges the decision of each window into that of the part that owns it.
func joinWindowParts(parts []stackPart, countsRefusals bool) {
	for i := range parts {
		x, owner := &parts[i], &parts[parts[i].owner]
		if x == owner {
			continue
		}
		isEnforced := !owner.policy.isTrial(x.policy)
		if countsRefusals && isEnforced && owner.Allowed && !x.Allowed {
			owner.policy.Counters.refused++
		}
		owner.Decision = owner.policy.joinWindow(owner.Decision, x.policy, x.Decision)
		owner.exceeded = owner.exceeded || isEnforced && x.exceeded
	}
}

// joinDecisions returns the decision for a request under two limits. It describes the limit that binds,
// except that a block is reported before any other reason, and Remaining is the lower of the two.
func joinDecisions(a, b strategy.Decision) strategy.Decision {
	d := strategy.Combine(strategy.All, []strategy.Decision{a, b}).Decision()
	for _, x := range [...]*strategy.Decision{&a, &b} {
		switch {
		case x.Allowed || x.Reason != strategy.ReasonBlocked || d.Reason == strategy.ReasonBlocked:
		case d.Reason == strategy.ReasonTooLarge:
			d = *x
		default: // The retry must also wait for the other limit.
			d.Reason, d.Contract = strategy.ReasonBlocked, strategy.Deviation{}
		}
	}
	if least := min(a.Remaining, b.Remaining); least < d.Remaining {
		d.Remaining, d.Contract.Remaining = least, 0
	}
	if !d.Allowed {
		d.Delay = 0
	}
	return d
}

// consumeWindows charges a part of a Consume to each window of its policy. d and balance hold the result
// under the policy's own limit, and are replaced by those of a window that binds. consumeWindows reports
// whether the key has exceeded the limit of a window.
func consumeWindows(
	m *Machine, p *policyState, k *locatedKey, cost escrow.Credits, d *strategy.Decision, balance *Balance,
) (exceeded bool) {
	for _, w := range p.windowsOf(m.policies.Edit) {
		x, b := consumeOne(m, w, k.forWindow(), cost, 0)
		isEnforced := !p.isTrial(w)
		if isEnforced && strategy.Combine(strategy.All, []strategy.Decision{*d, x}).Binding == 1 {
			*balance = b
		}
		*d, exceeded = p.joinWindow(*d, w, x), exceeded || isEnforced && x.Reason == strategy.ReasonLimit
	}
	return exceeded
}

// peekAllWindows is like Machine.peek, for the policy's own limit and its windows together.
func peekAllWindows(m *Machine, p *policyState, k *locatedKey, now clock.Millis) strategy.Decision {
	d := m.peek(p, k, now)
	for _, w := range p.windowsOf(m.policies.Get) {
		d = p.joinWindow(d, w, m.peek(w, k.forWindow(), now))
	}
	p.applyShadow(&d)
	return d
}

// joinForecasts returns the forecast for a key under two limits.
func joinForecasts(a, b strategy.Forecast) strategy.Forecast {
	if b.SpendableNow < a.SpendableNow || b.SpendableNow == a.SpendableNow && b.NextReplenishAt > a.NextReplenishAt {
		a, b = b, a
	}
	a.FullAt = max(a.FullAt, b.FullAt)
	return a
}
