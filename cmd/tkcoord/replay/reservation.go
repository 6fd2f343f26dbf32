package replay

import (
	"cmp"
	"maps"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/cmd/tkcoord/replay/trafficlog"
	"github.com/tkcoord/tkcoord/fsm"
)

// defaultTTL is the time to live of a reservation that names none, in ms.
const defaultTTL clock.Millis = 600_000

// openReservations holds the reservations of one machine that the log may still settle.
type openReservations struct {
	byName map[string]openReservation // by trafficlog.Request.Reservation
	// pruneAt is the size of byName at which the reservations that the machine has forgotten are removed.
	pruneAt int
}

type openReservation struct {
	fsm.Reservation
	// ignored has the bit 1<<i set if the machine has ignored part i of the request.
	ignored uint64
}

// reserve executes c, which is the charge for req, as a reservation.
func (m *machine) reserve(req *trafficlog.Request, c *fsm.Charge) *fsm.Result {
	c.Reservation = &fsm.ReservationTerms{TTL: cmp.Or(req.TTL, defaultTTL)}
	var ignored uint64
	var estimates []int64
	for i := range req.Parts {
		if p := &req.Parts[i]; m.limits(p) {
			estimates = append(estimates, p.Cost)
		} else {
			ignored |= 1 << i
		}
	}
	res := m.apply(req.At, c)
	switch {
	case res.Reservation == nil:
	case req.Reservation == "": // The recorded request was denied, so nobody knows its real cost.
		m.apply(req.At, &fsm.Settle{ID: res.Reservation.ID, Costs: estimates})
	default:
		m.reservations.add(req.Reservation, openReservation{*res.Reservation, ignored}, req.At)
	}
	return res
}

func (o *openReservations) add(name string, r openReservation, now clock.Millis) {
	if o.byName == nil {
		o.byName = make(map[string]openReservation)
	}
	if len(o.byName) >= o.pruneAt {
		maps.DeleteFunc(o.byName, func(_ string, r openReservation) bool { return r.ExpiresAt+fsm.ReservationRetention <= now })
		o.pruneAt = 2*len(o.byName) + 1024
	}
	o.byName[name] = r
}

// settle executes a settlement. It does nothing if this machine has denied the reservation, or if the
// reservation precedes the log. If the machine refuses the costs, the reservation expires.
func (m *machine) settle(req *trafficlog.Request) {
	r, ok := m.reservations.byName[req.Reservation]
	if !ok {
		return
	}
	delete(m.reservations.byName, req.Reservation)
	c := &fsm.Settle{ID: r.ID}
	for i, cost := range req.Costs {
		if len(req.Costs) == 1 || r.ignored&(1<<i) == 0 {
			c.Costs = append(c.Costs, cost)
		}
	}
	m.apply(req.At, c)
}
