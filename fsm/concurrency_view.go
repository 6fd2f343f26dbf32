package fsm

import (
	"cmp"
	"encoding/binary"
	"slices"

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
	place  uint64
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
	if err := p.takesKey(key); err != nil {
		return Occupancy{}, err
	}
	c := v.ceilingAt(p.guard, key)
	o := Occupancy{Config: p.Guard, Limit: v.limitOf(p, c), Slots: p.guard.inflight, Reclaimed: p.guard.reclaimed}
	if c != nil {
		o.Shares, o.Config = slices.Clone(c.Members()), p.Guard.Among(len(c.Members()))
		slices.SortFunc(o.Shares, func(a, b share.Member) int {
			return cmp.Or(cmp.Compare(b.Hold(), a.Hold()), cmp.Compare(a.Name, b.Name), cmp.Compare(a.Holder, b.Holder))
		})
	}
	for _, t := range v.tickets.Sorted() {
		if t.guard == p.guard.id && t.key == key {
			o.Tickets = append(o.Tickets, TicketState{t.holder, t.n, t.token, t.place})
		}
	}
	slices.SortFunc(o.Tickets, func(a, b TicketState) int { return cmp.Compare(a.place, b.place) })
	return o, nil
}

// ceilingAt returns the ceiling of a key for reading, or nil. Several goroutines may call it.
func (s *state) ceilingAt(g *guard, key string) *ceiling {
	if g.ceilings == 0 {
		return nil
	}
	return s.ceilings.Get(append(binary.BigEndian.AppendUint32(nil, g.id), key...))
}
