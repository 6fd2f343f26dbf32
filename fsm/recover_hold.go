package fsm

import (
	"cmp"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// After a recovery nobody knows what the lost cluster gave out last. So each policy is
// sealed until nothing of that can be in use, for all keys, known or not:
//
//   - Budgets that count in windows are sealed until the window of the recovery has ended,
//     and until all leases have. That is at most the longest lease of the policy.
//   - Slots are sealed for SlotTTL, and for MaxTicketTTL where there are permits and shares, too.
//   - Rates without windows have no holders. They begin as if all of them had been used up
//     at the recovery, see worn.
//
// A sealed policy answers like one whose window is used up.

// isOnHold reports whether a key gets nothing now. b is its ledger, nil if it has none. A
// window that began before the seal still runs: it is of this generation.
func (p *policyState) isOnHold(b *budget, now clock.Millis) bool {
	return now < p.notBefore && (b == nil || now >= b.Window().End || b.Window().Start >= p.heldAt)
}

// resetAfterRecovery gives a policy what it has after a recovery. No key has a record.
func (m *Machine) resetAfterRecovery(p *policyState) {
	c := &p.Counters
	c.keys, c.states, c.capacity, c.outstanding, c.used = 0, 0, sum128{}, sum128{}, sum128{}
	m.concurrency.resetGuard(p)
	p.notBefore, p.heldAt, p.past = m.now, m.now, pastPool{}
	m.startHold(p, p.maxSpendTime(m.settings))
	m.setStateAfterRecovery(p)
}

// sharesBudget reports whether keys or policies draw on one budget.
func (p *policyState) sharesBudget() bool { return p.Pool != "" || p.Kind == policy.Fair }

// maxSpendTime returns for how long credits of a window may be spent after they were granted
// or renewed.
func (p *policyState) maxSpendTime(s Settings) clock.Millis {
	if p.Cadence.Kind == escrow.Fixed {
		return min(p.maxLeaseTTL(s), p.Cadence.Period)
	}
	return p.maxLeaseTTL(s)
}

// startHold closes a policy until nothing can be in use that the lost cluster gave out under it,
// in leases of up to longest. That may have been long ago.
func (m *Machine) startHold(p *policyState, maxTTL clock.Millis) {
	if m.recovery.At == 0 {
		return
	}
	if until := m.holdEnd(p, maxTTL); until > max(p.notBefore, m.now) {
		p.heldAt, p.notBefore = m.now, until
	}
}

func (m *Machine) holdEnd(p *policyState, longest clock.Millis) clock.Millis {
	r, until := &m.recovery, clock.Millis(0)
	if (p.hasLedgers || p.Kind == policy.Meter || p.Kind == policy.Fair) && !p.inherited { // the root still counts what a lost region had
		if !r.Learn || p.sharesBudget() { // nobody reports what meters have counted
			until = p.Cadence.At(r.At).End
		}
		if p.servesLeases {
			until = max(until, r.Began+longest+clock.Resolution)
		}
	}
	if p.Kind == policy.Guarded {
		longest := SlotTTL
		if p.Serves(policy.Acquire) {
			longest = max(MaxTicketTTL, concurrency.MaxShareTTL)
		}
		until = max(until, r.Began+longest+clock.Resolution)
	}
	return until
}

// setStateAfterRecovery makes the state of a key that has no record: worn, if the cluster was recovered and
// the policy has a rate without windows.
func (m *Machine) setStateAfterRecovery(p *policyState) {
	p.stateAfterRecovery = strategy.State{}
	if p.rate != nil && m.recovery.At > 0 {
		p.stateAfterRecovery = strategy.ExhaustedState(p.rate, int64(m.recovery.At))
	}
}

// extendHolds keeps a seal for as long as leases may still be in use when the clock steps. They
// may be older than the cadence.
func (m *Machine) extendHolds(before, now clock.Millis) {
	if m.recovery.At == 0 {
		return
	}
	m.recovery.Began += now - before
	m.policies.EditAll(func(p *policyState) {
		p.notBefore = clock.Stretch(p.notBefore, before, now, max(SlotTTL, MaxTicketTTL, m.settings.MaxLeaseTTL))
	})
}

// learningWindow returns the window in which reports about the lost cluster count: that of the
// recovery, if it lasts longer than all leases do. open is false if there is none, or it
// has ended. What policies share is not kept, and opens with the next window.
func (m *Machine) learningWindow(p *policyState) (w escrow.Window, open bool) {
	r := &m.recovery
	if r.At == 0 || p == nil || p.deleted || p.inherited || !p.hasLedgers && p.Kind != policy.Meter || p.sharesBudget() {
		return w, false
	}
	w = escrow.Window{Start: r.At, End: p.Cadence.At(r.At).End}
	leases := r.Began
	if p.servesLeases {
		leases += p.maxSpendTime(m.settings) + clock.Resolution
	}
	return w, max(m.now, leases) < w.End
}

// Reopens returns when each policy begins to admit requests again after a recovery, sorted by policy
// name. Policies without windows and slots do so at once, a little at first.
func (m *Machine) Reopens() []Reopening {
	var all []Reopening
	for _, p := range m.policies.Sorted() {
		if p.deleted {
			continue
		}
		r := Reopening{Policy: p.Name, At: p.notBefore}
		if _, open := m.learningWindow(p); open && m.recovery.Learn {
			r.MaxUnreported = p.Limit
		}
		all = append(all, r)
	}
	slices.SortFunc(all, func(a, b Reopening) int { return cmp.Compare(a.Policy, b.Policy) })
	return all
}
