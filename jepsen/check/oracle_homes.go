package check

import (
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/jepsen/history"
)

// The requests that a home decides are not in the root's log. From a key's delegation until the end of
// the window in which the key returns, the oracle's ledger is therefore only a lower bound on its usage.
// The oracle still reports what the root admits beyond that ledger, but it cannot judge a denial.
// homes.go judges both sides together.

// A homeOracle tracks the delegations in the log of the root or of a home.
type homeOracle struct {
	// active has the index of each delegation that lasts until the current entry or longer.
	active map[history.Budget]uint64
	// hiddenUntil has, for each key that was ever delegated, the end of the last window in which it was.
	// It is 0 under a strategy without fixed windows.
	hiddenUntil map[history.Budget]clock.Millis
	// stays has, in the log of a region, the times during which each key was at home there, oldest first.
	stays map[history.Budget][]homeStay
	// timeBefore is the time of a home's keys before the current entry, on the root's clock.
	timeBefore clock.Millis
}

// A homeStay lasts from the entry that has brought a key to its home until the one that has returned it, or until history.Never.
type homeStay struct{ from, to history.Time }

// unknownDelegation is the index of a delegation that was made in a gap of the log.
const unknownDelegation = 1<<64 - 1

// noteDelegation records that a key is delegated at the current command.
func (n *replayer) noteDelegation(budget history.Budget, index uint64) {
	h := &n.oracle.homes
	h.active[budget], h.hiddenUntil[budget] = index, 0
	if p, known := n.oracle.policy[budget.Policy]; known && p.HasFixedWindows() {
		h.hiddenUntil[budget] = p.Cadence.At(n.machine.Now()).End
	}
}

// applyHomeReply enters a reply that the root has made, or that a region has received.
func (n *replayer) applyHomeReply(a *fsm.HomeReply) {
	for _, id := range a.Ended {
		if budget := (history.Budget{Policy: id.Policy, Key: id.Key}); n.oracle.homes.active[budget] == 0 {
			n.noteDelegation(budget, unknownDelegation)
		}
	}
	for i := range a.Delegations {
		id := a.Delegations[i].DelegationID
		n.noteDelegation(history.Budget{Policy: id.Policy, Key: id.Key}, id.Index)
	}
}

func (n *replayer) isDelegated(budget history.Budget) bool {
	return n.machine.IsHomeOf(budget.Policy, budget.Key) || n.machine.Keys().HomeOf(budget.Policy, budget.Key).Region != ""
}

// findDelegation returns the index of a key's delegation, or 0. It also finds those from a gap of the log.
func (n *replayer) findDelegation(budget history.Budget) uint64 {
	if n.oracle.homes.active[budget] == 0 && n.oracle.hasGap && n.isDelegated(budget) {
		n.noteDelegation(budget, unknownDelegation)
	}
	return n.oracle.homes.active[budget]
}

// followReturns ends the delegations that the current entry has ended. It asks the state machine, because
// no message tells when the root writes off the keys of a lost region.
func (n *replayer) followReturns(at history.Time) {
	for budget, index := range n.oracle.homes.active {
		n.oracle.homes.followStay(budget, n.machine.IsHomeOf(budget.Policy, budget.Key), at)
		if !n.isDelegated(budget) {
			n.noteDelegation(budget, index)
			delete(n.oracle.homes.active, budget)
		}
	}
}

// followStay begins or ends the stay of a key, if the entry of the given time has changed whether the key is at home.
func (h *homeOracle) followStay(budget history.Budget, isAtHome bool, at history.Time) {
	stays := h.stays[budget]
	switch wasAtHome := len(stays) > 0 && stays[len(stays)-1].to == history.Never; {
	case isAtHome && !wasAtHome:
		h.stays[budget] = append(stays, homeStay{at, history.Never})
	case wasAtHome && !isAtHome:
		stays[len(stays)-1].to = at
	}
}

// hasHiddenUsage reports whether a home may have admitted units in the key's current window.
func (b *oracle) hasHiddenUsage(budget history.Budget, now clock.Millis) bool {
	if w := b.open[budget]; w != nil { // A clock step may have extended it.
		now = w.Start
	}
	return b.homes.active[budget] != 0 || now < b.homes.hiddenUntil[budget]
}

// wasDelegated reports whether the log has a delegation of the key.
func (s *ReplayedLog) wasDelegated(budget history.Budget) bool {
	_, was := s.oracle.homes.hiddenUntil[budget]
	return was
}

// withheld returns the most credits of a key that the root may refuse although the oracle's ledger has them.
func (b *oracle) withheld(budget history.Budget, now clock.Millis) escrow.Credits {
	if b.hasHiddenUsage(budget, now) {
		return escrow.MaxCredits
	}
	return 0
}

// timeAtHome returns bounds on the time, on the root's clock, at which a home decides in the current entry.
// They differ if the entry also has a reply of the root.
func (n *replayer) timeAtHome() (earliest, latest clock.Millis) {
	times := []clock.Millis{n.oracle.homes.timeBefore, n.machine.HomeTime(n.now)}
	if slices.Contains(times, 0) { // The entry begins or ends a session.
		return slices.Max(times), slices.Max(times)
	}
	return slices.Min(times), slices.Max(times)
}

// isDecidedAtHome reports whether the region x may have decided a key of a call as its home.
func (x *Case) isDecidedAtHome(o *history.Op, budget history.Budget) bool {
	if e := x.public.effectOf[o]; e != nil {
		return e.delegation != 0
	}
	p := x.Replayed.Policies[budget.Policy]
	return !o.PublicReply.Local && x.Replayed.missing(o.PublicReply.Index) && p.Delegates()
}
