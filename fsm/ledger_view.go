package fsm

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A BudgetState is the present state of one budget, for tests and tools.
type BudgetState struct {
	Policy, Key       string
	Window            escrow.Window
	MaxLeaseTTL       clock.Millis // the longest lease of the window; 0 once it is called in
	Capacity          escrow.Credits
	Peak              escrow.Credits
	Outstanding, Used escrow.Credits
	// Parts of Out: Taken was spent by checks and is part of Used, too. Given was
	// given away for the rest of the window. Holders have the rest.
	Taken, Untracked escrow.Credits
	Debt             escrow.Credits // counted by Consume beyond the capacity; not part of Out
	History          escrow.Outlook // see escrow.Ledger.History
	Holders          []HolderState
}

// A HolderState is what one holder has of a budget.
type HolderState struct {
	Holder escrow.HolderID
	escrow.Allotment
	Expect escrow.Credits // that it expects to need in the window, 0 if it does not say
}

func (s *BudgetState) fill(policy string, b *budget) {
	s.Policy, s.Window, s.MaxLeaseTTL = policy, b.Window(), clock.Millis(b.maxLeaseTTL)
	s.Capacity, s.Peak, s.Outstanding, s.Used = b.Capacity(), b.Peak(), b.Outstanding(), b.Used()
	s.Taken, s.Untracked = b.WithoutHolder()
	s.History, s.Debt = b.History(), b.debt
	b.Each(func(h escrow.HolderID, a escrow.Allotment) {
		s.Holders = append(s.Holders, HolderState{h, a, b.Expected(h)})
	})
}

// Budgets calls f for each budget with a record, in the order of the snapshot,
// until f returns false.
func (v *View) Budgets(f func(BudgetState) bool) {
	names := v.policyNames()
	for k, b := range v.ledgers.budgets.Sorted() {
		s := BudgetState{Key: k[4:]}
		s.fill(names[b.policy], b)
		if !f(s) {
			return
		}
	}
}
