package fair

import "github.com/tkcoord/tkcoord/escrow"

// A Demand is the number of credits that edges expect to need in a whole window.
type Demand struct {
	// Expect is the expected number of credits. In an Account it is in [0, MaxExpected].
	Expect escrow.Credits
	// Edges is the number of edges that contribute to Expect.
	Edges int32
}

// MaxExpected caps the demand that is counted for one tenant, so that the sum over the largest
// possible number of tenants fits in 63 bits.
const MaxExpected escrow.Credits = 1 << 35

// add adds x to d if sign is 1, and subtracts it if sign is -1.
func (d *Demand) add(x Demand, sign int32) {
	d.Expect += escrow.Credits(sign) * x.Expect
	d.Edges += sign * x.Edges
}

// SetDemand records a tenant's demand for the window of its latest request.
func (p *Allocator) SetDemand(a *Account, d Demand) {
	p.demand.add(a.Demand, -1)
	d.Expect = min(d.Expect, MaxExpected)
	a.Demand = d
	p.demand.add(d, 1)
}

// Outlook returns the demand for the whole budget. A tenant that has made no request in this window
// yet contributes its demand from the previous window.
func (p *Allocator) Outlook() Demand {
	all := p.demand
	all.add(p.lastDemand, 1)
	return all
}
