package fsm

import (
	"fmt"
	"strings"

	"github.com/tkcoord/tkcoord/clock"
)

// The commands of a transcript for reservations, in a cluster with the ID "demo":
//
//	reserve TTL POLICY/KEY COST [plan NAME] [final] [POLICY/KEY COST ...] [by OWNER]
//	settle RESERVATION COST [COST ...] [by OWNER]
//
//	RESERVATION is INDEX.POSITION of the command reserve, or any other word as it is.

// demoReservations gives the reservations of a transcript their IDs.
var demoReservations = reservationEngine{m: &Machine{state: state{clusterID: "demo"}}}

// reservationCommand parses the words that follow reserve or settle.
func (p *words) reservationCommand(word string) Command {
	var owner string
	if n := len(p.list); n > 2 && p.list[n-2] == "by" {
		owner, p.list = p.list[n-1], p.list[:n-2]
	}
	if word == "settle" {
		c := &Settle{ID: p.next(), Owner: owner}
		var index, position uint64
		if n, _ := fmt.Sscanf(c.ID, "%d.%d", &index, &position); n == 2 {
			c.ID = demoReservations.idOf(index<<positionBits|position, [16]byte{})
		}
		for len(p.list) > 0 {
			c.Costs = append(c.Costs, p.number())
		}
		return c
	}
	c := &Charge{Reservation: &ReservationTerms{TTL: clock.Millis(p.number()), Owner: owner}}
	for len(p.list) > 0 {
		name, key, _ := strings.Cut(p.next(), "/")
		c.Parts = append(c.Parts, Part{Policy: name, Key: key, Cost: p.number(), Requested: p.requested(), Estimate: !p.accept("final")})
	}
	return c
}

// describeReservation prints the response to a Reserve or a Settle.
func describeReservation(r *Result) []string {
	switch {
	case r.Reservation != nil:
		_, rest, _ := strings.Cut(r.Reservation.ID, "-")
		return []string{fmt.Sprintf("reservation %s until %d", strings.TrimSuffix(shownLease(rest), "/0"), r.Reservation.ExpiresAt)}
	case r.Settlement != nil:
		return []string{strings.Replace(fmt.Sprintf("%+v", *r.Settlement), " CorrectedPeriodEnd:0", "", 1)}
	}
	return nil
}
