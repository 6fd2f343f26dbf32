package fair

import "github.com/tkcoord/tkcoord/escrow"

// Overdraw counts the cost of a request that Take has just denied, because the cost was
// already spent. It reduces the budget of all tenants. The part of the cost above the
// tenant's share is also a debt of that tenant in the following windows.
func (p *Pot) Overdraw(a *Account, q *Ask) {
	cost := overdraft(q, p.out)
	p.Move(a, cost)
	if excess := a.Out + a.Debt - a.Share; excess > a.Owed {
		a.Owed = min(a.Owed+cost, excess, escrow.MaxCredits)
	}
}

// Overdraw counts the cost of a request that Take has just denied, because the cost was
// already spent.
func (p *Reference) Overdraw(a *Account, q *Ask) {
	cost := overdraft(q, p.used)
	a.Out += cost
	p.used += cost
	p.classOf(a.Weight).move(a.node, uint64(a.Out), 1)
}

// overdraft returns how much of a cost is counted in a window of which out credits are
// taken. A window counts up to twice its limit, which bounds the debt from an absurd cost.
func overdraft(q *Ask, out escrow.Credits) escrow.Credits {
	return max(0, min(q.Cost, min(2*q.Limit, escrow.MaxCredits)-out))
}
