package fsm

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/bound"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// Reserve is the command that sets the estimated costs of a request aside, under all of its parts or none.
// It is decided like a Stack, and its Result has the same Decisions and Wait. If it is allowed,
// Result.Reservation names the reservation for a Settle. A reservation that nobody settles is
// charged in full when it expires.
//
// Unlike a debit, an estimate must fit into what is left of a token budget. Two policies must not
// share a pool, and a part under a leaky bucket must be final. At the caller's part of
// Settings.MaxReservations the command is refused with ErrExhausted, and in a region that has
// inherited all of the policies with ErrForward. If a region has inherited some of them, it only
// tests its own parts, as it does for a Stack.
type Reserve struct {
	Parts []ReservedPart // 1 to MaxParts
	// TTL is in how many ms the reservation expires, from 1 to MaxReservationTTL.
	TTL clock.Millis
	// MaxDelay is as in a Stack.
	MaxDelay int64
	// Owner names the only caller that may settle the reservation. It has at most bound.MaxOwnerLen
	// bytes, and may be "".
	Owner string
	// Nonce must be random. It becomes a part of the reservation's ID.
	Nonce [16]byte
}

// A ReservedPart is one part of a Reserve.
type ReservedPart struct {
	Part
	// Final is true if Cost is the real cost, which is charged at once.
	Final bool
}

// A Reservation is the response to an allowed Reserve.
type Reservation struct {
	ID        string       // at most MaxLeaseIDLen bytes
	ExpiresAt clock.Millis // on the cluster clock
}

func (*Reserve) kind() Kind { return KindReserve }

// Validate reports the first field that is out of range.
func (c *Reserve) Validate() error {
	switch {
	case c.TTL < 1 || c.TTL > MaxReservationTTL:
		return fieldError("ttl_ms", c.TTL, "1 to %d", MaxReservationTTL)
	case len(c.Owner) > bound.MaxOwnerLen:
		return fieldError("owner", abbreviate(c.Owner), "at most %d bytes", bound.MaxOwnerLen)
	}
	return c.AsStack().Validate()
}

// AsStack returns the Stack that has the same parts.
func (c *Reserve) AsStack() *Stack {
	stack := &Stack{Parts: make([]Part, len(c.Parts)), MaxDelay: c.MaxDelay}
	for i, p := range c.Parts {
		stack.Parts[i] = p.Part
	}
	return stack
}

func (c *Reserve) append(b []byte) []byte {
	b = appendList(b, c.Parts, func(b []byte, p *ReservedPart) []byte {
		return appendBool(appendRequested(appendNumbers(appendAmount(b, p.Policy, p.Key, p.Cost), p.Limit), p.Requested), p.Final)
	})
	return append(appendString(appendNumbers(b, int64(c.TTL), c.MaxDelay), c.Owner), c.Nonce[:]...)
}

func (r *reader) reserve() *Reserve {
	parts := readList(r, MaxParts, func(r *reader) ReservedPart {
		return ReservedPart{
			Part: Part{
				Policy: r.policyName(), Key: string(r.key()), Cost: r.amount(), Limit: int64(r.credits()), Requested: r.requested(),
			},
			Final: r.bool(),
		}
	})
	return &Reserve{
		Parts: parts, TTL: r.millis(), MaxDelay: int64(r.count(strategy.MaxQueue)), Owner: r.string(bound.MaxOwnerLen), Nonce: r.nonce(),
	}
}

var reserveCommand = func() commandSpec {
	c := newCommandSpec(KindReserve, (*reader).reserve, asCommand, func(m *Machine, c *Reserve) Result { return m.reservations.reserve(c) })
	c.nonceLen = len(Reserve{}.Nonce)
	return chargeCaller(allowIdempotent(c))
}()

// reservationReply encodes the Result of an allowed Reserve: its decisions, followed by the reservation.
var reservationReply = replyCodec{
	matches: func(r *Result) bool { return r.Reservation != nil },
	append: func(b []byte, r *Result) []byte {
		return appendNumbers(appendString(decisionsReply.append(b, r), r.Reservation.ID), r.Reservation.ExpiresAt)
	},
	read: func(r *reader, res *Result) {
		decisionsReply.read(r, res)
		res.Reservation = &Reservation{ID: string(r.leaseID()), ExpiresAt: r.millis()}
	},
}

// reserve executes a Reserve.
func (e *reservationEngine) reserve(c *Reserve) Result {
	if err := c.Validate(); err != nil {
		return Result{Err: err}
	}
	parts := make([]stackPart, len(c.Parts))
	for i, p := range c.Parts {
		k := locatedKey{key: []byte(p.Key), requested: p.Requested, maxDelay: c.MaxDelay}
		parts[i] = stackPart{policyName: []byte(p.Policy), locatedKey: k, cost: p.Cost, limit: p.Limit}
		if !p.Final {
			parts[i].estimated = p.Cost
		}
	}
	if e.m.regions.hasParent() {
		if own := slices.DeleteFunc(slices.Clone(parts), e.m.regions.isInheritedPart); len(own) > 0 && len(own) < len(parts) {
			if err := e.resolveParts(slices.Clone(own)); err != nil {
				return Result{Err: err}
			}
			return e.m.regions.testOwnParts(parts, own)
		}
	}
	if err := e.resolveParts(parts); err != nil {
		return Result{Err: err}
	}
	parts = appendWindowParts(e.m, parts)
	res := Result{Wait: decideParts(e.m, parts, false, true), Decisions: e.m.allocDecisions(len(c.Parts))}
	for i := range c.Parts {
		res.Decisions[i] = parts[parts[i].first].Decision
	}
	if res.Wait == nil && !slices.ContainsFunc(res.Decisions, func(d strategy.Decision) bool { return !d.Allowed }) {
		res.Reservation = e.store(c, parts)
	}
	return res
}

// resolveParts is like Machine.resolveParts, but also fails if the parts cannot be reserved.
func (e *reservationEngine) resolveParts(parts []stackPart) error {
	if err := e.m.resolveParts(parts); err != nil {
		return err
	}
	holds := 0
	for i := range parts {
		p, key := parts[i].policy, parts[i].key
		if parts[parts[i].first].estimated > 0 {
			holds += 1 + len(p.windows)
		}
		// Such parts would be tested independently, and could exceed the pool together.
		sharesPool := func(x stackPart) bool {
			return x.policy != p && bytes.Equal(x.key, key) && p.id == x.policy.id
		}
		if slices.ContainsFunc(parts[:i], sharesPool) {
			return fieldError("parts", fmt.Sprintf("two policies with the pool of %q", p.Name), "one policy of each pool for a key")
		}
		if p.Strategy == policy.LeakyBucket && parts[i].estimated > 0 {
			return fmt.Errorf("policy: %q is a leaky bucket, under which an estimate is %w: mark the part as final", p.Name, ErrUnsupported)
		}
	}
	return e.m.bounds.check(boundReservations, max(1, holds))
}

// store records the reservation of an allowed Reserve, whose parts have been charged.
func (e *reservationEngine) store(c *Reserve, parts []stackPart) *Reservation {
	r := &reservation{owner: c.Owner, nonce: c.Nonce, deadline: min(e.m.now+c.TTL, clock.MaxInstant)}
	for i, p := range c.Parts {
		r.estimates = append(r.estimates, p.Cost)
		if p.Final {
			r.final |= 1 << i
		}
	}
	for i := range parts {
		x := &parts[i]
		if x.first != i || x.estimated == 0 || !x.isChargeable(parts) {
			continue
		}
		count := e.countOf(x.policy, x.key, e.m.now)
		x.policy.Counters.countReservation(escrow.Credits(x.estimated))
		for j, p := range c.Parts {
			if !p.Final && parts[j].first == x.owner {
				r.holds = append(r.holds, hold{j, x.policy.Name, x.requested, count, x.isPending || count.window != 0})
			}
		}
	}
	r.caller = e.m.bounds.take(boundReservations, r.weight())
	number := e.m.index<<positionBits | uint64(e.m.position)
	e.reservations.Put(reservationKey(number), r)
	e.schedule(number, r.deadline)
	e.countHolds(r, 1)
	return &Reservation{ID: e.idOf(number, c.Nonce), ExpiresAt: r.deadline}
}

// Settle is the command that ends a reservation with the real costs of its request. A cost below
// its estimate gives the difference back. A cost above it is charged in full, even beyond the
// limit. Under a policy with windows, both apply only while the window of the reservation lasts.
//
// A repeat with the same costs changes nothing, and neither does a Settle after the reservation has
// expired; see Result.Settlement. The command is refused with ErrUnknownReservation, with
// ErrSettled if the reservation was settled with other costs, with ErrForward in a region that has
// not made the reservation, or with a FieldError if the costs do not match the parts.
type Settle struct {
	ID string
	// Costs has one element for each part of the Reserve, in [0, strategy.MaxCost]. A single
	// element stands for all parts that are not final, if their estimates are equal. Otherwise that
	// of a final part must be its original cost.
	Costs []int64
	// Owner must equal Reserve.Owner.
	Owner string
	// DryRun is true if the command must have its usual result, but change nothing.
	DryRun bool
}

// A Settlement is the response to a Settle.
type Settlement struct {
	// Repeated is true if the reservation had already been settled with the same costs. Late is
	// true if it had expired, and was therefore charged its estimates.
	Repeated, Late bool
	// Costs has the cost that was charged for each part. It must not be modified.
	Costs []int64
}

func (*Settle) kind() Kind { return KindSettle }

// Validate reports the first field that is out of range.
func (c *Settle) Validate() error {
	switch n := len(c.Costs); {
	case n < 1 || n > MaxParts:
		return fieldError("costs", fmt.Sprintf("%d of them", n), "1 to %d", MaxParts)
	case len(c.Owner) > bound.MaxOwnerLen:
		return fieldError("owner", abbreviate(c.Owner), "at most %d bytes", bound.MaxOwnerLen)
	}
	for _, cost := range c.Costs {
		if cost < 0 || cost > strategy.MaxCost {
			return fieldError("cost", cost, "0 to %d", int64(strategy.MaxCost))
		}
	}
	if c.ID == "" || len(c.ID) > MaxLeaseIDLen {
		return unknownReservation(c.ID, malformedID)
	}
	return nil
}

func (c *Settle) append(b []byte) []byte {
	b = appendList(appendString(b, c.ID), c.Costs, func(b []byte, n *int64) []byte { return appendNumbers(b, *n) })
	return appendBool(appendString(b, c.Owner), c.DryRun)
}

func (r *reader) settle() *Settle {
	return &Settle{
		ID: string(r.leaseID()), Costs: readList(r, MaxParts, func(r *reader) int64 { return int64(r.credits()) }),
		Owner: r.string(bound.MaxOwnerLen), DryRun: r.bool(),
	}
}

var settleCommand = newCommandSpec(KindSettle, (*reader).settle, asCommand, func(m *Machine, c *Settle) Result {
	settlement, err := m.reservations.settle(c)
	return Result{Err: err, ResultDetails: ResultDetails{Settlement: settlement}}
})

// settle executes a Settle.
func (e *reservationEngine) settle(c *Settle) (*Settlement, error) {
	number, r, err := e.find(c.ID, c.Owner)
	if err := cmp.Or(c.Validate(), err); err != nil {
		return nil, err
	}
	if r.state == reservationExpired {
		return &Settlement{Late: true, Costs: r.estimates}, nil
	}
	costs, err := r.costsOfParts(c.Costs)
	switch {
	case r.state == reservationSettled && (err != nil || !slices.Equal(costs, r.estimates)):
		return nil, fmt.Errorf("id: %q: %w: they were %v", c.ID, ErrSettled, r.estimates)
	case r.state == reservationSettled:
		return &Settlement{Repeated: true, Costs: costs}, nil
	case err != nil:
		return nil, err
	}
	if !c.DryRun {
		e.end(number, r, reservationSettled, costs, e.m.now)
	}
	return &Settlement{Costs: costs}, nil
}

// costsOfParts returns one real cost for each part, given Settle.Costs.
func (r *reservation) costsOfParts(given []int64) ([]int64, error) {
	isFinal := func(i int) bool { return r.final&(1<<i) != 0 }
	costs := slices.Clone(r.estimates)
	if len(given) == len(costs) && len(given) > 1 {
		for i := range costs {
			if isFinal(i) && given[i] != costs[i] {
				return nil, fieldError(fmt.Sprintf("costs[%d]", i), given[i], "%d, because the part is final", costs[i])
			}
		}
		return given, nil
	}
	if len(given) != 1 {
		return nil, fieldError("costs", fmt.Sprintf("%d of them", len(given)), "one for each of the %d parts", len(costs))
	}
	first := -1 // the first part that is not final
	for i := range costs {
		switch {
		case isFinal(i):
			continue
		case first < 0:
			first = i
		case r.estimates[i] != r.estimates[first]:
			return nil, fieldError("cost", given[0], "one cost for each of the %d parts, because their estimates differ", len(costs))
		}
		costs[i] = given[0]
	}
	return costs, nil
}
