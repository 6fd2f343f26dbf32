package real

import (
	"cmp"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/jepsen/model"
)

// A reservation is the world's account of one allowed Reserve in the engine pending. Its client
// uses units until it settles, or until the TTL has passed on a slow clock. It may settle at any
// time, and any number of times. A client that crashes, or that loses the response, does neither.
type reservation struct {
	id             []byte
	estimate, cost escrow.Credits
	// until is the first tick at which the client uses no more units.
	until int
	// madeAt and expiresAt are on the cluster clock. expiresAt is 0 once the reservation has ended.
	madeAt, expiresAt clock.Millis
	// settled is true once the client has sent its cost, and expired is true if that was too late or never.
	settled, expired bool
	// forgiven is true if a reset has given the estimate back between the expiry and the settlement.
	forgiven bool
}

func (x *reservation) serialize(f *codec) {
	f.bytes(&x.id)
	nums(f, &x.estimate, &x.cost)
	num(f, &x.until)
	nums(f, &x.madeAt, &x.expiresAt)
	f.bits(&x.settled, &x.expired, &x.forgiven)
}

// countsNow reports whether the units of a reservation count at present. They count only in their
// own window.
func (r *pending) countsNow(x *reservation) bool {
	return !r.hasWindows() || r.rel(r.now) < r.w.countsUntil(r.rel(x.madeAt))
}

func (r *pending) reservationActions(dst []model.Action) []model.Action {
	for i := range r.reservations {
		x, c := &r.reservations[i], choice{place: i}
		if x.cost < x.estimate && r.tick < x.until && r.countsNow(x) {
			dst = append(dst, c.of(useReservation))
		}
		if r.canFinishBatch() {
			dst = append(dst, c.of(settle))
		}
		if r.canFinishBatch() && !x.settled && x.cost == x.estimate {
			dst = append(dst, c.of(settleAbove))
		}
	}
	if r.canFinishBatch() && len(r.reservations) < r.w.Reservations {
		for k := range r.w.Debits {
			dst = append(dst, choice{place: k}.of(reserve))
		}
	}
	return dst
}

// reserve proposes a reservation whose TTL is World.MaxLeaseTTL.
func (r *pending) reserve(estimate escrow.Credits) error {
	ttl := r.w.MaxLeaseTTL
	part := fsm.Part{Policy: policyName, Key: budgetKey, Cost: int64(estimate), Estimate: true}
	res, err := r.propose(&fsm.Charge{Parts: []fsm.Part{part}, Reservation: &fsm.ReservationTerms{TTL: ttl}})
	if err := cmp.Or(err, res.Err); err != nil {
		return fmt.Errorf("Reserve: %w", err)
	}
	if err := r.checkDecision(res.Decisions[0], estimate); err != nil || res.Reservation == nil {
		return err
	}
	x := reservation{id: []byte(res.Reservation.ID), estimate: estimate, until: r.tick, madeAt: r.now, expiresAt: r.now + ttl}
	for x.until <= r.last && r.w.reading(false, x.until-r.tick) < r.w.rates().Usable(ttl-clock.Resolution) {
		x.until++
	}
	r.reservations = append(r.reservations, x)
	return nil
}

// settle proposes a settlement with the units that the client has used. If above is true, the cost
// is one unit more than the estimate. The limit does not cover that unit, so it is charged but not
// replayed.
func (r *pending) settle(x *reservation, above bool) error {
	if above {
		x.cost++
	}
	res, err := r.propose(&fsm.Settle{ID: string(x.id), Costs: []int64{int64(x.cost)}})
	if err := cmp.Or(err, res.Err); err != nil {
		return fmt.Errorf("Settle: %w", err)
	}
	s, charged := res.Settlement, x.cost
	if x.expired && !r.hasWindows() {
		charged = x.estimate
	} else if x.forgiven { // No unit is given back twice.
		charged = max(x.cost, x.estimate)
	}
	// The estimate stays charged if the window had ended at the first settlement.
	isCharged := (r.countsNow(x) || x.settled) && s.Costs[0] == int64(charged) || !r.countsNow(x) && s.Costs[0] == int64(x.estimate)
	if !r.w.replayOnly && (s.Late != x.expired || s.Repeated != x.settled || !isCharged) {
		return fmt.Errorf("Settle: the reservation %+v is settled as %+v", *x, *s)
	}
	if x.expiresAt != 0 {
		r.endReservation(x, r.now, x.cost)
	} else if !x.settled && r.hasWindows() && r.countsNow(x) { // A late settlement corrects the estimate, once.
		r.charged.giveBack(r.w, r.rel(x.madeAt), max(0, x.estimate-charged))
		r.endReservation(x, r.now, max(0, charged-x.estimate))
	}
	x.settled, x.until = true, 0
	return nil
}

// endReservation charges a cost in place of the estimate, at an instant of the cluster clock.
func (r *pending) endReservation(x *reservation, at clock.Millis, cost escrow.Credits) {
	if r.hasWindows() {
		at = x.madeAt
	}
	r.charged.charge(r.w, r.rel(at), cost)
	x.expiresAt = 0
}
