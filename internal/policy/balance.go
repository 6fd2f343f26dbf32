package policy

import "github.com/tkcoord/tkcoord/escrow"

// IsBalance reports whether the policy is a prepaid balance: a limit with one window, which never ends. Top-ups fill the
// balance of a key, and Limit is what a key may use beyond them.
func (p *Policy) IsBalance() bool { return p.Cadence.Kind == escrow.Never }

// problemOverflow explains why a balance has only one way to treat the keys beyond maxKeys.
const problemOverflow = "must be deny under `period: never`, because a balance needs an exact count: remove it"

// checkBalance reports the settings that contradict a prepaid balance. checkLeasing reports those that lease it.
func (p *Policy) checkBalance(c *checker) {
	if !p.IsBalance() {
		return
	}
	const excludes = "excludes `period: never`, because "
	c.refuseIf(p.Kind == Concurrency, "concurrency", excludes+"a slot has no cost: write two policies")
	c.refuseIf(p.BlockFor > 0, "blockFor", excludes+"a customer who has paid would stay blocked: remove it")
	c.refuseIf(p.OnMaxKeys == Allow, "onMaxKeys", problemOverflow)
}

// These notes explain the changes of a prepaid balance.
const (
	noteBalancesLost  = "warning: the keys lose their prepaid balances and their debts, unless another policy shares the count"
	noteBalancesLower = "warning: the balance of every key with the policy's limit falls by the difference, also if it was topped up"
)

// effectsOnBalances returns the notes on what becomes of the balances under o. n is the policy after the change, and is zero
// for a deletion.
func effectsOnBalances(o, n *Policy) []string {
	switch {
	case o.IsBalance() && o.CountID() != n.CountID():
		return []string{noteBalancesLost}
	case o.IsBalance() && n.Limit < o.Limit:
		return []string{noteBalancesLower}
	}
	return nil
}
