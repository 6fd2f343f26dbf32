package policy

import (
	"errors"
	"fmt"

	"github.com/tkcoord/tkcoord/escrow"
)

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
	isLifetimeAllowance := p.NeverResets() && !p.IsBalance()
	return p.HasLedgers() && p.Serves(Charge) && !isLifetimeAllowance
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

// KeepsDebts reports whether a cost under the policy can become a debt that no end of a window forgives.
func (p *Policy) KeepsDebts() bool { return p.NeverResets() || p.Then != "" }

// checkThen reports a Then that is invalid, or that the policy cannot have. CheckBalance checks the policy that it names.
func (p *Policy) checkThen(c *checker) {
	const key = "then"
	switch {
	case p.Then == "":
	case p.Then == p.Name:
		c.refuse(key, "must name another policy, which is a prepaid balance")
	case p.Kind != Limit || !(p.Cadence.Kind.IsCalendar() || p.NeverResets()):
		c.refuse(key, "needs a calendar period, such as `period: month`, or `period: never`")
	case p.IsBalance():
		c.refuse(key, "does not apply to a prepaid balance: remove it, or give the policy a limit above 0 or a plan")
	case p.Counter != "":
		c.refuse(key, "excludes counter, because the policies that share a count would share what it has drawn: remove one of the two")
	default:
		c.refuseFor(key, checkName(p.Then))
	}
}

// CheckBalance returns an error if balance, the policy that p.Then names, cannot pay for p. balance is nil if there is no such policy.
func (p *Policy) CheckBalance(balance *Policy) error {
	switch {
	case balance == nil:
		return fmt.Errorf("there would be no policy %q: add or keep it, or remove then", p.Then)
	case !balance.IsBalance():
		return fmt.Errorf("%q must have `limit: 0` and `period: never`, and neither plans nor patterns", p.Then)
	case balance.HasWindows():
		return fmt.Errorf("%q must have no further windows: move them to %q, where they apply to the whole cost", p.Then, p.Name)
	case balance.Shadow && !p.Shadow:
		return errors.New("a balance in shadow mode pays for nothing: put both policies into shadow mode, or enforce the balance")
	}
	return nil
}

// effectsOnThen returns the notes for a change of Then from o to n.
func effectsOnThen(o, n *Policy) (notes []string) {
	if o.Then != n.Then && o.Then != "" {
		notes = append(notes, fmt.Sprintf("the balance %q no longer pays; settlements and refunds still give back what it has paid "+
			"for a window, until that window draws on another balance", o.Then))
	}
	if o.Then != n.Then && n.Then != "" {
		notes = append(notes, fmt.Sprintf("from now on, the balance %q pays for what the limit does not cover", n.Then))
	}
	return notes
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
