package fair

import (
	"slices"

	"github.com/tkcoord/tkcoord/escrow"
)

// Sums are the totals that an Allocator or a Reference derives from the accounts.
type Sums interface {
	Load(*Account)
	Remove(*Account)
}

// Reweigh changes the weight of a tenant at once, without waiting for the tenant's next request.
// With a weight of 0, nothing is kept for the tenant.
func Reweigh(sums Sums, a *Account, weight Weight) {
	sums.Remove(a)
	a.Weight = weight
	sums.Load(a)
}

// GiveBack returns n of the credits that a tenant has in the current window to the budget. n must be
// in [0, a.Credits]. The debt that the tenant carries into the next window falls by the same
// amount.
func GiveBack(sums Sums, a *Account, n escrow.Credits) {
	sums.Remove(a)
	a.Credits, a.NextDebt = a.Credits-n, max(0, a.NextDebt-n)
	sums.Load(a)
}

// Forgive is like GiveBack for credits that the tenant has spent, and records them in a.Forgiven.
func Forgive(sums Sums, a *Account, n escrow.Credits) {
	GiveBack(sums, a, n)
	a.Forgiven = min(a.Forgiven+n, escrow.MaxCredits)
}

// ForgiveDebt cancels the debt that a tenant has from earlier windows, and the debt that it would
// carry into the next one.
func ForgiveDebt(sums Sums, a *Account) {
	sums.Remove(a)
	a.Debt, a.NextDebt = 0, 0
	sums.Load(a)
}

// Preview returns the result of a dry run of q without making the tenant active. It changes
// nothing, and may run concurrently with itself.
func (p *Allocator) Preview(a Account, q Request) Result {
	scratch := *p
	scratch.levels, q.DryRun = p.levels.previewCopy(), true
	return scratch.Take(&a, &q)
}

// Preview is like Allocator.Preview.
func (p *Reference) Preview(a Account, q Request) Result {
	scratch := *p
	scratch.classes, q.DryRun = slices.Clone(p.classes), true
	for i := range scratch.classes {
		scratch.classes[i].levels = p.classes[i].levels.previewCopy()
	}
	return scratch.Take(&a, &q)
}
