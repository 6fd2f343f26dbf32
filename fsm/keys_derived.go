package fsm

import (
	"cmp"
	"errors"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/policy"
)

// This file extends the operations on a key to the windows of its policy; see policy_derived.go.

// recordOwnerOf returns the policy that has the key records for p: p itself, or the policy of which p is a window. It
// returns nil if that policy is gone.
func (e *keyEngine) recordOwnerOf(p *policyState) *policyState {
	if p.WindowOf == "" {
		return p
	}
	return e.m.lookUpPolicy([]byte(p.WindowOf))
}

// guaranteesRoom reports whether a key always has room for its count under p, because it has a record under p
// or under the policy of which p is a window, or because it is delegated.
func (e *keyEngine) guaranteesRoom(p *policyState, key []byte, now clock.Millis) bool {
	return e.hasRecord(e.recordOwnerOf(p), key, now) || e.m.delegations.isDelegated(p, key)
}

// reportKeyChange adds a key to Outcome.ChangedKeys, under the policy that its requests name, and under the
// other policies that share its count or draw on it.
func (m *Machine) reportKeyChange(p *policyState, key string) {
	m.outcome.ChangedKeys = append(m.outcome.ChangedKeys, ChangedKey{cmp.Or(p.WindowOf, p.Name), key})
	for other := range m.otherMembers(p) {
		m.outcome.ChangedKeys = append(m.outcome.ChangedKeys, ChangedKey{other.Name, key})
	}
	for _, name := range p.drawers {
		m.outcome.ChangedKeys = append(m.outcome.ChangedKeys, ChangedKey{name, key})
	}
}

// storeForAllWindows is like store, and tells the engines of p's windows if the key's limit changes in them.
func (ops Keys) storeForAllWindows(p *policyState, key []byte, r storedKeyRecord) {
	windows := p.windowsOf(ops.m.editPolicy)
	before := make([]keyLimit, len(windows))
	for i, w := range windows {
		before[i] = ops.m.keys.limitOf(w, key, policy.Requested{}, ops.m.now)
	}
	ops.m.keys.store(p, key, r)
	for i, w := range windows {
		if ops.m.keys.limitOf(w, key, policy.Requested{}, ops.m.now) != before[i] {
			ops.m.keyCounterOf(w).limitChanged(w, key, &before[i])
		}
	}
}

// windowsToAdjust returns the windows that c applies to, under the policy p and its further windows.
func (ops Keys) windowsToAdjust(p *policyState, k *resolvedKey, c *AdjustKey) (adjustedWindows, error) {
	if chargedAt := cmp.Or(c.ChargedAt, ops.guessTimeOfCharge(p, k, c)); chargedAt != 0 {
		return ops.windowsOfCharge(p, k, chargedAt)
	}
	open, err := ops.limitsToAdjust(p, c)
	return adjustedWindows{open: open}, err
}

// limitsToAdjust returns, for writing, those of the policy p and its windows that c applies to. c must have no ChargedAt.
func (ops Keys) limitsToAdjust(p *policyState, c *AdjustKey) ([]*policyState, error) {
	limits := p.limitsOf(ops.m.editPolicy)
	switch {
	case !c.changesTopUps():
		return limits, nil
	case c.Window == "":
		return limits[:1], nil
	}
	for i, w := range limits {
		if w.Name == p.Name+policy.WindowSeparator+c.Window {
			return limits[i : i+1], nil
		}
	}
	return nil, p.unknownWindow(c.Window)
}

// adjustLimits executes c under each of the limits, which windowsToAdjust has returned for the key k. Nothing has changed if there
// is a wait or an error.
func (ops Keys) adjustLimits(limits []*policyState, k *resolvedKey, c *AdjustKey) (Adjusted, *Wait, error) {
	p, windows := limits[0], limits[1:]
	res, wait, err := ops.adjustLimit(p, ops.keyUnder(p, k), c)
	if errors.Is(err, ErrUnsupported) && len(p.windows) > 0 {
		err = fmt.Errorf("%w; to top up one of the policy's windows, name the window: %s", err, p.listWindows())
	}
	if wait != nil || err != nil {
		return Adjusted{}, wait, err
	}
	for _, w := range windows {
		// The only possible error is that the window has no room for the key. The key's usage then stays in the
		// window's sketch, from which nothing can be removed.
		inWindow, _, _ := ops.adjustLimit(w, ops.keyUnder(w, k), c)
		res.Amount = max(res.Amount, inWindow.Amount)
	}
	return res, nil, nil
}

// adjustLimit executes c under one limit.
func (ops Keys) adjustLimit(p *policyState, k *resolvedKey, c *AdjustKey) (Adjusted, *Wait, error) {
	reserved := ops.m.reservations.reservedUnits(p, k.key, ops.m.now)
	if ops.m.ledgers.drawsOf(p, k.key, ops.m.now).returnable > 0 {
		return ops.m.ledgers.adjustWithDraws(p, k, c, reserved)
	}
	amount, wait, err := ops.m.keyCounterOf(p).adjust(p, k, c, reserved)
	return Adjusted{Amount: amount}, wait, err
}
