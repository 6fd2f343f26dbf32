package fair

import "github.com/tkcoord/tkcoord/escrow"

// Overdraw counts a cost that was already spent, although Take has just denied it or the tenant is
// blocked. The cost reduces the budget of all tenants. The part of the cost above the tenant's
// fair share is also a debt of that tenant in the following windows.
func (p *Allocator) Overdraw(a *Account, q *Request) {
	p.advanceWindow(q.Window)
	p.activate(a, q)
	cost := overdraft(q, p.granted)
	p.Adjust(a, cost)
	if excess := a.Credits + a.Debt - a.Share; excess > a.NextDebt {
		a.NextDebt = min(a.NextDebt+cost, excess, escrow.MaxCredits)
	}
}

// overdraft returns how much of q.Cost is counted. credits is the number of credits that the window
// has counted so far. A window counts up to twice its limit, which bounds the debt from an absurdly
// large cost.
func overdraft(q *Request, credits escrow.Credits) escrow.Credits {
	return max(0, min(q.Cost, min(2*q.Limit, escrow.MaxCredits)-credits))
}
