package fsm

import (
	"cmp"
	"encoding/binary"
	"iter"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/concurrency/share"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
)

// An Occupancy describes how the concurrency limit of one key is divided among slots, edges and
// tickets.
type Occupancy struct {
	// Config is the policy's concurrency configuration, with the key's own limit, and with a longer
	// Heartbeat if many edges share the limit.
	Config concurrency.Config
	// Limit is the concurrency limit that is currently in force.
	Limit int64
	// Slots is the number of slots that Admit has granted and that are still held. It excludes
	// permits, and requests under the shares of edges.
	Slots int64
	// Reclaimed is the cumulative number of shares that expired because no report renewed them,
	// over all keys of the policy.
	Reclaimed int64
	// Shares lists the shares of edges and regions, sorted by Member.MaxInFlight, largest first.
	Shares []share.Member
	// Tickets lists the tickets in the order of their creation, so those that hold permits come
	// before those that wait.
	Tickets []TicketState
	// SlotHolders describes each of the Slots, oldest first.
	SlotHolders []TicketState
}

// A TicketState describes one ticket: a client that holds N permits or waits for them. It also describes a slot,
// whose N is 1.
type TicketState struct {
	// Holder is the name that the client has given, or else that of the caller.
	Holder string
	// Key is "" unless the policy has a limit per key.
	Key string
	N   int64
	// ExpiresAt is when the ticket expires unless it is renewed, on the cluster clock.
	ExpiresAt clock.Millis
	// Revoked is true if a Revoke has ended the renewals.
	Revoked bool
	// Token is the fencing token of the permits. It is 0 while the ticket waits.
	Token uint64
	// order is the sort key of Occupancy.Tickets. It is lower for a ticket that was created
	// earlier.
	order uint64
}

func (t *ticket) describe() TicketState {
	return TicketState{
		Holder: cmp.Or(t.holder, t.caller.String()), Key: t.key, N: t.permits, ExpiresAt: t.expiresAt, Revoked: t.revoked,
		Token: t.token, order: t.order,
	}
}

func (s *heldSlot) describe(fence uint64) TicketState {
	return TicketState{Holder: s.caller.String(), Key: s.key, N: 1, ExpiresAt: s.expiresAt, Revoked: s.revoked, Token: fence, order: fence}
}

// OccupancyOf describes the concurrency limit of a key. The key must be "" unless the policy has a
// limit per key. OccupancyOf scans the tickets and slots of all policies. It fails with ErrUnknownPolicy or a
// FieldError.
func (v *View) OccupancyOf(name, key string) (Occupancy, error) {
	p := v.lookUpPolicy([]byte(name))
	switch {
	case !p.isLive():
		return Occupancy{}, unknownPolicy([]byte(name))
	case p.Kind != policy.Concurrency:
		return Occupancy{}, fieldError("policy", name, "one with concurrency; this one is %v", p.Kind)
	}
	if err := p.checkConcurrencyKey(key); err != nil {
		return Occupancy{}, err
	}
	c := v.concurrency.findSharedLimit(p.concurrency, key)
	e := &v.readOnlyMachine().concurrency
	o := Occupancy{Config: e.configOf(p, key, c, v.now), Limit: e.limitInForce(p, key, c, v.now), Reclaimed: p.concurrency.reclaimed}
	if c != nil {
		o.Shares = slices.Clone(c.Members())
		slices.SortFunc(o.Shares, func(a, b share.Member) int {
			return cmp.Or(cmp.Compare(b.MaxInFlight(), a.MaxInFlight()), cmp.Compare(a.Name, b.Name), cmp.Compare(a.Holder, b.Holder))
		})
	}
	for _, t := range cow.Sorted(v.concurrency.tickets) {
		if t.limitID == p.concurrency.id && t.key == key {
			o.Tickets = append(o.Tickets, t.describe())
		}
	}
	for fence, s := range cow.All(v.concurrency.slots) {
		countsForKey := !p.Concurrency.PerKey || !s.perKey || s.key == key // See heldSlots.
		if s.limitID == p.concurrency.id && countsForKey {
			o.SlotHolders = append(o.SlotHolders, s.describe(binary.BigEndian.Uint64([]byte(fence))))
		}
	}
	o.Slots = int64(len(o.SlotHolders))
	byAge := func(a, b TicketState) int { return cmp.Compare(a.order, b.order) }
	slices.SortFunc(o.Tickets, byAge)
	slices.SortFunc(o.SlotHolders, byAge)
	return o, nil
}

// findSharedLimit returns the sharedLimit of a key for reading, or nil if there is none. It uses no
// scratch memory, so it may run concurrently with other queries.
func (e *concurrencyEngine) findSharedLimit(l *concurrencyLimit, key string) *sharedLimit {
	if l.sharedLimits == 0 {
		return nil
	}
	return cow.Get(e.sharedLimits, append(binary.BigEndian.AppendUint32(nil, l.id), key...))
}

// allSharedLimits yields every sharedLimit with its table key. The caller must not modify the
// records.
func (e *concurrencyEngine) allSharedLimits() iter.Seq2[string, *sharedLimit] {
	return cow.Sorted(e.sharedLimits)
}

func (e *concurrencyEngine) status(p *policyState) ConcurrencyStatus {
	l := p.concurrency
	s := ConcurrencyStatus{
		Limit: l.limiter.Limit(e.m.now), InFlight: l.inflight + e.queues.held(l.id), LastRTT: l.limiter.LastRTT(), Reclaimed: l.reclaimed,
	}
	s.LowestRTT, s.Sampled = l.limiter.LowestRTT()
	_, s.Waiting = e.queues.forKey(l.id, "").waiting()
	if c := e.findSharedLimit(l, ""); c != nil {
		s.Limit = e.limitInForce(p, "", c, e.m.now)
		for _, x := range c.Members() {
			s.InFlight += x.InUse
			s.Shared += x.MaxInFlight()
			s.Recalled += x.MaxInFlight() - x.Share
			s.Waiting += x.Waiting
		}
	}
	return s
}

// A ConcurrencyStatus is the current state of the concurrency limit of a policy.
type ConcurrencyStatus struct {
	// Limit is the concurrency limit, which applies to each key if the policy sets perKey. If edges
	// have shares for the key "", it is the limit in force for that key. Otherwise it is the
	// limiter's value, which ignores a recovery hold, the edges' estimates and a region's share.
	Limit int64
	// InFlight is the number of held slots and permits of all keys, plus the in-flight requests
	// that edges last reported for the key "".
	InFlight int64
	// Shared is how many requests edges may have in flight under their shares. Recalled is the part
	// of Shared that the edges have been asked to return. Waiting is the number of requests that
	// wait at edges plus the number of permits that tickets wait for. If the policy sets perKey,
	// these three fields cover only the key "".
	Shared, Recalled, Waiting int64
	// Reclaimed is the cumulative number of shares that expired because no report renewed them.
	Reclaimed int64
	// LastRTT is the limiter's newest latency sample, in ms, or 0 if it has none.
	LastRTT clock.Millis
	// LowestRTT is the lowest of the limiter's recent latency samples, in ms. Sampled is false if
	// the limiter has no sample yet.
	LowestRTT clock.Millis
	Sampled   bool
}

// SlotPolicy returns the name of the policy under which a slot was taken. held is false if the
// lease id names no slot. SlotPolicy only reads, so it may run concurrently with other queries.
func (m *Machine) SlotPolicy(leaseID string) (name string, held bool) {
	fence, nonce, ok := parseLeaseID([]byte(leaseID))
	if !ok {
		return "", false
	}
	s := cow.Get(m.concurrency.slots, binary.BigEndian.AppendUint64(nil, fence))
	if s == nil || s.nonce != nonce {
		return "", false
	}
	return m.names[s.limitID], true
}

// TicketStatus reports whether a ticket exists, and whether the next Acquire would end its wait: the ticket
// has its permits or can get them, or its policy is gone, or its key is blocked or has a limit that is too low.
func (m *Machine) TicketStatus(id TicketID) (exists, decided bool) {
	e := &m.concurrency
	t := cow.Get(e.tickets, id[:])
	if t == nil {
		return false, false
	}
	p := m.owner(t.limitID)
	if t.token != 0 || p.concurrency.retired {
		return true, true
	}
	if e.isBlocked(p, t.key, nil, m.now) || e.checkAcquire(p, &Acquire{Key: t.key, N: t.permits}) != nil {
		return true, true
	}
	// If edges have shares of the limit, their reports serve the queue.
	isNext := e.queues.forKey(t.limitID, t.key).waiters.first().id == id && e.findSharedLimit(p.concurrency, t.key) == nil
	return true, isNext && t.permits <= e.limitInForce(p, t.key, nil, m.now)-e.heldPermits(p, t.key)
}
