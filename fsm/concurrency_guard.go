package fsm

import (
	"encoding/binary"

	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/policy"
)

// A guard is the concurrency limit of a policy.
//
// Invariant: inflight is the number of slots with its id, and so are tickets and ceilings. Nothing
// is given out while slots, permits and shares together are at or above the limit. They may be
// above it, since the limit can fall.
type guard struct {
	id           uint32 // of its slots
	inflight     int64
	tickets      int64 // that hold its permits, or wait for some
	sharedLimits int64 // keys of which edges have shares
	reclaimed    int64 // shares that ended because their edge was silent, a total
	limiter      concurrency.Limiter
	// retired: the policy was deleted or became one of another kind, and some slots have
	// not ended yet. They still count if the policy is made again meanwhile. There is no
	// limiter.
	retired bool
}

func (g *guard) clone() *guard {
	c := *g
	c.limiter = g.limiter.Clone()
	return &c
}

// applyPolicy follows a change of a policy. If the policy still limits concurrency, slots
// stay held and the estimate moves into the new bounds. Otherwise the guard is retired.
func (e *concurrencyEngine) applyPolicy(p *policyState) {
	switch {
	case p.deleted || p.Kind != policy.Guarded:
		e.retireGuard(p)
	case p.guard == nil:
		p.guard = &guard{id: e.m.newID(p.Name), limiter: concurrency.New(p.Guard)}
	case p.guard.retired:
		p.guard.retired, p.guard.limiter = false, concurrency.New(p.Guard)
	default:
		p.guard.limiter.Reconfigure(p.Guard)
		e.serveAllQueues(p)
	}
}

// retireGuard ends the concurrency limit of a policy. Slots, permits and shares cannot be
// renewed any more, and end within SlotTTL and MaxTicketTTL. Nobody waits any more.
func (e *concurrencyEngine) retireGuard(p *policyState) {
	switch {
	case p.guard == nil:
	case p.guard.unused():
		e.dropGuard(p)
	default:
		p.guard.retired, p.guard.limiter = true, concurrency.Limiter{}
		e.dropWaiters(p.guard.id)
	}
}

// records returns how many slots, tickets and ceilings a guard has.
func (g *guard) records() int64 { return g.inflight + g.tickets + g.sharedLimits }

func (g *guard) unused() bool { return g.records() == 0 }

func (e *concurrencyEngine) dropGuard(p *policyState) {
	delete(e.m.names, p.guard.id)
	p.guard = nil
}

// resetGuard follows a recovery, which has dropped all slots, tickets and shares of a policy.
func (e *concurrencyEngine) resetGuard(p *policyState) {
	if p.guard == nil {
		return
	}
	p.guard.inflight, p.guard.tickets, p.guard.sharedLimits = 0, 0, 0
	if p.guard.retired {
		e.dropGuard(p)
	}
}

// releaseSlot ends a slot and tells its guard how long it was held.
func (e *concurrencyEngine) releaseSlot(fence uint64, s *heldSlot, dropped bool) {
	p := e.m.policies.Edit([]byte(e.m.names[s.guard]))
	g := p.guard
	g.inflight--
	if !g.retired {
		g.limiter.Observe(e.m.now, e.m.now-s.start, s.inflightAtStart, dropped)
	} else if g.unused() {
		e.dropGuard(p)
	}
	e.slots.Delete(e.slotKey(fence))
	if g.tickets+g.sharedLimits > 0 {
		e.serveNext(g.id, "")
	}
}

// guardOf returns the guard that a slot is of, for writing.
func (e *concurrencyEngine) guardOf(s *heldSlot) *guard {
	return e.m.policies.Edit([]byte(e.m.names[s.guard])).guard
}

func appendGuardState(b []byte, g *guard) []byte {
	b = appendBool(b, g != nil)
	if g == nil {
		return b
	}
	b = binary.AppendUvarint(b, uint64(g.id))
	b = appendNumbers(b, g.inflight, g.tickets, g.sharedLimits, g.reclaimed)
	b = appendBool(b, g.retired)
	if g.retired {
		return b
	}
	return g.limiter.Append(b)
}

func (r *reader) guardState(c concurrency.Config) *guard {
	if !r.bool() {
		return nil
	}
	g := &guard{
		id:           r.id(),
		inflight:     int64(r.count(maxSlots)),
		tickets:      int64(r.count(maxTickets)),
		sharedLimits: int64(r.id()),
		reclaimed:    int64(r.int()),
		retired:      r.bool(),
	}
	if r.err != nil {
		return nil
	}
	if g.retired {
		return g
	}
	var err error
	g.limiter, r.buf, err = concurrency.Decode(c, r.buf)
	if err != nil {
		r.fail(err.Error())
	}
	return g
}
