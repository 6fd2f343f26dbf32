package escrow

// A Meter counts one budget of tokens whose number is known only once they are
// spent (the ThrottleKit contract, token budget). The debit that crosses the
// budget is counted in full, so a window is overshot by less than its largest
// debit; later ones are denied until it ends.
//
// Unlike a Ledger it has no holders: its owner alone decides. Tokens that a
// ledger lends in advance are counted here when they are granted. So whoever
// holds some can spend them later, whatever was debited meanwhile, and the
// bound is the same.
//
// Invariant: 0 <= Lent <= Served.
type Meter struct {
	End    Millis // of the window
	Served Credits
	Lent   Credits // part of Served: given to holders, spent or not, and not returned
}

// Debit counts tokens, from 1 to MaxCredits, if less than the budget was served
// before. Otherwise it reports false and counts nothing.
func (m *Meter) Debit(budget, tokens Credits) bool {
	if m.Served >= budget {
		return false
	}
	m.Served += tokens // < 2^53 + 2^53
	return true
}

// Lend counts n tokens that holders are given. With n < 0 they have returned -n,
// which must have been lent in this window.
func (m *Meter) Lend(n Credits) {
	m.Served += n
	m.Lent += n
}

// Consume counts tokens even if the budget is used up. Served stops rising at MaxCredits,
// which no budget exceeds.
func (m *Meter) Consume(tokens Credits) {
	m.Served += max(0, min(tokens, MaxCredits-m.Served))
}
