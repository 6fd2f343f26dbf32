package fair

import (
	"slices"
	"testing"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/testing/property"
	"pgregory.net/rapid"
)

// Whatever is changed by hand, the sums match the accounts, a window admits at most its limit plus what was
// forgiven, and Preview predicts a dry run without affecting it.
func TestChangesKeepTheBudget(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		const limit = 100
		p := new(Allocator)
		accounts := []*Account{{}, {}, {}, {}}
		check := func() error { // The caller stores only the accounts of tenants that have made a request.
			return p.Check(slices.Values(slices.DeleteFunc(slices.Clone(accounts), func(a *Account) bool { return a.Window == 0 })))
		}
		window, counted := int64(10), escrow.Credits(0)
		for range 60 {
			a := rapid.SampledFrom(accounts).Draw(t, "tenant")
			weight := rapid.SampledFrom([]Weight{One, One, 3 * One, 1}).Draw(t, "weight")
			n := escrow.Credits(rapid.IntRange(1, 30).Draw(t, "credits"))
			switch action := rapid.IntRange(0, 11).Draw(t, "action"); {
			case action == 0:
				window, counted = window+1, 0
			case action == 1 && a.Window != 0:
				p.Reweigh(a, 0)
			case action == 2 && a.Window != 0:
				p.Reweigh(a, weight)
			case action == 3 && a.Window == window:
				counted -= min(n, a.Credits)
				p.Forgive(a, min(n, a.Credits))
			case action == 4 && a.Window != 0:
				p.ForgiveDebt(a)
			default:
				q := Request{Window: window, Elapsed: 300, Length: 1000, Limit: limit, Weight: weight, Cost: n, DryRun: true}
				preview := p.Preview(*a, q)
				if err := check(); err != nil {
					t.Fatalf("after Preview: %v", err)
				}
				if dry := p.Take(a, &q); dry != preview {
					t.Fatalf("Preview = %+v, and the dry run %+v", preview, dry)
				}
				q.DryRun = false
				if p.Take(a, &q).Allowed {
					counted += n
				}
			}
			if err := check(); err != nil || counted > limit {
				t.Fatalf("%d credits count; %v", counted, err)
			}
		}
	})
}
