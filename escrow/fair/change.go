package fair

import "github.com/tkcoord/tkcoord/escrow"

// Reweigh changes the weight of a tenant at once, without waiting for the tenant's next request.
// With a weight of 0, nothing is kept for the tenant.
func (p *Allocator) Reweigh(a *Account, weight Weight) {
	p.Remove(a)
	a.Weight = weight
	p.Load(a)
}

// GiveBack returns n of the credits that a tenant has in the current window to the budget. n must be
// in [0, a.Credits]. The debt that the tenant carries into the next window falls by the same
// amount.
func (p *Allocator) GiveBack(a *Account, n escrow.Credits) {
	p.Remove(a)
	a.Credits, a.NextDebt = a.Credits-n, max(0, a.NextDebt-n)
	p.Load(a)
}

// Forgive is like GiveBack for credits that the tenant has spent, and records them in a.Forgiven.
func (p *Allocator) Forgive(a *Account, n escrow.Credits) {
	p.GiveBack(a, n)
	a.Forgiven = min(a.Forgiven+n, escrow.MaxCredits)
}

// ForgiveDebt cancels the debt that a tenant has from earlier windows, and the debt that it would
// carry into the next one.
func (p *Allocator) ForgiveDebt(a *Account) {
	p.Remove(a)
	a.Debt, a.NextDebt = 0, 0
	p.Load(a)
}

// Preview returns the result of a dry run of q without making the tenant active. It changes
// nothing, and may run concurrently with itself.
func (p *Allocator) Preview(a Account, q Request) Result {
	scratch := *p
	scratch.levels, q.DryRun = p.levels.previewCopy(), true
	return scratch.Take(&a, &q)
}
