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
	x := e.effectiveMeter(a.state, a.key)
	b, err := e.m.ledgers.findSupply(a)
	a.supply.limitTo(b, &x)
	return b, err
}

// grant implements source. It grants tokens through the key's ledger, and adds the change in the
// ledger's outstanding tokens to the key's meters.
func (e *tokenEngine) grant(a *locatedRequest, b *budget, resp *LeaseResponse) {
	if a.want > 0 {
		resp.Err = e.ensureMeters(a.state, a.key)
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
	e.countLeased(a.state, a.key, b.Outstanding()-before)
	e.m.ledgers.respondWithGrant(a, b, granted, a.supply.End-e.m.now, resp)
}

// countOverspent implements source. Usage beyond the holder's grant is recorded in the key's ledger
// and the policy's counters, but not in the meter.
func (e *tokenEngine) countOverspent(a *locatedRequest, b *budget) { e.m.ledgers.countOverspent(a, b) }

// effectiveMeter returns a copy of the key's meter for the current window, without changing any
// state. If the policy's previous pool still applies, the copy has the higher count and the earlier
// end of the two meters, so that no window of the ledger outlasts either meter.
func (e *tokenEngine) effectiveMeter(p *policyState, key []byte) escrow.Meter {
	x := e.currentMeter(p, p.Pool, key)
	if past, moved := p.previousPool(e.m.now); moved {
		y := e.currentMeter(p, past, key)
		x.Served, x.End = max(x.Served, y.Served), min(x.End, y.End)
	}
	return x
}

// currentMeter returns a copy of the key's meter for the current window, without changing any
// state. The meter belongs to the named pool, or to the policy itself if pool is "".
func (e *tokenEngine) currentMeter(p *policyState, pool string, key []byte) escrow.Meter {
	var x *escrow.Meter
	if pool != "" {
		e.key = append(poolID(e.key[:0], pool, p.poolPeriod()), key...)
		if y := e.poolMeters.Get(e.key); y != nil {
			x = &y.Meter
		}
	} else if y := e.meters.Get(e.m.tableKey(p.statesID, key)); y != nil {
		x = &y.Meter
	}
	switch {
	case x == nil:
		return e.meterOfNewKey(p, pool, key)
	case e.m.now >= x.End:
		return escrow.Meter{End: p.windowAt(0, e.m.now).End}
	}
	return *x
}

// ensureMeters creates the key's meter if it does not exist, and likewise the meter in the policy's
// previous pool if that still applies.
func (e *tokenEngine) ensureMeters(p *policyState, key []byte) error {
	if past, moved := p.previousPool(e.m.now); moved {
		if _, err := e.editMeter(p, past, key); err != nil {
			return err
		}
	}
	_, err := e.editMeter(p, p.Pool, key)
	return err
}

// limitTo lowers the capacity of the supply by the tokens that the meter x has counted apart from
// the ledger's own leases. If the supply opens a new window, that window ends with the meter's. b
// is the ledger, or nil if there is none yet.
func (s *supply) limitTo(b *budget, x *escrow.Meter) {
	others := x.Served
	switch {
	case s.onHold, s.draining: // Such a window grants nothing, so its capacity does not matter.
		return
	case s.live:
		others -= b.Outstanding()
	default:
		s.End = x.End
	}
	s.capacity = max(0, s.capacity-others)
}

// countLeased adds n tokens that the key's ledger has leased to the key's meters. n is negative if
// holders have returned tokens.
func (e *tokenEngine) countLeased(p *policyState, key []byte, n escrow.Credits) {
	if n == 0 || mutant.Active(mutant.LeasedUncounted) {
		return
	}
	if past, moved := p.previousPool(e.m.now); moved {
		e.countLeasedIn(p, past, key, n)
	}
	e.countLeasedIn(p, p.Pool, key, n)
}

// countLeasedIn adds n leased tokens, which may be negative, to one meter of the key: that of the
// named pool, or the policy's own if pool is "". ensureMeters must have created the meter.
func (e *tokenEngine) countLeasedIn(p *policyState, pool string, key []byte, n escrow.Credits) {
	x, err := e.editMeter(p, pool, key)
	if err != nil {
		panic(fmt.Sprintf("fsm: a ledger of policy %q leases tokens without a meter: %v", p.Name, err))
	}
	x.AddLeased(n)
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
	for id, b := range e.m.ledgers.all() {
		p := e.m.owner(b.policy)
		if p == nil || p.Kind != policy.Meter || b.maxLeaseTTL == 0 || e.m.now >= b.Window().End || b.Outstanding() == 0 {
			continue
		}
		key := []byte(id[4:])
		pools := []string{p.Pool}
		if past, moved := p.previousPool(e.m.now); moved {
			pools = append(pools, past)
		}
		for _, pool := range pools {
			x, at := e.currentMeter(p, pool, key), place{string(poolID(nil, pool, p.poolPeriod())), id[4:]}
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
