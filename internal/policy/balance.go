package policy

import "github.com/tkcoord/tkcoord/escrow"

// NeverResets reports whether the policy has one window, which never ends. It is then a prepaid balance or a lifetime allowance.
func (p *Policy) NeverResets() bool { return p.Cadence.Kind == escrow.Never }

// IsBalance reports whether the policy is a prepaid balance, whose keys have their top-ups and no limits. Any other policy that
// NeverResets is a lifetime allowance, whose keys have limits and no top-ups. If one count had both, the end of a limit would
// turn the units that it has covered into a debt of the top-ups.
func (p *Policy) IsBalance() bool {
	return p.NeverResets() && p.Limit == 0 && len(p.Plans)+len(p.Patterns) == 0
}

// TakesTopUps reports whether the policy's own limit can be topped up.
func (p *Policy) TakesTopUps() bool {
	return p.CountsInWindows() && (p.IsBalance() || !p.NeverResets())
}

// checkBalance reports the settings that contradict `period: never`. checkLeasing reports those that lease it.
func (p *Policy) checkBalance(c *checker) {
	if !p.NeverResets() {
		return
	}
	const excludes = "excludes `period: never`, because "
	c.refuseIf(p.Kind == Concurrency, "concurrency", excludes+"a slot has no cost: write two policies")
	c.refuseIf(p.BlockFor > 0, "blockFor", excludes+"a customer who has paid would stay blocked: remove it")
}

// These notes explain the changes of a prepaid balance.
const (
	noteBalancesLost = "warning: the keys lose their prepaid balances and their debts, unless another policy shares the count"
	noteAllowance    = "a limit above 0, a plan or a pattern makes the policy a lifetime allowance, which has no top-ups: " +
		"to give away units, add another policy whose `then` names this one"
	noteBalance = "the policy becomes a prepaid balance: every key starts at 0, and the limits in key records no longer apply"
)

// effectsOnBalances returns the notes on what becomes of the balances under o. n is the policy after the change, and is zero
// for a deletion.
func effectsOnBalances(o, n *Policy) []string {
	switch {
	case o.IsBalance() && n.NeverResets() && !n.IsBalance():
		return []string{noteBalancesLost, noteAllowance}
	case o.IsBalance() && o.CountID() != n.CountID():
		return []string{noteBalancesLost}
	case n.IsBalance() && o.NeverResets() && !o.IsBalance():
		return []string{noteBalance}
	}
	return nil
}
