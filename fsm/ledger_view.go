package fsm

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A BudgetState is a copy of the stored state of one budget, for tests and tools. Its Window is on
// the cluster clock, and may have ended if the sweep has not removed the budget yet.
type BudgetState struct {
	Policy, Key string
	Window      escrow.Window
	MaxLeaseTTL clock.Millis // in ms; 0 once the window is revoked
	Capacity    escrow.Credits
	// Peak is the highest Capacity that the window has had.
	Peak              escrow.Credits
	Outstanding, Used escrow.Credits
	// Taken and Untracked are the parts of Outstanding that no holder has. Taken was spent by the
	// cluster itself, for requests that it has decided, and is included in Used.
	// Untracked was granted as Fleet leases.
	Taken, Untracked escrow.Credits
	// Debt is the cost that was charged in this window after its credits ran out. It
	// is not part of Outstanding.
	Debt escrow.Credits
	escrow.Adjustments
	// History holds the expected demand and the number of holders of the previous window, which
	// are 0 if unknown.
	History escrow.Outlook
	// Recall and LeaseCost are the values of escrow.Ledger.LatestRecall and LeaseCost.
	Recall    escrow.Recall
	LeaseCost escrow.Credits
	Holders   []HolderState
}

// A HolderState holds one holder's totals for a budget.
type HolderState struct {
	Holder escrow.HolderID
	escrow.Allotment
	// Expect is how many credits the holder expects to need in the window, or 0 if it gave no
	// estimate. The estimate was capped at the budget's capacity when it was recorded.
	Expect escrow.Credits
	Status escrow.HolderStatus
	// LeaseEnd is the value of escrow.Ledger.LeaseEnd.
	LeaseEnd clock.Millis
}

func (s *BudgetState) fill(policy string, b *budget) {
	s.Policy, s.Window, s.MaxLeaseTTL = policy, b.Window(), clock.Millis(b.maxLeaseTTL)
	s.Capacity, s.Peak, s.Outstanding, s.Used = b.Capacity(), b.Peak(), b.Outstanding(), b.Used()
	s.Taken, s.Untracked = b.WithoutHolder()
	s.History, s.Debt, s.Adjustments = b.History(), b.debt(), b.adjustments()
	s.Recall, s.LeaseCost = b.LatestRecall(), b.LeaseCost()
	b.Each(func(h escrow.HolderID, a escrow.Allotment) {
		s.Holders = append(s.Holders, HolderState{h, a, b.Expected(h), b.StatusOf(h), b.LeaseEnd(h)})
	})
}

// Budgets calls f for each stored budget, in the order in which a snapshot lists them, until f
// returns false. It does not visit a region's escrows.
func (v *View) Budgets(f func(BudgetState) bool) {
	names := v.policyNames()
	for k, b := range v.ledgers.all(&v.state) {
		s := BudgetState{Key: k[4:]}
		s.fill(names[b.policy], b)
		if !f(s) {
			return
		}
	}
}
