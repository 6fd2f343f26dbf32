package policy

// A Part is what a request costs under one of several policies.
type Part struct {
	Policy *Policy
	Key    string // as escrow.KeyOf returns it
	Cost   int64  // in [1, strategy.MaxCost]; for the operation Consume it may be 0
	// Limit lowers that of a Plain policy on a ledger for this request; 0 leaves it. Only the log can decide that.
	Limit int64
	// Local lets a node decide from its own credits also under a Plain policy, if that counts on a ledger.
	Local bool
}

// FromCredits reports whether a node decides the part from credits that it has leased.
func (p *Part) FromCredits() bool {
	return p.Limit == 0 && p.Policy.Ledger() && (p.Policy.HeldByNodes() || p.Local && p.Policy.Kind == Plain)
}
