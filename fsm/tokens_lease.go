package fsm

import (
	"errors"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/mutant"
	"github.com/tkcoord/tkcoord/policy"
)

// The tokens of a Meter policy are leased to edges like any other credits, through the key's
// ledger. The ledger may grant only what the key's meter has left, and the meter counts each grant
// immediately. So leases, debits and all policies of a pool share one budget: the meter enforces
// the limit, and the ledger records which holder has which tokens.
//
// A window of the ledger ends together with the meter's window. It ends earlier if the policy
// changes its pool, its kind or its cadence. After such a change the window grants nothing more,
// and tokens that holders return stay counted in the meter from which they were leased.

// findSupply implements source. The supply consists of the tokens that the key's meter has left.
func (e *tokenEngine) findSupply(a *locatedRequest) (*budget, error) {
	k := e.resolveKey(a.state, a.key, policy.Requested{}, e.m.now)
	x := e.effectiveMeter(&k)
	b, err := e.m.ledgers.findSupply(a)
	a.supply.limitTo(b, &x, k.withheld(&x))
	return b, err
}

// grant implements source. It grants tokens through the key's ledger, and adds the change in the
// ledger's outstanding tokens to the key's meters.
func (e *tokenEngine) grant(a *locatedRequest, b *budget, resp *LeaseResponse) {
	k := e.resolveKey(a.state, a.key, policy.Requested{}, e.m.now)
	if a.want > 0 {
		resp.Err = e.ensureMeters(&k)
		if resp.Err != nil {
			return
		}
	}
	if !e.m.ledgers.prepareGrant(a, b, resp) {
		return
	}
	b = e.m.ledgers.currentBudget(a, b)
	before := b.Outstanding()
	granted := e.m.ledgers.raiseGrant(a, b)
	e.countLeased(&k, b.Outstanding()-before)
	e.m.ledgers.respondWithGrant(a, b, granted, a.supply.End-e.m.now, resp)
}

// countOverspent implements source. Usage beyond the holder's grant is recorded in the key's ledger
// and the policy's counters, but not in the meter.
func (e *tokenEngine) countOverspent(a *locatedRequest, b *budget) { e.m.ledgers.countOverspent(a, b) }

// effectiveMeter returns a copy of the key's meter for the current window. If the policy's previous pool
// still applies, the copy has the count of the meter with fewer tokens left, and the earlier end of the
// two, so that no window of the ledger outlasts either meter. It may run concurrently with itself.
func (e *tokenEngine) effectiveMeter(k *meteredKey) escrow.Meter {
	x := e.currentMeter(k, k.policy.Pool)
	if past, moved := k.policy.previousPool(k.now); moved {
		y := e.currentMeter(k, past)
		x.End = min(x.End, y.End)
		if y.Left(k.limit) < x.Left(k.limit) {
			x.Served, x.Adjustments = y.Served, y.Adjustments
		}
	}
	return x
}

// currentMeter returns a copy of the key's meter for the current window. The meter belongs to the named
// pool, or to the policy itself if pool is "". It may run concurrently with itself.
func (e *tokenEngine) currentMeter(k *meteredKey, pool string) escrow.Meter {
	switch x := e.storedMeter(k.policy, pool, k.key); {
	case x == nil:
		return e.meterOfNewKey(k, pool)
	case k.now < x.End:
		return *x
	}
	return k.emptyMeter()
}

// ensureMeters creates the key's meter if it does not exist, and likewise the meter in the policy's
// previous pool if that still applies.
func (e *tokenEngine) ensureMeters(k *meteredKey) error {
	for pool := range k.pools {
		if _, err := e.editMeter(k, pool); err != nil {
			return err
		}
	}
	return nil
}

// limitTo adds the adjustments of the meter x to the capacity of the supply, and subtracts withheld and
// the tokens that the meter has counted apart from the ledger's own leases. If the supply opens a new
// window, that window ends with the meter's. b is the ledger, or nil if there is none yet.
func (s *supply) limitTo(b *budget, x *escrow.Meter, withheld escrow.Credits) {
	others := x.Served + withheld
	switch {
	case s.onHold, s.draining: // Such a window grants nothing, so its capacity does not matter.
		return
	case s.live:
		others -= b.Outstanding()
	default:
		s.End = x.End
	}
	s.capacity = max(0, x.Capacity(s.capacity)-others)
}

// countLeased adds n tokens that the key's ledger has leased to the key's meters, which ensureMeters must
// have created. n is negative if holders have returned tokens.
func (e *tokenEngine) countLeased(k *meteredKey, n escrow.Credits) {
	if n == 0 || mutant.Active(mutant.LeasedUncounted) {
		return
	}
	for pool := range k.pools {
		e.mustEditMeter(k, pool).AddLeased(n)
	}
}

// extendLeasedWindow adjusts a meter when the cluster clock steps from before to now. If the meter
// has leased tokens, its window is extended like the windows of the ledgers that leased them,
// because edges may still spend those tokens. Otherwise the step counts as elapsed time.
func extendLeasedWindow(x *escrow.Meter, before, now clock.Millis) {
	if x.Leased > 0 {
		x.End = clock.Stretch(x.End, before, now, escrow.MaxLease+clock.Resolution)
	}
}

// checkLeased checks that the outstanding tokens of each ledger are counted in its meters, and that
// those meters do not end before the ledger's window.
func (e *tokenEngine) checkLeased() error {
	type place struct{ pool, key string }
	leased := make(map[place]escrow.Credits)
	var errs []error
	for id, b := range e.m.ledgers.all(&e.m.state) {
		p := e.m.owner(b.policy)
		if p == nil || p.Kind != policy.Meter || b.maxLeaseTTL == 0 || e.m.now >= b.Window().End || b.Outstanding() == 0 {
			continue
		}
		key := []byte(id[4:])
		k := e.resolveKey(p, key, policy.Requested{}, e.m.now)
		for pool := range k.pools {
			x, at := e.currentMeter(&k, pool), place{string(poolID(nil, pool, p.poolPeriod())), id[4:]}
			if pool == "" {
				at.key = string(e.m.tableKey(p.statesID, key))
			}
			leased[at] += b.Outstanding()
			if leased[at] > x.Leased || b.Window().End > x.End {
				errs = append(errs, fmt.Errorf("budget %q of policy %q: %d are leased until %d, and its meter has %d until %d",
					key, p.Name, leased[at], b.Window().End, x.Leased, x.End))
			}
		}
	}
	return errors.Join(errs...)
}
