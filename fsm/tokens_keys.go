package fsm

import (
	"fmt"
	"iter"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/mutant"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// This file implements keyCounter for token budgets. The adjustments of a key belong to its meter, so they
// apply to all policies of a pool, as the count does.

// A meteredKey is a key of a token budget, together with what applies to it for one request.
type meteredKey struct {
	regions *regionEngine
	policy  *policyState
	key     []byte
	now     clock.Millis // on the cluster clock
	// limit is the key's budget, without its adjustments.
	limit      escrow.Credits
	unlimited  bool
	billingDay int
}

// resolveKey looks up the limit of a key at now. It may run concurrently with itself.
func (e *tokenEngine) resolveKey(p *policyState, key []byte, requested policy.Requested, now clock.Millis) meteredKey {
	l := e.m.keys.limitOf(p, key, requested, now)
	return meteredKey{
		regions: &e.m.regions, policy: p, key: key, now: now, limit: l.credits(p), unlimited: l.Unlimited, billingDay: l.billingDay,
	}
}

// left returns how many tokens of the key's budget the meter x has not counted, and the root does not
// withhold for regions. The result is 0 or negative if the budget is exhausted, which that of an
// unlimited key never is.
func (k *meteredKey) left(x *escrow.Meter) escrow.Credits {
	if k.unlimited {
		return max(1, x.Left(k.limit))
	}
	return x.Left(k.limit) - k.withheld(x)
}

// withheld returns the tokens of the meter x that are the guaranteed minimums of regions.
func (k *meteredKey) withheld(x *escrow.Meter) escrow.Credits {
	return k.regions.withheldTokens(k.policy, x.End, k.now)
}

// emptyMeter returns the meter of a window that the key opens now.
func (k *meteredKey) emptyMeter() escrow.Meter {
	return escrow.Meter{End: k.policy.windowAt(k.billingDay, k.now).End}
}

// pools yields the pools in whose meters the key's tokens count, where "" stands for the policy's own
// meters: first the policy's previous pool if that still applies, and then its present one.
func (k *meteredKey) pools(yield func(string) bool) {
	if past, moved := k.policy.previousPool(k.now); !moved || yield(past) {
		yield(k.policy.Pool)
	}
}

// usageOf implements keyCounter.
func (e *tokenEngine) usageOf(p *policyState, located *locatedKey, now clock.Millis) KeyUsage {
	k := e.resolveKey(p, located.key, located.requested, now)
	if p.isOnHold(nil, now) {
		return KeyUsage{Limit: k.limit, ResetAt: p.notBefore}
	}
	x := e.effectiveMeter(&k)
	u := KeyUsage{Limit: k.limit, Adjustments: x.Adjustments, Withheld: k.withheld(&x), ResetAt: x.End}
	e.eachLedger(&k, p.Pool, &x, func(_ *policyState, b *budget) { u.Leased += b.Unspent() })
	u.Used, u.Remaining = x.Counted(x.Served-u.Leased), max(0, k.left(&x)+u.Leased)
	return u
}

// keysInUse implements keyCounter.
func (e *tokenEngine) keysInUse(p *policyState) iter.Seq[string] {
	if p.Pool == "" {
		return keysWithID(e.meters, p.statesID)
	}
	id := string(poolID(nil, p.Pool, p.poolPeriod()))
	return func(yield func(string) bool) {
		for key := range e.poolMeters.All() {
			if len(key) >= len(id) && key[:len(id)] == id && !yield(key[len(id):]) {
				return
			}
		}
	}
}

// explain implements keyCounter. The holders include those of the other policies of a pool.
func (e *tokenEngine) explain(p *policyState, located *locatedKey, now clock.Millis, s *KeyStatus) {
	k := e.resolveKey(p, located.key, located.requested, now)
	s.Decision, s.IsTokenBudget = e.m.peek(p, located, now), true
	e.eachLedger(&k, p.Pool, new(e.effectiveMeter(&k)), func(owner *policyState, _ *budget) {
		s.Holders = append(s.Holders, e.m.ledgers.holdersOf(owner, k.key, now)...)
	})
}

// peek returns the decision for a debit at now, with the Remaining from before it, and whether the key has
// a meter. The decision allows a debit that a recall would probably make room for.
func (e *tokenEngine) peek(p *policyState, located *locatedKey, now clock.Millis) (d strategy.Decision, recorded bool) {
	k := e.resolveKey(p, located.key, located.requested, now)
	d, recallable := e.testDebit(&k, 1)
	if recallable {
		d.Allowed, d.Reason, d.RetryAfter = true, strategy.ReasonNone, 0
	}
	return d, e.storedMeter(p, p.Pool, k.key) != nil
}

// adjust implements keyCounter.
func (e *tokenEngine) adjust(p *policyState, located *locatedKey, c *AdjustKey) (escrow.Credits, *Wait, error) {
	k := e.resolveKey(p, located.key, located.requested, e.m.now)
	if p.isOnHold(nil, k.now) {
		return 0, nil, p.holdError()
	}
	var amount escrow.Credits
	adjusted := make(map[string]escrow.Adjustments)
	for pool := range k.pools {
		x := e.currentMeter(&k, pool)
		// NB: Leased tokens are forgiven only if a ledger shows that they are spent. Otherwise they could
		// be returned as well, and count twice.
		spent := x.Served - x.Leased
		var owners []*policyState
		e.eachLedger(&k, pool, &x, func(owner *policyState, b *budget) {
			spent, owners = spent+b.Outstanding()-b.Unspent(), append(owners, owner)
		})
		if mutant.Active(mutant.LeasedForgiven) {
			spent = x.Served
		}
		// Reserved tokens are not forgiven, because their settlement may give them back.
		spent -= e.m.reservations.reservedIn(countID{table: string(p.meterSketchID(pool)), key: string(k.key), window: x.End})
		if c.needsReports(x.Counted(spent)) {
			if wait := e.recallForAdjustment(&k, owners); wait != nil {
				return 0, wait, nil
			}
		}
		n, err := c.applyTo(&x.Adjustments, k.limit, min(spent, escrow.MaxCredits))
		if err != nil {
			return 0, nil, err
		}
		amount, adjusted[pool] = max(amount, n), x.Adjustments
	}
	if amount == 0 {
		return 0, nil, nil
	}
	if err := e.ensureMeters(&k); err != nil {
		return 0, nil, fmt.Errorf("%w; a key that has a record always has room", err)
	}
	for pool := range k.pools {
		e.mustEditMeter(&k, pool).Adjustments = adjusted[pool]
	}
	e.announceAdjustment(&k, c.Kind)
	return amount, nil, nil
}

// recallForAdjustment recalls the key's unspent tokens from the ledgers of the given policies, and returns
// the wait for the answers. It returns nil if no holder can tell more than the ledgers know.
func (e *tokenEngine) recallForAdjustment(k *meteredKey, owners []*policyState) (wait *Wait) {
	for _, owner := range owners {
		if w := e.m.ledgers.recallForAdjustment(owner, k.key); w != nil && (wait == nil || w.Deadline > wait.Deadline) {
			wait = w
		}
	}
	if wait != nil {
		wait.Cost = escrow.MaxCredits + 1 // Only the last answer ends the wait, even for an unlimited key.
	}
	return wait
}

// announceAdjustment lets the holders and caches of all policies that share the key's meter learn of an
// adjustment. The key engine reports the change for the key's own policy.
func (e *tokenEngine) announceAdjustment(k *meteredKey, kind AdjustKind) {
	p := k.policy
	if kind == TopUp { // Holders learn what remains only from a lease response.
		e.m.ledgers.recallLeases(p, k.key)
	}
	for other := range e.otherMembers(p, p.Pool) {
		e.m.outcome.ChangedKeys = append(e.m.outcome.ChangedKeys, ChangedKey{other.Name, string(k.key)})
		if kind == TopUp {
			e.m.ledgers.recallLeases(other, k.key)
		}
	}
}

// limitChanged implements keyCounter. The next lease request sets the capacity of the key's ledger.
func (e *tokenEngine) limitChanged(p *policyState, key []byte, _ *keyLimit) {
	e.m.ledgers.recallLeases(p, key)
}

// windowOf implements windowCounter.
func (e *tokenEngine) windowOf(p *policyState, key []byte, now clock.Millis) clock.Millis {
	if x := e.storedMeter(p, p.Pool, key); x != nil && now < x.End {
		return x.End
	}
	return 0
}

// giveBack implements windowCounter. The tokens stay counted in the policy's previous pool, if that still
// applies.
func (e *tokenEngine) giveBack(p *policyState, located *locatedKey, n escrow.Credits) {
	x := e.mustEditMeter(new(e.resolveKey(p, located.key, located.requested, e.m.now)), p.Pool)
	x.Served = max(x.Leased, x.Served-n)
}

// countRecords returns the number of meters of all policies and pools, which bounds those that keysInUse
// visits.
func (e *tokenEngine) countRecords() int { return e.meters.Len() + e.poolMeters.Len() }

func (e *tokenEngine) collectKeys(into keyLists) { collectKeys(e.meters, into) }
