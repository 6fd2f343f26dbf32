package fsm

import (
	"cmp"
	"fmt"
	"strings"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
)

// This file has the operations that use the references of top-ups and refunds; see keys_reference.go.

// adjustOnce executes a top-up or a refund under the policy p, unless its reference is remembered.
func (ops Keys) adjustOnce(p *policyState, c *AdjustKey) Result {
	id := referenceID{topUpReference, c.Key, c.Reference}
	if c.Kind == Refund {
		id.kind = refundReference
	}
	if _, x := ops.findReferenceOfCount(p, id); x != nil {
		return x.repeat(c)
	}
	if err := ops.m.keys.checkReferenceRoom(p, id); err != nil {
		return Result{Err: fmt.Errorf("there is no room for another reference: %w", err)}
	}
	res := ops.adjustCount(p, c)
	if res.Adjusted == nil {
		return res
	}
	outcome, windowEnd := referenceOutcome{amount: escrow.Credits(c.Amount), window: c.Window}, clock.Millis(0)
	if c.Kind == TopUp {
		limit := ops.limitNamed(p, c.Window)
		b := ops.m.ledgers.budgetOf(limit, []byte(c.Key))
		outcome.ledger, windowEnd = b.id(), b.Window().End
	} else {
		outcome.moved, outcome.toBalance = res.Adjusted.Amount, res.Adjusted.ToBalance
		outcome.windowEnded, outcome.correctedEnd = res.Adjusted.WindowEnded, res.Adjusted.CorrectedPeriodEnd
		for _, limit := range p.limitsOf(ops.m.lookUpPolicy) {
			windowEnd = max(windowEnd, ops.refundableUntil(limit, c))
		}
	}
	if p.HasBillingPeriods() { // A change of the key's period may extend its window.
		windowEnd = max(windowEnd, ops.m.after(escrow.MaxBillingWindow))
	}
	ops.m.keys.rememberReference(p, id, outcome, windowEnd)
	return res
}

// findReferenceOfCount returns a reference of p or of another policy that shares its count, and the name of that policy. x is nil
// if none of them remembers the reference.
func (ops Keys) findReferenceOfCount(p *policyState, id referenceID) (owner string, x *storedReference) {
	if x := ops.m.keys.findReference(p, id); x != nil {
		return p.Name, x
	}
	for other := range ops.m.otherMembers(p) {
		if x := ops.m.keys.findReference(other, id); x != nil && x.window == "" {
			return other.Name, x
		}
	}
	return "", nil
}

// repeat returns the result of c, a top-up or a refund that has the reference x.
func (x *storedReference) repeat(c *AdjustKey) Result {
	switch {
	case x.amount != escrow.Credits(c.Amount):
		return Result{Err: fmt.Errorf("reference %q: %w: its amount was %d, not %d", x.name, ErrReferenceReused, x.amount, c.Amount)}
	case x.window != c.Window:
		return Result{Err: fmt.Errorf("reference %q: %w: its window was %q, not %q", x.name, ErrReferenceReused, x.window, c.Window)}
	case c.Kind == TopUp:
		return Adjusted{Amount: x.amount, Repeated: true, Revoked: x.revokedAt != 0}.asResult()
	}
	return Adjusted{
		Amount: x.moved, ToBalance: x.toBalance, Repeated: true, WindowEnded: x.windowEnded, CorrectedPeriodEnd: x.correctedEnd,
	}.asResult()
}

// revokeTopUp executes an AdjustKey of the kind RevokeTopUp under the policy p.
func (ops Keys) revokeTopUp(p *policyState, c *AdjustKey) Result {
	id := referenceID{topUpReference, c.Key, c.Reference}
	owner, x := ops.findReferenceOfCount(p, id)
	switch {
	case x == nil:
		return Result{Err: fmt.Errorf("%w: key %q of policy %q has no top-up with the reference %q, or the cluster no longer remembers it",
			ErrUnknownReference, c.Key, p.Name, c.Reference)}
	case x.revokedAt != 0:
		return Adjusted{Amount: x.moved, Repeated: true, WindowEnded: x.windowEnded}.asResult()
	}
	outcome, res := x.referenceOutcome, Adjusted{WindowEnded: true}.asResult()
	if n := ops.revocableOf(p, x); n > 0 {
		resolved := *c
		resolved.Amount, resolved.Window = int64(n), x.window
		res = ops.adjustCount(p, &resolved)
	}
	if res.Adjusted != nil {
		outcome.moved, outcome.windowEnded, outcome.revokedAt = res.Adjusted.Amount, res.Adjusted.WindowEnded, max(1, ops.m.now)
		ops.m.keys.rememberReference(ops.m.editPolicy([]byte(owner)), id, outcome, 0)
	}
	return res
}

// limitNamed returns the policy p if window is "". Otherwise it returns that further window of p for reading, or nil.
func (ops Keys) limitNamed(p *policyState, window string) *policyState {
	if window == "" {
		return p
	}
	return ops.m.lookUpPolicy([]byte(p.Name + policy.WindowSeparator + window))
}

// revocableOf returns how many units a revocation of the top-up x takes back. It returns 0 if the window of x has ended.
func (ops Keys) revocableOf(p *policyState, x *storedReference) escrow.Credits {
	p = ops.limitNamed(p, x.window)
	exists := p != nil && !p.deleted
	if !exists || !p.hasLedgers { // The limit was removed, or has changed to a strategy without top-ups.
		return 0
	}
	if b := ops.m.ledgers.budgetOf(p, []byte(x.key)); b != nil && b.id() == x.ledger && ops.m.now < b.Window().End {
		return x.amount
	}
	return 0
}

// A TopUpStatus describes a top-up that has a reference. Its times are on the cluster clock.
type TopUpStatus struct {
	Key, Reference string
	// Window is the name of the further window that was topped up, or "".
	Window string
	Amount escrow.Credits
	// RevokedAt is 0 unless the top-up was revoked. RememberedUntil is when the cluster forgets the reference.
	CreatedAt, RevokedAt, RememberedUntil clock.Millis
	// WindowEnded is true if the top-up's window has ended, or a change of policies has forgotten its count.
	WindowEnded bool
}

// Position returns the value of TopUpQuery.After that selects the top-ups after s. It contains a zero byte.
func (s *TopUpStatus) Position() string { return s.Key + "\x00" + s.Reference }

// A TopUpQuery selects one page of the top-ups of a policy, and of the policies that share its count.
type TopUpQuery struct {
	Policy string
	// Key selects the top-ups of one key unless it is nil, and Reference those with one reference unless it is "".
	Key       *string
	Reference string
	// After is the Position of the last top-up of the previous page, or "".
	After string
	// PageSize is in [1, MaxListedKeys].
	PageSize int
}

// matches reports whether x has the key and the reference that q asks for.
func (q *TopUpQuery) matches(x *storedReference) bool {
	hasKey := q.Key == nil || x.key == *q.Key
	hasReference := q.Reference == "" || x.name == q.Reference
	return hasKey && hasReference
}

// ListTopUps returns the first top-ups that q selects as of View.Now, sorted by key and reference, and whether there are more.
// It visits all references of the view, and fails as ListKeys does.
func (v *View) ListTopUps(q TopUpQuery) (page []TopUpStatus, more bool, err error) {
	m := v.readOnlyMachine()
	p := m.lookUpPolicy([]byte(q.Policy))
	if err := cmp.Or(checkCountsKeys(p, q.Policy), checkReference(q.Reference)); err != nil {
		return nil, false, err
	}
	if q.PageSize < 1 || q.PageSize > MaxListedKeys {
		return nil, false, fieldError("page_size", q.PageSize, "1 to %d", MaxListedKeys)
	}
	prefixOf := func(owner *policyState) string {
		return string(newTableKey(owner.recordsID, []byte{byte(topUpReference)}))
	}
	owners, prefixLen := map[string]string{prefixOf(p): p.Name}, len(prefixOf(p))
	for other := range m.otherMembers(p) {
		owners[prefixOf(other)] = other.Name
	}
	first := firstKeys{size: q.PageSize + 1}
	for tableKey, x := range cow.All(m.keys.references) { // any order: first sorts them
		owner, position := owners[tableKey[:prefixLen]], tableKey[prefixLen:]
		isCandidate := owner != "" && position > q.After // It is a top-up of this count that no earlier page has listed.
		if !isCandidate || !q.matches(x) {
			continue
		}
		if found, _ := m.Keys().findReferenceOfCount(p, x.referenceID); found == owner {
			first.add(rankedKey{key: position})
		}
	}
	positions := first.sorted()
	for _, position := range positions[:min(len(positions), q.PageSize)] {
		i := strings.LastIndexByte(position.key, 0)
		_, x := m.Keys().findReferenceOfCount(p, referenceID{topUpReference, position.key[:i], position.key[i+1:]})
		page = append(page, TopUpStatus{
			Key: x.key, Reference: x.name, Window: x.window, Amount: x.amount, CreatedAt: x.createdAt, RevokedAt: x.revokedAt,
			RememberedUntil: x.expiresAt, WindowEnded: m.Keys().revocableOf(p, x) == 0,
		})
	}
	return page, len(positions) > q.PageSize, nil
}
