package escrow

// A Meter counts a token budget as the ThrottleKit contract defines it: the cost of a request is
// known only after the tokens are spent. The debit that crosses the budget is counted in full, and
// later debits are denied until the window ends. The overshoot of a window is therefore less than
// its largest debit.
//
// Unlike a Ledger, a Meter has no holders. Tokens that a ledger leases in advance are counted in
// the meter when they are granted. A holder can therefore spend them later regardless of other
// debits, and the bound on the overshoot still holds.
//
// Invariant: 0 <= Leased <= Served <= MaxServed.
type Meter struct {
	End Millis // the end of the window
	// Served is the number of tokens counted in the window. It can exceed the budget.
	Served Credits
	// Leased is the part of Served that was granted to holders and not returned, whether spent or
	// not.
	Leased Credits
	// Adjustments add to the budget in this window.
	Adjustments
}

// Left returns how many tokens of the adjusted budget are not counted. The result is negative if a debit
// has crossed the budget.
func (m *Meter) Left(budget Credits) Credits { return m.Capacity(budget) - m.Served }

// MaxServed is the value at which Meter.Served stops rising. A meter that has reached it stays exhausted
// even if holders return all of their tokens.
const MaxServed = 2 * MaxCredits

// Count counts tokens, from 1 to MaxCredits. A debit may be counted only if Left is positive, and a cost
// that was incurred anyway at any time.
func (m *Meter) Count(tokens Credits) { m.Served = min(m.Served+tokens, MaxServed) }

// AddLeased counts n tokens that were granted to holders. A negative n records that holders
// returned -n tokens, which must have been leased in this window.
func (m *Meter) AddLeased(n Credits) {
	m.Served += n
	m.Leased += n
}
