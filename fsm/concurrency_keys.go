package fsm

import (
	"fmt"
	"iter"
	"maps"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/concurrency/share"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// Under a policy with perKey and without a strategy, the limit in a key's policy.Size is its
// concurrency limit. A lower limit or a block revokes nothing: it only stops new slots, permits and
// shares.

// perKeyLimit returns the concurrency limit of a key under a policy with perKey, as if the key were
// not blocked. It may run concurrently with itself.
func (e *concurrencyEngine) perKeyLimit(p *policyState, key string, now clock.Millis) int64 {
	var l keyLimit
	if p.Strategy == "" { // Otherwise sizes apply to the strategy.
		l = e.m.keys.limitOf(p, []byte(key), policy.Requested{}, now)
	}
	return min(int64(l.CreditsOr(escrow.Credits(p.Concurrency.MaxLimit))), concurrency.MaxMaxLimit)
}

// isBlocked reports whether the concurrency limit of a key is closed by a block. c is the key's
// sharedLimit, or nil. isBlocked may run concurrently with itself.
func (e *concurrencyEngine) isBlocked(p *policyState, key string, c *sharedLimit, now clock.Millis) bool {
	if p.inherited {
		return c != nil && c.fromParent.blocked
	}
	return p.Concurrency.PerKey && e.m.keys.isBlocked(p, []byte(key), now)
}

// hasConcurrencyLimit reports whether p, which may be nil, has the concurrency limit with the given
// ID.
func (p *policyState) hasConcurrencyLimit(id uint32) bool {
	return p != nil && p.concurrency != nil && p.concurrency.id == id
}

// configOf returns the concurrency settings of a key, with the key's own limit as their bounds. c
// is the key's sharedLimit, or nil. configOf may run concurrently with itself.
func (e *concurrencyEngine) configOf(p *policyState, key string, c *sharedLimit, now clock.Millis) concurrency.Config {
	config := p.Concurrency
	if c != nil {
		config = config.ForEdges(len(c.Members()))
	}
	if config.PerKey {
		limit := e.perKeyLimit(p, key, now)
		if p.inherited && c != nil && c.fromParent.limit > 0 {
			limit = min(c.fromParent.limit, concurrency.MaxMaxLimit)
		}
		config.MinLimit, config.InitialLimit, config.MaxLimit = int(limit), int(limit), int(limit)
	}
	return config
}

// keyOccupancy is what the slots, tickets and shares of one key hold and wait for.
type keyOccupancy struct {
	// inUse counts slots, permits, and the requests in flight that holders of shares have reported.
	// idle is the rest of the shares.
	inUse, idle, waiting int64
}

// occupancyOf returns the keyOccupancy of a key. It may run concurrently with itself.
func (e *concurrencyEngine) occupancyOf(p *policyState, key string) keyOccupancy {
	o := keyOccupancy{inUse: e.heldPermits(p, key)}
	_, o.waiting = e.queues.forKey(p.concurrency.id, key).waiting()
	if c := e.findSharedLimit(p.concurrency, key); c != nil {
		for _, x := range c.Members() {
			o.inUse, o.idle, o.waiting = o.inUse+x.InUse, o.idle+x.MaxInFlight()-x.InUse, o.waiting+x.Waiting
		}
	}
	return o
}

// indexView builds the derived state that occupancyOf needs, if e belongs to a read-only machine,
// which has only the tables of a View.
func (e *concurrencyEngine) indexView() {
	if e.tickets.Len() > 0 && len(e.queues.byLimit) == 0 {
		e.rebuildQueues()
	}
	if e.slots.Len() > 0 && e.slotExpiries.heap.Len() == 0 {
		e.slotExpiries.rebuild(e.slotDeadlines)
		e.recountKeySlots()
	}
}

// usageOf implements keyCounter.
func (e *concurrencyEngine) usageOf(p *policyState, k *resolvedKey, now clock.Millis) KeyUsage {
	e.indexView()
	key := string(k.key)
	limit, o := e.perKeyLimit(p, key, now), e.occupancyOf(p, key)
	u := KeyUsage{
		Limit: escrow.Credits(limit), Used: escrow.Credits(o.inUse), Leased: escrow.Credits(o.idle), Waiting: o.waiting,
		Remaining: escrow.Credits(max(0, limit-o.inUse)), InFlight: true,
	}
	if e.m.keys.limitOf(p, k.key, policy.Requested{}, now).Unlimited {
		u.Limit = escrow.MaxCredits
	}
	return u
}

// keysInUse implements keyCounter.
func (e *concurrencyEngine) keysInUse(p *policyState) iter.Seq[string] {
	e.indexView()
	keys := make(map[string]bool)
	for key := range keysWithID(e.sharedLimits, p.concurrency.id) {
		keys[key] = true
	}
	for _, t := range cow.All(e.tickets) {
		if t.limitID == p.concurrency.id {
			keys[t.key] = true
		}
	}
	for _, s := range cow.All(e.slots) {
		if s.limitID == p.concurrency.id && s.perKey {
			keys[s.key] = true
		}
	}
	return slices.Values(slices.Sorted(maps.Keys(keys)))
}

// describe implements keyCounter. It sets s.Decision, because a test of a charge takes permits to be free.
func (e *concurrencyEngine) describe(p *policyState, k *resolvedKey, now clock.Millis, s *KeyStatus) {
	key := string(k.key)
	o := e.occupancyOf(p, key)
	left := max(0, e.perKeyLimit(p, key, now)-o.inUse)
	s.Decision = strategy.Decision{Allowed: true, Limit: int64(s.Limit), Remaining: left, ResetAt: int64(now)}
	switch d := &s.Decision; {
	case p.isOnHold(nil, now):
		d.Allowed, d.Reason, d.Remaining, d.RetryAfter = false, strategy.ReasonRecovering, 0, int64(p.notBefore-now)
	case left <= o.waiting: // Waiting requests are served first.
		d.Allowed, d.Reason, d.RetryAfter = false, strategy.ReasonLimit, max(1, int64(p.concurrency.limiter.LastRTT()))
	}
	if s.BlockedUntil != 0 {
		markBlocked(&s.Decision, k.limit.blockReason, s.BlockedUntil, now)
	}
}

// holdersOf implements keyCounter.
func (e *concurrencyEngine) holdersOf(p *policyState, k []byte, _ clock.Millis) (all []KeyHolder) {
	key := string(k)
	if c := e.findSharedLimit(p.concurrency, key); c != nil {
		for _, x := range c.Members() {
			if x.MaxInFlight() > 0 {
				all = append(all, newKeyHolder(x.Name, escrow.Credits(x.InUse), escrow.Credits(x.MaxInFlight()-x.InUse)))
			}
		}
	}
	if l := e.queues.forKey(p.concurrency.id, key); l != nil {
		for id := range l.holders { // any order: the caller sorts the holders
			t := cow.Get(e.tickets, id[:])
			all = append(all, KeyHolder{Name: t.holder, Used: escrow.Credits(t.permits)})
		}
	}
	return all
}

// adjust implements keyCounter. It always fails, because the count is that of the work in progress.
func (*concurrencyEngine) adjust(p *policyState, _ *resolvedKey, _ *AdjustKey, _ escrow.Credits) (escrow.Credits, *Wait, error) {
	return 0, nil, fmt.Errorf("policy: %q counts requests in flight, so a top-up, a reset or a refund is %w: "+
		"give the key a higher limit, or release its permits", p.Name, ErrUnsupported)
}

// limitChanged implements keyCounter. It serves the tickets that now fit, wakes those that can no
// longer be served, and sends every holder of a share its new share.
func (e *concurrencyEngine) limitChanged(p *policyState, key []byte, _ *keyLimit) {
	if _, waiting := e.queues.forKey(p.concurrency.id, string(key)).waiting(); waiting > 0 {
		e.m.outcome.WakesAllTickets = true
	}
	e.serveQueue(p, string(key))
	if c := e.editSharedLimit(p, string(key)); c != nil {
		e.updateSharedLimit(c, func(t *share.Env) {
			c.Resize(t, c.Limit)
			c.Announce(t)
		})
	}
}
