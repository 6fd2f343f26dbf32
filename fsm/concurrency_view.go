package fsm

import (
	"cmp"
	"encoding/binary"
	"iter"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/concurrency/share"
	"github.com/tkcoord/tkcoord/policy"
)

// An Occupancy says who has how much of the concurrency limit of one key.
type Occupancy struct {
	Config    concurrency.Config
	Limit     int64 // in force
	Slots     int64
	Reclaimed int64          // how many shares ended because their edge was silent, of all keys
	Shares    []share.Member // the largest first
	Tickets   []TicketState  // those with permits, then the queue in its order
}

// A TicketState is one caller who holds permits, or waits for some.
type TicketState struct {
	Holder string
	N      int64
	Token  uint64 // 0 while it waits
	order  uint64
}

// OccupancyOf describes the concurrency limit of a key, which is "" unless the policy has a
// limit for each. It visits all tickets. It fails with ErrUnknownPolicy or a
// FieldError.
func (v *View) OccupancyOf(name, key string) (Occupancy, error) {
	p := v.policies.Get([]byte(name))
	switch {
	case p == nil || p.deleted:
		return Occupancy{}, unknownPolicy([]byte(name))
	case p.Kind != policy.Guarded:
		return Occupancy{}, fieldError("policy", name, "one with concurrency; this one is %v", p.Kind)
	}
	if err := p.checkConcurrencyKey(key); err != nil {
		return Occupancy{}, err
	}
	c := v.concurrency.findSharedLimit(p.guard, key)
	o := Occupancy{Config: p.Guard, Limit: p.concurrencyLimit(c, v.now), Slots: p.guard.inflight, Reclaimed: p.guard.reclaimed}
	if c != nil {
		o.Shares, o.Config = slices.Clone(c.Members()), p.Guard.ForEdges(len(c.Members()))
		slices.SortFunc(o.Shares, func(a, b share.Member) int {
			return cmp.Or(cmp.Compare(b.Hold(), a.Hold()), cmp.Compare(a.Name, b.Name), cmp.Compare(a.Holder, b.Holder))
		})
	}
	for _, t := range v.concurrency.tickets.Sorted() {
		if t.guard == p.guard.id && t.key == key {
			o.Tickets = append(o.Tickets, TicketState{t.holder, t.permits, t.token, t.order})
		}
	}
	slices.SortFunc(o.Tickets, func(a, b TicketState) int { return cmp.Compare(a.order, b.order) })
	return o, nil
}

// findSharedLimit returns the ceiling of a key for reading, or nil. Several goroutines may call it.
func (e *concurrencyEngine) findSharedLimit(g *guard, key string) *sharedLimit {
	if g.sharedLimits == 0 {
		return nil
	}
	return e.sharedLimits.Get(append(binary.BigEndian.AppendUint32(nil, g.id), key...))
}

// allSharedLimits yields every ceiling with its key in the table, for reading only.
func (e *concurrencyEngine) allSharedLimits() iter.Seq2[string, *sharedLimit] {
	return e.sharedLimits.Sorted()
}

func (e *concurrencyEngine) guardStatus(p *policyState) GuardStatus {
	g := p.guard
	s := GuardStatus{
		Limit: g.limiter.Limit(), InFlight: g.inflight + e.queues.held(g.id), LastRTT: g.limiter.LastRTT(), Reclaimed: g.reclaimed,
	}
	s.LowestRTT, s.Sampled = g.limiter.LowestRTT()
	_, s.Waiting = e.queues.forKey(g.id, "").waiting()
	if c := e.findSharedLimit(g, ""); c != nil {
		s.Limit = p.concurrencyLimit(c, e.m.now)
		for _, x := range c.Members() {
			s.InFlight += x.InUse
			s.Shared += x.Hold()
			s.Recalled += x.Hold() - x.Share
			s.Waiting += x.Waiting
		}
	}
	return s
}

// A GuardStatus is the present state of the concurrency limit of a Guarded
// policy.
type GuardStatus struct {
	Limit    int64 // requests that may be in flight, with perKey of each key
	InFlight int64 // slots and permits of all keys, and what edges last reported of their shares
	// Shared is what edges may have in flight, and Recalled the part of it that they were asked to
	// give back. Waiting are the requests that wait, at edges and for permits. With perKey, shares
	// and those who wait count only for the key "".
	Shared, Recalled, Waiting int64
	Reclaimed                 int64 // shares that ended because their edge was silent, a total
	LastRTT                   clock.Millis
	// LowestRTT is the lowest of the samples in the limiter's window. Sampled says
	// whether there are any.
	LowestRTT clock.Millis
	Sampled   bool
}

// A SlotState is one slot that is held.
type SlotState struct {
	Policy     string // "" if it is gone
	Fence      uint64
	LeaseID    string
	AtAcquire  int64 // slots of the policy when it was taken, itself included
	Start, End clock.Millis
}

// Slots calls f for each slot, in the order of the snapshot, until f returns
// false.
func (v *View) Slots(f func(SlotState) bool) {
	names := v.policyNames()
	for k, s := range v.concurrency.slots.Sorted() {
		fence := binary.BigEndian.Uint64([]byte(k))
		if !f(SlotState{names[s.guard], fence, leaseID(fence, s.nonce), s.inflightAtStart, s.start, s.expiresAt}) {
			return
		}
	}
}

// SlotPolicy returns the name of the policy under which a slot was taken. held is false if the lease id names no slot.
// SlotPolicy only reads, so it may run concurrently with other queries.
func (m *Machine) SlotPolicy(leaseID string) (name string, held bool) {
	fence, nonce, ok := parseLeaseID([]byte(leaseID))
	if !ok {
		return "", false
	}
	s := m.concurrency.slots.Get(binary.BigEndian.AppendUint64(nil, fence))
	if s == nil || s.nonce != nonce {
		return "", false
	}
	return m.names[s.guard], true
}

// TicketToken returns the fencing token of a ticket, 0 while it waits. exists is false if there is no
// such ticket.
func (m *Machine) TicketToken(id TicketID) (token uint64, exists bool) {
	if t := m.concurrency.tickets.Get(id[:]); t != nil {
		return t.token, true
	}
	return 0, false
}
