package fsm

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"strings"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
)

// This file extends the operations on a key to the windows of its policy; see policy_derived.go.

// inheritRecord returns r, the record of a key under p. If p is a window, it adds what the key's record
// under the window's policy says for all windows: the plan, unlimited and the billing day.
func (e *keyEngine) inheritRecord(p *policyState, key []byte, r KeyRecord, now clock.Millis) KeyRecord {
	if p.WindowOf == "" {
		return r
	}
	from := e.recordOf(e.m.policies.Get([]byte(p.WindowOf)), key, now)
	if r.Size == (policy.Size{}) && p.plans.Named(r.Plan) == nil {
		r.Size.Unlimited, r.Plan, r.ExpiresAt = from.Size.Unlimited, from.Plan, from.ExpiresAt
	}
	r.BillingDay = cmp.Or(r.BillingDay, from.BillingDay)
	return r
}

// guaranteesRoom reports whether a key always has room for its count under p, because it has a record under p
// or under the policy of which p is a window.
func (e *keyEngine) guaranteesRoom(p *policyState, key []byte, now clock.Millis) bool {
	return e.hasRecord(p, key, now) || p.WindowOf != "" && e.hasRecord(e.m.policies.Get([]byte(p.WindowOf)), key, now)
}

// reportChange adds a key to Outcome.ChangedKeys, under the policy that its requests name, and under the
// other policies that share its count.
func (e *keyEngine) reportChange(p *policyState, key string) {
	e.m.outcome.ChangedKeys = append(e.m.outcome.ChangedKeys, ChangedKey{cmp.Or(p.WindowOf, p.Name), key})
	for other := range e.m.otherMembers(p) {
		e.m.outcome.ChangedKeys = append(e.m.outcome.ChangedKeys, ChangedKey{other.Name, key})
	}
}

// storeForAllWindows is like store, and tells the engines of p's windows if the key's limit changes in them.
func (e *keyEngine) storeForAllWindows(p *policyState, key []byte, r KeyRecord) {
	windows := p.windowsOf(e.m.policies.Edit)
	before := make([]keyLimit, len(windows))
	for i, w := range windows {
		before[i] = e.limitOf(w, key, policy.Requested{}, e.m.now)
	}
	e.store(p, key, r)
	for i, w := range windows {
		if e.limitOf(w, key, policy.Requested{}, e.m.now) != before[i] {
			e.counterOf(w).limitChanged(w, key, &before[i])
		}
	}
}

// adjustAllWindows executes c under p, and a reset or a refund also under p's windows. amount is the number
// of units that the key got under p. changed is true if any count has changed. Nothing has changed if there
// is a wait or an error.
func (e *keyEngine) adjustAllWindows(p *policyState, k *locatedKey, c *AdjustKey) (amount escrow.Credits, changed bool, _ *Wait, _ error) {
	var windows []*policyState
	if c.Kind != TopUp {
		windows = p.windowsOf(e.m.policies.Edit)
	}
	for _, w := range windows {
		if w.rate == nil && w.isOnHold(e.m.ledgers.liveBudget(w, k.key), e.m.now) {
			return 0, false, nil, w.holdError()
		}
	}
	amount, wait, err := e.counterOf(p).adjust(p, k, c)
	if errors.Is(err, ErrUnsupported) && len(p.windows) > 0 {
		err = fmt.Errorf("%w; to top up one of the policy's windows, name it as the policy: %s", err, bytes.Join(p.windows, []byte(", ")))
	}
	if wait != nil || err != nil {
		return 0, false, wait, err
	}
	changed = amount > 0
	for _, w := range windows {
		// The only possible error is that the window has no room for the key. The key's usage then stays in the
		// window's sketch, from which nothing can be removed.
		n, _, _ := e.counterOf(w).adjust(w, k.forWindow(), c)
		changed = changed || n > 0
	}
	return amount, changed, nil, nil
}

// describeWindows adds the windows of p to s, the status of a key under p. describe returns the key's status
// under one window.
func (e *keyEngine) describeWindows(p *policyState, s *KeyStatus, describe func(*policyState) KeyStatus) {
	for _, w := range p.windowsOf(e.m.policies.Get) {
		x := describe(w)
		x.Window = strings.TrimPrefix(w.Name, p.Name+policy.WindowSeparator)
		s.Windows = append(s.Windows, x)
	}
}
