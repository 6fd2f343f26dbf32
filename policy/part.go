package policy

// A Part is the cost of a request under one of the several policies that limit it.
type Part struct {
	Policy *Policy
	Key    string // as escrow.KeyOf returns it
	// Cost is in [1, strategy.MaxCost]. For the operation Consume it may also be 0.
	Cost int64
	// Limit, if nonzero, lowers the limit of a Plain policy that uses a ledger, for this request
	// only. Such a part is always decided through the Raft log.
	Limit int64
	// Local lets a node decide the part from its own leased credits even under a Plain policy, if
	// that policy uses a ledger.
	Local bool
}

// UsesLeasedCredits reports whether a node decides the part from credits that it has leased.
func (p *Part) UsesLeasedCredits() bool {
	return p.Limit == 0 && p.Policy.UsesLedger() && (p.Policy.LeasedByNodes() || p.Local && p.Policy.Kind == Plain)
}
