package fsm

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"iter"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
)

// A keyCounter is an engine that keeps the counts of keys. Keys uses it to describe and to
// correct one key. The policy always belongs to this cluster, and all times are on the cluster clock.
//
// usageOf, keysInUse and describe also run on a View; see Machine.indexForStatus. They and holdersOf
// must use no scratch memory, because they may run concurrently with each other.
type keyCounter interface {
	// usageOf returns the usage of a key at now, under the limit that k requests. It ignores a block.
	usageOf(p *policyState, k *resolvedKey, now clock.Millis) KeyUsage
	// keysInUse yields each key that may have usage once, in any order.
	keysInUse(p *policyState) iter.Seq[string]
	// describe adds to s whatever only the counter knows.
	describe(p *policyState, k *resolvedKey, now clock.Millis, s *KeyStatus)
	// holdersOf lists the holders of a key at now, in any order.
	holdersOf(p *policyState, key []byte, now clock.Millis) []KeyHolder
	// adjust executes c, and returns the number of units that it added or gave back. It changes no count if
	// it returns a Wait or an error. reserved is how many of the key's units belong to open reservations.
	adjust(p *policyState, k *resolvedKey, c *AdjustKey, reserved escrow.Credits) (escrow.Credits, *Wait, error)
	// limitChanged is called after the size in the key's record has changed, or the key was blocked or
	// unblocked. It recalls whatever holders have of the key. before is the key's limit before the change.
	limitChanged(p *policyState, key []byte, before *keyLimit)
}

// keyCounterOf returns the engine that counts the keys of a policy for which CountsKeys is true.
func (m *Machine) keyCounterOf(p *policyState) keyCounter {
	if p.hasCounter() {
		return m.counterOf(p)
	}
	return &m.concurrency
}

// hasCounter reports whether the policy has a limit that a counter counts.
func (p *policyState) hasCounter() bool {
	return p.hasLedgers || p.Kind == policy.FairShare || p.rate != nil
}

// checkCountsKeys returns an error unless the named policy, p, exists, counts keys, and belongs to this
// cluster. p is nil if no policy has the name.
func checkCountsKeys(p *policyState, name string) error {
	switch {
	case p == nil || p.deleted:
		return unknownPolicy([]byte(name))
	case p.FallbackOf != "": // A region derives such a policy for itself, and no caller may name it.
		return unknownPolicy([]byte(name))
	case p.WindowOf != "":
		const want = "the policy %q, which covers all of its windows; give %q as the window of a limit or a top-up"
		return fieldError("policy", name, want, p.WindowOf, p.windowName())
	case !p.CountsKeys():
		return fmt.Errorf("policy: %q does not count keys separately, so operations on one key are %w", name, ErrUnsupported)
	case p.inherited:
		return p.forwardError()
	}
	return nil
}

// keysWithID yields the keys of a table that begin with a policy-owned ID, without that ID.
func keysWithID[V any](t *cow.Table[V], id uint32) iter.Seq[string] {
	prefix := string(binary.BigEndian.AppendUint32(nil, id))
	return func(yield func(string) bool) {
		for key := range cow.All(t) {
			if key[:4] == prefix && !yield(key[4:]) {
				return
			}
		}
	}
}

// keyLists holds keys by the policy-owned ID with which their table keys begin.
type keyLists map[uint32][]string

// collectKeys appends the keys of a table, without their IDs, to the lists that into already has.
func collectKeys[V any](t *cow.Table[V], into keyLists) {
	for key := range cow.All(t) {
		id := binary.BigEndian.Uint32([]byte(key[:4]))
		if list, wanted := into[id]; wanted {
			into[id] = append(list, key[4:])
		}
	}
}

// The functions below extend the operations on a key to the windows of its policy, and to its shared record; see policy_derived.go and
// keys_shared.go.

// isStoredBesides reports whether the table has a record of a key that applies under the policy or window p, and does not belong to the
// policy excluded, which may be nil. The record may have ended.
func (e *keyEngine) isStoredBesides(excluded, p *policyState, key []byte) bool {
	for _, store := range e.m.recordStoresOf(p) {
		if e.stored(store, key) != nil && (excluded == nil || store.Name != excluded.Name) {
			return true
		}
	}
	return false
}

// guaranteesRoom reports whether a key always has room for its count under the policy or window p, because it has a record that applies
// there, or because it is delegated.
func (e *keyEngine) guaranteesRoom(p *policyState, key []byte, now clock.Millis) bool {
	return e.hasRecord(e.m.recordOwnerOf(p), key, now) || e.storedShared(p, key).existsAt(now) || e.m.delegations.isDelegated(p, key)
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
