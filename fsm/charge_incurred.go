package fsm

import (
	"errors"
	"fmt"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
)

// A cost that was already spent is counted whatever the decision is, so a decision cannot say that it was not. A command with such a
// cost therefore first finds out whether it can count all of them, and otherwise fails without any effect. No response is stored for
// an error, so a retry with the same idempotency key can succeed. A cost that has passed this check always gets its record.

// ErrNotCounted refuses a Charge or a Settle with a cost that was already spent, and that cannot be counted.
var ErrNotCounted = errors.New("the cost was not counted")

// mustCount reports whether the charge must fail unless the cost of q can be counted. A part in shadow mode must not fail enforced
// ones. A crossing part, which may be denied, matters only if its policy would admit it without counting it.
func (c *charging) mustCount(q *requestedPart) bool {
	if q.cost == 0 || q.isBestEffort || c.mode == ModeTest {
		return false
	}
	isSpent := q.isIncurred || (q.isCrossing && q.policy.Overflow() == policy.Allow)
	return isSpent && (!q.isShadow || c.isWhollyInShadow)
}

// checkCountable returns an error that wraps ErrNotCounted unless this cluster can count all of its parts for which mustCount is
// true, under all of their enforced windows. c.parts must be empty.
func (c *charging) checkCountable() error {
	defer c.dropParts()
	for i := range c.requested {
		if q := &c.requested[i]; c.mustCount(q) && !q.isRemote() {
			q.mustBeCounted = true
			c.addPart(q)
		}
	}
	if len(c.parts) == 0 {
		return nil
	}
	c.addWindows()
	type count struct {
		id  uint32
		key string
	}
	costs, newKeys := make(map[count]escrow.Credits), make(map[uint32]int)
	for i := range c.parts {
		x := &c.parts[i]
		if !x.mustBeCounted {
			continue
		}
		p, id := x.policy, count{x.policy.id, string(x.key)}
		isNew := costs[id] == 0 && x.held == nil && !c.m.counterOf(p).hasRecord(p, x.key)
		if isNew && x.needsOwnRecord() {
			if !c.m.hasRoomAfter(p, x.key, newKeys[p.id]) {
				c.m.newKeys++ // The sweep looks for room.
				return fmt.Errorf("%w: policy %q has no room for the key within its maxKeys or the maximum state size",
					ErrNotCounted, p.Name)
			}
			newKeys[p.id]++
		}
		costs[id] += escrow.Credits(x.cost)
		if err := c.m.checkSaturation(p, &x.resolvedKey, costs[id]); err != nil {
			return err
		}
	}
	return nil
}

// checkSaturation returns an error that wraps ErrNotCounted if a cost would take the usage in a key's window or its balance beyond
// escrow.MaxCredits. The other strategies and fair shares bound a debt by design.
func (m *Machine) checkSaturation(p *policyState, k *resolvedKey, cost escrow.Credits) error {
	var used escrow.Credits
	switch {
	case !p.hasLedgers:
		return nil
	case k.held != nil:
		used = m.homes.usageOf(p, k, m.HomeTime(m.now)).Used
	default:
		if b := m.ledgers.liveBudget(p, k.key); b != nil {
			used = max(b.adjustments().Counted(b.spent()), b.debt())
		}
	}
	return m.checkSaturationAbove(used, p, k.key, cost)
}

// checkSaturationAbove is like checkSaturation for a window in which the key has the given usage.
func (m *Machine) checkSaturationAbove(used escrow.Credits, p *policyState, key []byte, cost escrow.Credits) error {
	if used+cost > escrow.MaxCredits {
		return fmt.Errorf("%w: the usage of the key under policy %q would exceed %d", ErrNotCounted, p.Name, escrow.MaxCredits)
	}
	if balance := m.balanceToDrawOn(p, key, m.now); balance != nil {
		return m.checkSaturation(balance, &resolvedKey{key: key}, cost)
	}
	return nil
}
