package fsm

import (
	"cmp"
	"fmt"
	"iter"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/internal/bound"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A Reservation is the response to an admitted Charge that has ReservationTerms.
type Reservation struct {
	ID        string       // at most MaxLeaseIDLen bytes
	ExpiresAt clock.Millis // on the cluster clock
	// PermitTTL is 0 unless the reservation holds permits. Their holder may rely on them for this many ms on its own clock, counted from
	// before it first sent the request. The margin for clock drift has been subtracted.
	PermitTTL clock.Millis
	// PermitsInShadow is true if all of those permits belong to parts in shadow mode, so that their loss must not stop the work.
	PermitsInShadow bool
}

// reservationReply encodes the Result of a Charge that has made a reservation: its decisions, followed by the reservation.
var reservationReply = replyCodec{
	matches: func(r *Result) bool { return r.Reservation != nil },
	append: func(b []byte, r *Result) []byte {
		x := r.Reservation
		return appendBool(appendNumbers(appendString(decisionsReply.append(b, r), x.ID), x.ExpiresAt, x.PermitTTL), x.PermitsInShadow)
	},
	read: func(r *reader, res *Result) {
		decisionsReply.read(r, res)
		res.Reservation = &Reservation{ID: string(r.leaseID()), ExpiresAt: r.millis(), PermitTTL: r.millis(), PermitsInShadow: r.bool()}
	},
}

// CheckReservedPolicies returns a FieldError if the policies of a reservation include both a local policy of a region and a policy
// of the root. A reservation is one command in one log, so one cluster must own all of its policies. policies yields the name of
// each policy, and whether this cluster has inherited it from the root.
func CheckReservedPolicies(policies iter.Seq2[string, bool]) error {
	var local, ofRoot string
	for name, isInherited := range policies {
		if isInherited {
			ofRoot = cmp.Or(ofRoot, name)
		} else {
			local = cmp.Or(local, name)
		}
	}
	if local == "" || ofRoot == "" {
		return nil
	}
	return &FieldError{
		Field: "policies", Value: fmt.Sprintf("%q of this region and %q of the root", local, ofRoot),
		Want: "policies of one cluster in a reservation: charge or reserve the others in a separate request",
	}
}

// checkParts returns an error if the requested parts of a charge, which were merged into parts, cannot be reserved.
func (e *reservationEngine) checkParts(terms *ReservationTerms, requested []requestedPart, parts []part) error {
	bytes, bytesOfTickets := reservationBytes+len(requested)*reservedPartBytes, 0
	for i := range parts {
		x := &parts[i]
		p := x.policy
		if p.takesPermits() {
			if err := terms.checkPermitPart(p); err != nil {
				return err
			}
			bytesOfTickets += ticketBytes + len(x.key) + len(reservationHolder)
		}
		// Such parts would be tested independently, and could exceed the pool together.
		sharesPool := func(y part) bool { return y.policy != p && y.policy.id == p.id && slices.Equal(y.key, x.key) }
		if slices.ContainsFunc(parts[:i], sharesPool) {
			return fieldError("parts", fmt.Sprintf("two policies with the pool of %q", p.Name), "one policy of each pool for a key")
		}
		if x.estimated > 0 && !p.takesEstimates() {
			return fmt.Errorf("policy: %q is a leaky bucket, under which an estimate is %w: mark the part as final", p.Name, ErrUnsupported)
		}
	}
	for i := range requested {
		q, x := &requested[i], &parts[requested[i].merged]
		if q.reservingRule != 0 {
			bytes += reservingRuleBytes + len(q.policy.Name)
		}
		if !q.policy.inherited && x.estimated > 0 {
			bytes += (1 + len(q.policy.windows)) * sizeOfClaim(q.policy.Name, x.requested, len(x.key), q.policy.rate != nil)
		}
	}
	if bytesOfTickets > 0 {
		if err := e.m.bounds.checkRoomInReserve(recordTicket, bytesOfTickets); err != nil {
			return err
		}
	}
	return e.m.bounds.checkRoomInReserve(recordReservation, bytes)
}

// store records the reservation of an admitted charge, whose parts have been counted.
func (e *reservationEngine) store(c *ReservationTerms, requested []requestedPart, parts []part) *Reservation {
	r := &reservation{owner: c.Owner, nonce: c.Nonce, deadline: min(e.m.now+c.TTL, clock.MaxInstant)}
	r.estimates, r.charged = make([]int64, len(requested)), make([]int64, len(requested))
	for i := range requested {
		q := &requested[i]
		r.estimates[i] = q.cost
		if !q.isEstimate {
			r.final |= 1 << i
		}
		if q.policy.takesPermits() {
			r.permits |= 1 << i
		}
		if rule := (reservingRule{q.policy.Name, q.reservingRule}); rule.id != 0 && !slices.Contains(r.rules, rule) {
			r.rules = append(r.rules, rule)
		}
		if !q.isLeftOut && parts[q.merged].isCounted {
			r.charged[i] = q.cost
		}
	}
	for i := range parts {
		x := &parts[i]
		if x.estimated == 0 || !x.isCounted {
			continue
		}
		count := e.countOf(x.policy, x.key, e.m.now)
		x.policy.Counters.countReservation(escrow.Credits(x.estimated))
		for j := range requested {
			q := &requested[j]
			if q.isEstimate && !q.isLeftOut && q.merged == x.owner {
				r.claims = append(r.claims, claim{
					part: j, policy: x.policy.Name, requested: x.requested, count: count, refundable: x.isPending || count.window != 0,
					isPaid: x.policy.isPaid(), isShadow: x.isShadow,
				})
			}
		}
	}
	r.caller = e.m.bounds.currentCaller()
	number := e.nextNumber()
	cow.Put(e.reservations, reservationKey(number), r)
	e.schedule(number, r)
	e.countClaims(r, 1)
	made := &Reservation{ID: e.idOf(number, c.Nonce), ExpiresAt: r.deadline}
	e.grantPermits(c, parts, made)
	return made
}

// nextNumber returns the number of a reservation that the current command makes.
func (e *reservationEngine) nextNumber() uint64 {
	return e.m.index<<positionBits | uint64(e.m.position)
}

// Settle is the command that ends a reservation with the real costs of its request. A cost below
// its estimate gives the difference back. A cost above it is charged in full, even beyond the
// limit. Under a policy with windows, both apply only while the window of the reservation lasts, or is
// an ended period that its key keeps.
//
// After the expiry, the first Settle corrects only the counts with windows, and does not give back what
// resets and refunds may have given back since.
//
// A Settle of the owner says that the work has ended, so it releases the reservation's permits even if it is refused.
//
// Apart from that, a repeat with the same costs changes nothing, and neither does a Settle after the reservation was
// canceled; see Result.Settlement. The command is refused with ErrUnknownReservation, with
// ErrSettled if the reservation was settled with other costs, with ErrForward in a region that has
// not made the reservation, with ErrNotCounted, or with a FieldError if the costs do not match the parts.
type Settle struct {
	ID string
	// Costs has one element for each part of the Charge, in [0, strategy.MaxCost]. A single
	// element stands for all parts that are not final, if it is 0 or their estimates are equal. Otherwise that
	// of a final part must be its original cost, and that of a part with permits is ignored.
	Costs []int64
	// Owner must equal ReservationTerms.Owner.
	Owner string
}

// A Settlement is the response to a Settle or a CancelReservation.
type Settlement struct {
	// Repeated is true if the reservation had already been settled with the same costs, or had been canceled. Late is
	// true if it had expired before that. Canceled is true if it was canceled instead of settled.
	Repeated, Late, Canceled bool
	// Costs has what each part was charged in the end, and must not be modified. That is the real cost, except that it is
	// the estimate if none of the part's counts could be corrected, 0 for a part in shadow mode that did not fit, and less than
	// the real cost if the strategy has capped the debt. It includes the units that resets and refunds have forgiven. Under
	// several windows, it is the largest amount in those that could be corrected.
	Costs []int64
	// CorrectedPeriodEnd is the end of the latest ended period in which an estimate was replaced, or 0 if there is none.
	CorrectedPeriodEnd clock.Millis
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
	return checkReservationID(c.ID)
}

// checkReservationID returns an error if id is empty or too long for the log.
func checkReservationID(id string) error {
	if id == "" || len(id) > MaxLeaseIDLen {
		return unknownReservation(id, malformedID)
	}
	return nil
}

func (c *Settle) append(b []byte) []byte {
	b = appendList(appendString(b, c.ID), c.Costs, func(b []byte, n *int64) []byte { return appendNumbers(b, *n) })
	return appendString(b, c.Owner)
}

func (r *reader) settle() *Settle {
	return &Settle{
		ID: string(r.leaseID()), Costs: readList(r, MaxParts, func(r *reader) int64 { return int64(r.credits()) }),
		Owner: r.string(bound.MaxOwnerLen),
	}
}

var settleCommand = chargeCaller(newCommandSpec(KindSettle, (*reader).settle, asCommand, func(m *Machine, c *Settle) Result {
	settlement, err := m.reservations.settle(c)
	return Result{Err: err, ResultDetails: ResultDetails{Settlement: settlement}}
}))

// settle executes a Settle.
func (e *reservationEngine) settle(c *Settle) (*Settlement, error) {
	e.releasePermits(c.ID, c.Owner)
	number, r, err := e.find(c.ID)
	if err := cmp.Or(c.Validate(), err); err != nil {
		return nil, err
	}
	costs, err := r.costsOfParts(c.Costs)
	switch {
	case r.owner != c.Owner:
		return nil, unknownReservation(c.ID, "it belongs to another caller")
	case r.state == reservationSettled && (err != nil || !slices.Equal(costs, r.estimates)):
		return nil, r.settledError(c.ID)
	case r.isClosed():
		return r.repeatSettlement(), nil
	case err != nil:
		return nil, err
	}
	if err := e.checkCosts(r, costs); err != nil {
		return nil, err
	}
	return e.closeWith(number, r, reservationSettled, costs), nil
}

// settledError returns the error for a command that contradicts the settlement of r, which has the given ID.
func (r *reservation) settledError(id string) error {
	return fmt.Errorf("id: %q: %w: they were %v", id, ErrSettled, r.estimates)
}

// repeatSettlement returns the response to a command that finds r closed.
func (r *reservation) repeatSettlement() *Settlement {
	return &Settlement{
		Repeated: true, Late: r.hasExpired, Canceled: r.state == reservationCanceled, Costs: r.charged, CorrectedPeriodEnd: r.correctedEnd,
	}
}

// costsOfParts returns one real cost for each part, given Settle.Costs.
func (r *reservation) costsOfParts(given []int64) ([]int64, error) {
	costs := slices.Clone(r.estimates)
	if len(given) == len(costs) && len(given) > 1 {
		for i := range costs {
			switch {
			case !r.isFinal(i):
				costs[i] = given[i]
			case given[i] != costs[i] && !r.hasPermits(i):
				return nil, fieldError(fmt.Sprintf("costs[%d]", i), given[i], "%d, because the part is final", costs[i])
			}
		}
		return costs, nil
	}
	if len(given) != 1 {
		return nil, fieldError("costs", fmt.Sprintf("%d of them", len(given)), "one for each of the %d parts", len(costs))
	}
	first := -1 // the first part that is not final
	for i := range costs {
		switch {
		case r.isFinal(i):
			continue
		case first < 0:
			first = i
		case r.estimates[i] != r.estimates[first] && given[0] != 0: // The parts may count different units, but 0 is the same in all.
			return nil, fieldError("cost", given[0], "one cost for each of the %d parts, because their estimates differ", len(costs))
		}
		costs[i] = given[0]
	}
	return costs, nil
}

// CancelReservation is the command with which an operator settles all estimates of any caller's reservation for 0. Final parts stay
// charged. The permits are only revoked, because their holder may still be working. The command has the Result and the errors of a
// Settle, and a repeat changes nothing.
type CancelReservation struct{ ID string }

func (*CancelReservation) kind() Kind { return KindCancelReservation }

// Validate returns an error if the ID is out of range.
func (c *CancelReservation) Validate() error { return checkReservationID(c.ID) }

func (c *CancelReservation) append(b []byte) []byte { return appendString(b, c.ID) }

func (r *reader) cancelReservation() *CancelReservation {
	return &CancelReservation{ID: string(r.leaseID())}
}

var cancelReservationCommand = allowAudited(newCommandSpec(KindCancelReservation, (*reader).cancelReservation, asCommand,
	func(m *Machine, c *CancelReservation) Result {
		settlement, err := m.reservations.cancel(c.ID)
		return Result{Err: err, ResultDetails: ResultDetails{Settlement: settlement}}
	}))

// cancel executes a CancelReservation.
func (e *reservationEngine) cancel(id string) (*Settlement, error) {
	number, r, err := e.find(id)
	switch {
	case err != nil:
		return nil, err
	case r.state == reservationSettled:
		return nil, r.settledError(id)
	case r.state == reservationCanceled:
		return r.repeatSettlement(), nil
	}
	costs := make([]int64, len(r.estimates))
	if err := e.checkCosts(r, costs); err != nil {
		return nil, err
	}
	e.revokePermits(id, r.owner)
	return e.closeWith(number, r, reservationCanceled, costs), nil
}
