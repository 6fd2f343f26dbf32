package fsm

import (
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// generatorPools are prefixes of token budgets.
var generatorPools = []string{"x", "p1"}

// widen changes a policy to a random kind.
func (s *generator) widen(p *policy.Policy) {
	shape := pick(s, "shape", "plain", "leased by nodes", "fleet", "overdraft", "concurrency", "fair", "balance")
	if shape != "fleet" && shape != "fair" && shape != "balance" && s.one("cells", 2) == 1 {
		p.Rate = s.rate()
		p.Strategy, p.Limit, p.Cadence = p.Rate.Name, 0, escrow.Cadence{}
	}
	switch shape {
	case "leased by nodes":
		p.Leasing = policy.Leasing{ByNodes: true, Batch: 10}
	case "fleet":
		p.Leasing.ByNodes, p.FleetLeases = true, true
	case "fair":
		if p.Cadence.Kind != escrow.Fixed || p.Cadence.Anchor != 0 {
			*p = fixed(p.Name, p.Limit, 100)
			p.MaxKeys = 3
		}
		p.Kind, p.Patterns = policy.FairShare, pick(s, "weights", nil, policy.Sizes{"k0": {Weight: 500}, "k*": {Weight: 3000}})
	case "overdraft":
		p.Overdraft = true
		if p.HasFixedWindows() && p.Cadence.Kind != escrow.Fixed {
			p.Cadence = escrow.Cadence{Kind: escrow.Fixed, Period: 100}
		}
		if counter := pick(s, "pool", generatorPools...); p.HasFixedWindows() && counter != p.Name && s.one("shared", 4) > 0 {
			p.Counter = counter
		}
	case "balance":
		p.Cadence, p.Limit, p.Overdraft = escrow.Cadence{Kind: escrow.Never}, pick(s, "initial", p.Limit, 0), s.one("overdraft", 2) == 1
		if counter := pick(s, "pool", generatorPools...); counter != p.Name && s.one("shared", 2) > 0 {
			p.Counter = counter
		}
	case "concurrency":
		p.Kind = policy.Concurrency
		p.Concurrency = concurrency.DefaultConfig()
		p.Concurrency.MinLimit = 1 + s.one("minLimit", 3)
		p.Concurrency.InitialLimit = p.Concurrency.MinLimit + s.one("initialLimit", 2)
		p.Concurrency.MaxLimit = p.Concurrency.InitialLimit + s.one("maxLimit", 4)
		p.Concurrency.Algorithm = pick(s, "algorithm", concurrency.Gradient2, concurrency.AIMD)
		p.Concurrency.RTTWindow = pick(s, "rttWindow", 2, 100)
		if p.Rate.Name == "" && s.one("noRate", 2) == 1 {
			p.Strategy, p.Limit, p.Cadence = "", 0, escrow.Cadence{}
		}
	}
	if err := p.Validate(); err != nil {
		s.t.Fatalf("%+v: %v", p, err)
	}
}

func (s *generator) rate() strategy.Params {
	limit, period := pick(s, "rateLimit", 3.0, 1, 10, 2.5), pick(s, "ratePeriod", 100.0, 10, 30, 1000)
	switch s.one("rate", 5) {
	default:
		return strategy.Params{Name: strategy.GCRA, Limit: limit, Period: period, Burst: 1 + float64(s.one("burst", 4))}
	case 1:
		return strategy.Params{Name: strategy.TokenBucket, Burst: limit, Limit: 10, Period: period}
	case 2:
		return strategy.Params{Name: strategy.SlidingWindow, Limit: limit, Period: period, Buckets: 1 + s.one("buckets", 5)}
	case 3:
		return strategy.Params{Name: strategy.SlidingWindowLog, Limit: limit, Period: period}
	case 4:
		return strategy.Params{Name: strategy.SlidingWindow, Limit: limit, Period: period, Buckets: 10}
	}
}

// request generates a command for one of the ThrottleKit contract's unary calls. Half of the
// commands name a policy that serves them.
func (s *generator) request() Command {
	if s.queues && s.one("reservation", 5) == 4 {
		return s.reservationCommand()
	}
	if s.queues && s.one("adjust", 5) == 4 {
		return s.adjustment()
	}
	name := pick(s, "policy", "p0", "p0", "p1", "p2", "nobody")
	kinds := 6
	if s.queues {
		kinds = 8
	}
	kind := s.one("request", kinds)
	if p := s.m.lookUpPolicy([]byte(name)); p != nil && s.one("fitting", 4) > 0 {
		switch {
		case p.FleetLeases:
			kind = s.one("reserve", 2)
		case p.Overdraft:
			kind = 2
		case p.Kind == policy.Concurrency:
			kind = 3 + s.one("slot", kinds-3)
		default:
			kind = 0
		}
	}
	key := func() string { return pick(s, "key", "k0", "k0", "k1", "k2") }
	amount := func() int64 { return pick[int64](s, "amount", 1, 1, 2, 5, 60, strategy.MaxCost) }
	switch kind {
	default:
		if s.one("stacked", 4) == 3 {
			parts := []Part{{Policy: name, Key: key(), Cost: amount()}}
			for range s.one("parts", 3) {
				parts = append(parts, Part{Policy: pick(s, "also", name, "p0", "p1", "p2"), Key: key(), Cost: amount()})
			}
			return s.chargeOf(parts)
		}
		cost, keys := amount(), make([]string, s.one("keys", 4))
		for i := range keys {
			keys[i] = key()
		}
		return NewCheck(name, cost, keys...)
	case 1:
		return &FleetLease{Policy: name, Key: key(), Wants: amount()}
	case 2:
		return NewDebit(name, key(), amount())
	case 3:
		return &Admit{Policy: name, Key: key(), Nonce: [16]byte{byte(s.one("nonce", 200))}}
	case 4:
		if s.one("revoke", 3) == 2 {
			fence, _, _ := parseLeaseID([]byte(s.lease()))
			return Revoke{Policy: name, Token: max(1, fence)}
		}
		return &Release{LeaseID: s.lease(), Dropped: s.one("dropped", 3) == 2}
	case 5:
		c := &Heartbeat{}
		for range s.one("leases", 4) {
			c.LeaseIDs = append(c.LeaseIDs, s.lease())
		}
		return c
	case 6:
		c := Acquire{
			Policy: name, Key: pick(s, "lock", "", "", "k0"), Ticket: TicketID{byte(s.one("ticket", 9))}, N: int64(1 + s.one("permits", 3)),
		}
		c.TTL, c.Wait = pick(s, "ttl", MinTicketTTL, 5000), s.one("wait", 4) > 0
		if t := cow.Get(s.m.concurrency.tickets, c.Ticket[:]); t != nil && s.one("renews", 3) > 0 {
			c.Policy, c.Key, c.N, c.Token = s.m.names[t.limitID], t.key, t.permits, t.token
		}
		return c
	case 7:
		id := TicketID{byte(s.one("ticket", 9))}
		if t := cow.Get(s.m.concurrency.tickets, id[:]); t != nil && t.token != 0 && s.one("revoke", 2) == 1 {
			return Revoke{Policy: s.m.names[t.limitID], Token: t.token}
		}
		switch s.one("instead", 5) {
		case 3:
			return &RenewTickets{[]TicketRenewal{{id, 5000}, {TicketID{byte(s.one("ticket", 9))}, MinTicketTTL}}}
		case 4:
			return &PauseKey{Policy: name, Key: "k0", Duration: pick[clock.Millis](s, "pause", 0, 50, 5000)}
		}
		return ReleaseTicket{id}
	}
}

// lease generates a lease ID, usually a recent one.
func (s *generator) lease() string {
	if len(s.leases) == 0 || s.one("guess", 10) == 9 {
		return fmt.Sprintf("%x000-%032x", s.m.index, s.one("nonce", 3))
	}
	return s.leases[len(s.leases)-1-s.one("ago", min(5, len(s.leases)))]
}

// maybeIdempotent wraps a third of the eligible commands in an Idempotent, and sometimes repeats an
// earlier one, makes the command an item of a batch, or undoes an earlier charge instead.
func (s *generator) maybeIdempotent(c Command) Command {
	if !commands[c.kind()].allowsIdempotent || s.one("once", 3) < 2 {
		return c
	}
	if s.queues && len(s.undoable) > 0 && s.one("undo", 4) == 3 {
		return &Undo{Request: s.undoable[len(s.undoable)-1-s.one("ago", min(5, len(s.undoable)))]}
	}
	once := s.identify(c)
	if _, isCharge := c.(*Charge); isCharge && once.kind() != KindEndSequence {
		s.undoable = append(s.undoable, once)
	}
	return once
}

// identify implements maybeIdempotent for a command that gets an idempotency key or a position in a batch.
func (s *generator) identify(c Command) Command {
	if s.queues && s.one("sequenced", 2) == 1 {
		return s.sequenced(c)
	}
	if len(s.idempotents) > 0 && s.one("again", 2) == 1 {
		return s.idempotents[len(s.idempotents)-1-s.one("ago", min(5, len(s.idempotents)))]
	}
	return &Idempotent{Key: IdempotencyKey{byte(s.one("id", 200))}, Command: c}
}

// sequenced makes c an item of one of a few batches, or sometimes ends a sequence instead.
func (s *generator) sequenced(c Command) Command {
	id := s.one("sequence", len(s.epochs))
	h := BatchHeader{Sequence: SequenceID{byte(id)}, Epoch: s.epochs[id], Number: uint64(1 + s.one("batch", 5))}
	if s.one("end", 10) == 9 {
		return EndSequence{h.Sequence}
	}
	for n := uint64(1); n < h.Number; n++ {
		if s.one("unacknowledged", 2) == 1 {
			h.Unacknowledged = append(h.Unacknowledged, n)
		}
	}
	return &Sequenced{Batch: h, Position: s.one("position", 3), Command: c}
}

// chargeOf returns a charge of the parts in any mode, with any attributes.
func (s *generator) chargeOf(parts []Part) *Charge {
	c := &Charge{Parts: parts, Mode: pick(s, "mode", ModeAll, ModeAll, ModeAll, ModeEach, ModeTest)}
	isSet := func(label string) bool { return s.one(label, 5) == 4 }
	for i := range parts {
		p := &parts[i]
		p.Alternative = c.Mode != ModeEach && s.one("alternative", 3) == 2
		p.Incurred, p.Crossing, p.Shadow = isSet("incurred"), isSet("crossing"), isSet("shadow")
		if isSet("free") {
			p.Cost = 0
		}
	}
	return c
}
