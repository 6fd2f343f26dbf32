package fsm

import (
	"errors"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/mutant"
	"github.com/tkcoord/tkcoord/policy"
)

// Tokens of a Meter policy are lent to edges as credits are, by the ledger of the key under that
// policy. What the ledger may give out is what the meter has left, and the meter counts it at once.
// So debits, and all policies of a pool, go on to share one budget: the meter decides, and the ledger
// knows who has what.
//
// A window of the ledger ends when that of the meter does, or earlier: after a policy has changed its
// pool, its kind or its cadence. Then nothing of it is lent any more, and what comes back stays
// counted in the meter that lent it.

// findSupply implements source. The supply is what the meter of the key has left.
func (e *tokenEngine) findSupply(a *locatedRequest) (*budget, error) {
	x := e.servedTokens(a.state, a.key)
	b, err := e.m.ledgers.findSupply(a)
	a.supply.limitTo(b, &x)
	return b, err
}

// grant implements source.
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

// countOverspent implements source.
func (e *tokenEngine) countOverspent(a *locatedRequest, b *budget) { e.m.ledgers.countOverspent(a, b) }

// servedTokens returns what is counted of a key, in the pool that the policy had before, too. Its End
// is the earlier one, so that no window of the ledger outlasts a meter. It changes nothing.
func (e *tokenEngine) servedTokens(p *policyState, key []byte) escrow.Meter {
	x := e.currentMeter(p, p.Pool, key)
	if past, moved := p.previousPool(e.m.now); moved {
		y := e.currentMeter(p, past, key)
		x.Served, x.End = max(x.Served, y.Served), min(x.End, y.End)
	}
	return x
}

// currentMeter returns the meter of a key in the window that runs now, in a pool or in none, and
// changes nothing.
func (e *tokenEngine) currentMeter(p *policyState, pool string, key []byte) escrow.Meter {
	var x *escrow.Meter
	if pool != "" {
		e.key = append(poolID(e.key[:0], pool, p.Cadence.Period), key...)
		if y := e.poolMeters.Get(e.key); y != nil {
			x = &y.Meter
		}
	} else if y := e.meters.Get(e.m.tableKey(p.statesID, key)); y != nil {
		x = &y.Meter
	}
	if x == nil || e.m.now >= x.End {
		return escrow.Meter{End: p.Cadence.At(e.m.now).End}
	}
	return *x
}

// ensureMeters gives a key the meters that count what is lent, unless it has them.
func (e *tokenEngine) ensureMeters(p *policyState, key []byte) error {
	if past, moved := p.previousPool(e.m.now); moved {
		if _, err := e.editMeter(p, past, key); err != nil {
			return err
		}
	}
	_, err := e.editMeter(p, p.Pool, key)
	return err
}

// limitTo limits the supply of a ledger to what a meter has left. b is the ledger, nil if there is
// none yet.
func (s *supply) limitTo(b *budget, x *escrow.Meter) {
	others := x.Served
	switch {
	case s.onHold, s.draining: // nothing is lent
		return
	case s.live:
		others -= b.Outstanding()
	default:
		s.End = x.End
	}
	s.capacity = max(0, s.capacity-others)
}

// countLeased counts tokens that the ledger of a key has given to holders, or got back if n < 0.
func (e *tokenEngine) countLeased(p *policyState, key []byte, n escrow.Credits) {
	if n == 0 || mutant.Active(mutant.LentFree) {
		return
	}
	if past, moved := p.previousPool(e.m.now); moved {
		e.countLeasedIn(p, past, key, n)
	}
	e.countLeasedIn(p, p.Pool, key, n)
}

// countLeasedIn is countLeased for one pool, or none. The key has a meter there, see ensureMeters.
func (e *tokenEngine) countLeasedIn(p *policyState, pool string, key []byte, n escrow.Credits) {
	x, err := e.editMeter(p, pool, key)
	if err != nil {
		panic(fmt.Sprintf("fsm: a ledger of policy %q lends without a meter: %v", p.Name, err))
	}
	x.AddLeased(n)
}

// extendLeasedWindow keeps the window of a meter for as long as those of the ledgers that draw on it, when
// the clock steps. Without tokens lent a step is time that has passed.
func extendLeasedWindow(x *escrow.Meter, before, now clock.Millis) {
	if x.Leased > 0 {
		x.End = clock.Stretch(x.End, before, now, escrow.MaxLease+clock.Resolution)
	}
}

// checkLeased checks that what a ledger has lent is counted in its meters for as long as it may be used.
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
			x, at := e.currentMeter(p, pool, key), place{string(poolID(nil, pool, p.Cadence.Period)), id[4:]}
			if pool == "" {
				at.key = string(e.m.tableKey(p.statesID, key))
			}
			leased[at] += b.Outstanding()
			if leased[at] > x.Leased || b.Window().End > x.End {
				errs = append(errs, fmt.Errorf("budget %q of policy %q: %d are lent until %d, and its meter has %d until %d",
					key, p.Name, leased[at], b.Window().End, x.Leased, x.End))
			}
		}
	}
	return errors.Join(errs...)
}
