package fsm

import (
	"slices"

	"github.com/tkcoord/tkcoord/clock"
)

// allOrAnyOf returns a charge that needs one of the parts if needsAny is true, and otherwise all of them.
func allOrAnyOf(needsAny bool, parts []Part) *Charge {
	c := &Charge{Parts: slices.Clone(parts)}
	for i := range c.Parts {
		c.Parts[i].Alternative = needsAny
	}
	return c
}

func anyOf(parts []Part) *Charge { return allOrAnyOf(true, parts) }

// incurred returns a charge that counts each of the parts, even beyond its limit.
func incurred(parts []Part) *Charge {
	c := &Charge{Mode: ModeEach, Parts: slices.Clone(parts)}
	for i := range c.Parts {
		c.Parts[i].Incurred = true
	}
	return c
}

// estimated returns a charge that reserves the cost of one part for ttl ms.
func estimated(ttl clock.Millis, p Part) *Charge {
	p.Estimate = true
	return &Charge{Parts: []Part{p}, Reservation: &ReservationTerms{TTL: ttl}}
}
