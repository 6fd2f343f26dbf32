package fsm

import (
	"math"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// Under a policy with policy.Policy.Then, the ledger of a window counts only what the key's limit has paid. What the balance has paid
// is counted in the balance's own ledger, like any other cost, and the window remembers it in its draws. charge_balance.go decides
// which requests are admitted.

// draws is what a balance has paid for one window of a key. All amounts are in [0, escrow.MaxCredits].
type draws struct {
	// drawn is what the balance has paid and not got back, including open estimates.
	drawn escrow.Credits
	// returnable is how much of drawn the next settlements and refunds give to the balance, before they give anything to the window.
	returnable escrow.Credits
	// refunded is what refunds have taken off drawn.
	refunded escrow.Credits
	// from is the ledger that has paid returnable. The policy may name another balance by now, or none.
	from ledgerID
}

func (b *budget) draws() draws {
	if b.corrected == nil || b.corrected.draws == nil {
		return draws{}
	}
	return *b.corrected.draws
}

func (b *budget) setDraws(d draws) {
	if d != b.draws() {
		b.store(storedCorrections{b.corrections(), new(d), b.assumed()})
	}
}

// splitReserved divides the open estimates of the window, whose sum is reserved, into those that the balance has paid and those that
// the limit has paid. They count as the balance's first, because a settlement gives back to the balance first.
func (d draws) splitReserved(reserved escrow.Credits) (inBalance, inLimit escrow.Credits) {
	inBalance = min(reserved, d.returnable)
	return inBalance, reserved - inBalance
}

// notePaymentByLimit must be called when the window pays from its own limit again, for a cost of which the balance has paid drawn.
// unsettled is the sum of the estimates that settlements can still correct. Only those and that cost stay returnable, because
// a refund of the limit's units would otherwise move them to the balance.
func (d *draws) notePaymentByLimit(drawn, unsettled escrow.Credits) {
	d.returnable = min(d.returnable, unsettled+drawn)
}

// take removes the part that the balance gets of n units that are given back, and returns its size.
func (d *draws) take(n escrow.Credits, isRefund bool) escrow.Credits {
	n = min(n, d.returnable)
	d.drawn, d.returnable = d.drawn-n, d.returnable-n
	if isRefund {
		d.refunded = min(d.refunded+n, escrow.MaxCredits)
	}
	return n
}

// balanceOf returns the budget of a key under a prepaid balance for reading, or nil if the key has no balance there. p may be nil.
// balanceOf may run concurrently with itself.
func (e *ledgerEngine) balanceOf(p *policyState, key []byte) *budget {
	if !p.isLive() || p.inherited || !p.IsBalance() {
		return nil
	}
	if b := e.budgetOf(p, key); b != nil && b.Window().End >= escrow.NoEnd {
		return b
	}
	return nil
}

// balanceLeft returns what the budget of a prepaid balance has left. It is negative if the key is in debt.
func (b *budget) balanceLeft() escrow.Credits { return b.adjustments().Capacity(0) - b.spent() }

// payerOf returns the balance that has paid d, for reading, or nil if a change of policies has forgotten that count. It may run
// concurrently with itself.
func (e *ledgerEngine) payerOf(d *draws, key []byte) *policyState {
	p := e.m.owner(d.from.count)
	// A recovery keeps a balance in a ledger that starts at the recovery.
	if b := e.balanceOf(p, key); b != nil && (b.id() == d.from || b.Window().Start == p.recoveredAt) {
		return p
	}
	return nil
}

// draw adds n units of a key under a balance to d, and returns n. It returns 0 if balance is nil or the key has no balance there, so
// that such a key leaves no record that never expires. The caller must count the units under the balance.
func (e *ledgerEngine) draw(d *draws, balance *policyState, key []byte, n escrow.Credits) escrow.Credits {
	if n <= 0 {
		return 0
	}
	b := e.balanceOf(balance, key)
	if b == nil {
		return 0
	}
	if payer := e.payerOf(d, key); payer == nil || payer.id != balance.id {
		d.returnable = 0 // One balance must not get what another has paid.
	}
	d.drawn, d.returnable, d.from = min(d.drawn+n, escrow.MaxCredits), min(d.returnable+n, escrow.MaxCredits), b.id()
	return n
}

// splitCost sets x.drawn to how much of a part's cost its balance must pay, and notes that in b, the budget of its key with the supply
// from.
func (e *ledgerEngine) splitCost(x *part, b *budget, from *supply) {
	cost, d := escrow.Credits(x.cost), b.draws()
	hasDrawn := d.returnable > 0
	x.drawn = e.draw(&d, x.payer, x.key, cost-from.left(b))
	x.paysAfterDraw = hasDrawn && x.drawn < cost
	b.setDraws(d)
}

// allowance returns the limit that b was last used under, with its top-ups. It is too high if the debt exceeds that.
func (b *budget) allowance() escrow.Credits {
	return min(max(0, b.Capacity()+b.debt()-b.adjustments().Forgiven), escrow.MaxCredits)
}

// splitCorrection applies to x, an ended period of a key, the part of c that concerns a balance. It returns that part, which is
// negative if units are given back.
func (e *ledgerEngine) splitCorrection(x *endedPeriod, key []byte, c periodCorrection) (ofBalance escrow.Credits) {
	d := x.draws()
	if c.units <= 0 {
		ofBalance = -d.take(-c.units, c.isRefund)
	} else {
		room := max(0, x.allowance-x.Used-x.Assumed-x.Unreported)
		ofBalance = e.draw(&d, c.payer, key, c.units-room)
	}
	if ofBalance < c.units {
		d.notePaymentByLimit(ofBalance, c.unsettled)
	}
	x.setDraws(d)
	return ofBalance
}

// returnToBalance gives n units that draws.take has removed from d back to their balance. It returns how many the balance has got,
// which are fewer if a refund under the balance itself has given them back already.
func (e *ledgerEngine) returnToBalance(d *draws, key []byte, n escrow.Credits) escrow.Credits {
	if n == 0 {
		return 0
	}
	payer := e.payerOf(d, key)
	if payer == nil {
		return 0
	}
	n = e.balanceOf(payer, key).stillCounted(n)
	e.giveBack(e.m.editPolicy([]byte(payer.Name)), e.m.plainKey(payer, key), n)
	return n
}

// reportReturn ends the cached denials of a key under the balance that has paid d, and under all policies that draw on it.
func (e *ledgerEngine) reportReturn(d *draws, key []byte) {
	if payer := e.payerOf(d, key); payer != nil {
		e.m.reportKeyChange(payer, string(key))
	}
}

// drawsOf returns the draws of a key's window at now. It may run concurrently with itself.
func (e *ledgerEngine) drawsOf(p *policyState, key []byte, now clock.Millis) draws {
	if !p.hasLedgers {
		return draws{}
	}
	if b := e.budgetOf(p, key); b != nil && now < b.Window().End {
		return b.draws()
	}
	return draws{}
}

// adjustWithDraws is like adjust, but a refund goes to the balance first. A reset gives nothing to the balance.
func (e *ledgerEngine) adjustWithDraws(p *policyState, k *resolvedKey, c *AdjustKey, reserved escrow.Credits) (Adjusted, *Wait, error) {
	d, rest, ofBalance := e.drawsOf(p, k.key, e.m.now), *c, escrow.Credits(0)
	if c.Kind == Refund {
		b := e.budgetOf(p, k.key)
		final := max(0, b.adjustments().Counted(b.spent())+d.returnable-reserved)
		ofBalance = d.take(min(escrow.Credits(c.Amount), final), true)
		rest.Amount -= int64(ofBalance)
	}
	_, reservedInLimit := d.splitReserved(reserved)
	own, wait, err := e.adjust(p, k, &rest, reservedInLimit)
	if wait != nil || err != nil || ofBalance == 0 {
		return Adjusted{Amount: own}, wait, err
	}
	e.editBudget(p, k.key).setDraws(d)
	returned := e.returnToBalance(&d, k.key, ofBalance)
	e.reportReturn(&d, k.key)
	return Adjusted{Amount: own + returned, ToBalance: returned}, nil, nil
}

// appendDraws encodes d as an optional field with the given tag.
func appendDraws(b []byte, tag fieldTag, d draws) []byte {
	if d == (draws{}) {
		return b
	}
	b = appendNumbers(appendFlagField(b, tag, true), d.drawn, d.returnable, d.refunded)
	return appendNumbers(appendNumbers(b, int64(d.from.count)), d.from.start)
}

func (r *reader) draws(tag fieldTag) draws {
	if !r.hasField(tag) {
		return draws{}
	}
	d := draws{r.credits(), r.credits(), r.credits(), ledgerID{uint32(r.count(math.MaxUint32)), r.millis()}}
	if d.returnable > d.drawn {
		r.fail("a window can return more units than it has drawn")
	}
	return d
}
