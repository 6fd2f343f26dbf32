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
// Invariant: 0 <= Leased <= Served.
type Meter struct {
	End Millis // the end of the window
	// Served is the number of tokens counted in the window. It can exceed the budget.
	Served Credits
	// Leased is the part of Served that was granted to holders and not returned, whether spent or
	// not.
	Leased Credits
}

// Debit counts tokens, from 1 to MaxCredits, and returns true if Served was below budget. Otherwise
// it counts nothing and returns false.
func (m *Meter) Debit(budget, tokens Credits) bool {
	if m.Served >= budget {
		return false
	}
	m.Served += tokens // < 2^53 + 2^53
	return true
}

// AddLeased counts n tokens that were granted to holders. A negative n records that holders
// returned -n tokens, which must have been leased in this window.
func (m *Meter) AddLeased(n Credits) {
	m.Served += n
	m.Leased += n
}

// Consume counts tokens even if the budget is used up. Served stops rising at MaxCredits,
// which no budget exceeds.
func (m *Meter) Consume(tokens Credits) {
	m.Served += max(0, min(tokens, MaxCredits-m.Served))
}
