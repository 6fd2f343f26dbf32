package fsm

import (
	"iter"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency/share"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A part of a reservation may name a policy that serves policy.Acquire, and its cost is then a number of permits. The concurrency engine
// is the counter of such a part, and gives it an ordinary ticket; reservation_permits.go ties the tickets to their reservation.

// permitRetry is the retry time, in ms, of a part that finds too few permits. Nobody knows when a holder will release some.
const permitRetry = 1000

// takesPermits reports whether a part under the policy takes permits instead of charging a cost.
func (p *policyState) takesPermits() bool { return p.Serves(policy.Acquire) }

// preparePermits returns an error if q cannot take permits under p. Otherwise it makes q a final part, because permits have no real
// cost. As in an Admit, the key has no effect unless the policy has a limit for each key.
func (q *requestedPart) preparePermits(p *policyState) error {
	const want = "none, because only a key's record or a pattern sets its limit under the concurrency limit %q"
	switch {
	case q.requested.Plan != "":
		return fieldError("plan", q.requested.Plan, want, p.Name)
	case q.requested.Limit != 0:
		return fieldError("limit", q.requested.Limit, want, p.Name)
	case !p.Concurrency.PerKey:
		q.key = nil
	}
	q.isEstimate, q.isCrossing = false, false
	return p.checkShortenedKey(q.key)
}

// The engine has no record for a key, and recalls nothing for a part, so these methods of counter have nothing to do.

func (*concurrencyEngine) locate(*policyState, []byte) (none cow.Location) { return none }
func (*concurrencyEngine) expect(cow.Location)                             {}
func (*concurrencyEngine) prefetch()                                       {}
func (*concurrencyEngine) hasRecord(*policyState, []byte) bool             { return true }
func (*concurrencyEngine) mayRecall(*part, clock.Millis) bool              { return false }
func (*concurrencyEngine) recall(*part) *Wait                              { return nil }

// test implements counter. Only the leader's queue tests a reservation without a command. A reservation does not wait for permits, so
// they count as free in such a test.
func (e *concurrencyEngine) test(x *part, now clock.Millis) {
	p, key := x.policy, string(x.key)
	limit := e.limitInForce(p, key, e.findSharedLimit(p.concurrency, key), now)
	x.Decision = strategy.Decision{Allowed: true, Limit: limit, Remaining: limit, ResetAt: int64(now)}
	if x.isTest() {
		return
	}
	x.Remaining = max(0, e.freePermits(p, key))
	if e.permitsAvailable(p, key, x.need) {
		return
	}
	x.Allowed, x.Reason, x.RetryAfter, x.ResetAt = false, strategy.ReasonLimit, permitRetry, int64(now)+permitRetry
	if x.ownNeed() > int64(e.configOf(p, key, nil, now).MaxLimit) {
		x.MarkTooLarge()
	}
}

// count implements counter. The reservation engine then calls grantTicket, because the ID of the ticket depends on the reservation.
func (*concurrencyEngine) count(x *part) { x.Remaining = max(0, x.Remaining-x.cost) }

// noteDenial implements counter. The refusal makes edges give back the idle parts of their shares.
func (e *concurrencyEngine) noteDenial(x *part) {
	if c := e.editSharedLimit(x.policy, string(x.key)); c != nil && x.Reason == strategy.ReasonLimit {
		e.updateSharedLimit(c, func(t *share.Env) { c.RecordRefusal(t, x.cost) })
	}
}

// grantTicket gives the permits of a part, which test has found to be free, to a new ticket that lasts for ttl ms.
func (e *concurrencyEngine) grantTicket(id TicketID, x *part, holder string, ttl clock.Millis) {
	t := cow.Put(e.tickets, id[:], &ticket{
		limitID: x.policy.concurrency.id, key: string(x.key), permits: x.cost,
		order: e.orderOfNewTicket(), token: e.nextToken(), holder: holder,
		caller: e.m.bounds.currentCaller(),
	})
	x.policy.concurrency.tickets++
	e.queues.add(id, t)
	e.extendTicket(id, t, e.m.now+ttl)
	e.editSharedLimit(x.policy, t.key) // The edges' shares must leave room for the permits.
}

// existingTickets yields the tickets with the IDs idOf(0), idOf(1) and so on, for reading, until one does not exist.
func (e *concurrencyEngine) existingTickets(idOf func(n int) TicketID) iter.Seq2[TicketID, *ticket] {
	return func(yield func(TicketID, *ticket) bool) {
		for n := 0; e.tickets.Len() > 0; n++ {
			id := idOf(n)
			if t := cow.Get(e.tickets, id[:]); t == nil || !yield(id, t) {
				return
			}
		}
	}
}

// renewTogether makes all of the tickets last for at least ttl ms, or none if one of them can no longer be renewed. Expired permits are
// never restored, because another client may hold them by now.
func (e *concurrencyEngine) renewTogether(tickets iter.Seq2[TicketID, *ticket], ttl clock.Millis) (isHeld, isRevoked bool) {
	for _, t := range tickets {
		p, isOverdue := e.m.owner(t.limitID), t.expiresAt <= e.m.now
		// The end of a trial in shadow mode must not cost the holder its enforced permits.
		isWithdrawn := p.concurrency.retired && !p.Shadow
		if isOverdue || t.revoked || isWithdrawn {
			return false, t.revoked && !isOverdue
		}
		isHeld = true
	}
	for id := range tickets {
		e.extendTicket(id, cow.Edit(e.tickets, id[:]), e.m.now+ttl)
	}
	return isHeld, false
}

// revokeTicket ends the renewals of a ticket that holds permits.
func (e *concurrencyEngine) revokeTicket(id TicketID) { cow.Edit(e.tickets, id[:]).revoked = true }

// recoverFrom extends the recovery holds until the tickets of old, the engine of the recovered state at the time before, have
// expired. Their rule may have had a longer reserveFor than it has now.
func (e *concurrencyEngine) recoverFrom(old *concurrencyEngine, before clock.Millis) {
	for _, t := range cow.All(old.tickets) { // any order: only the maximum is kept
		if p := e.m.editPolicy([]byte(e.m.names[t.limitID])); p != nil {
			p.notBefore = max(p.notBefore, min(e.m.now+t.expiresAt-before+clock.Resolution, clock.MaxInstant))
		}
	}
}
