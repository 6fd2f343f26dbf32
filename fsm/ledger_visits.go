package fsm

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// If a request can be admitted only by recalling leased credits, deciding it visits every holder of the key's ledger, and
// under a fair share the holders of all tenants. An entry can have thousands of such requests, and a ledger very many
// holders. This file bounds those visits for each policy and entry. A request beyond the bound starts no recall. It waits
// for the recall that is running, or is denied with the reason LEASED_ELSEWHERE. The recalls after a block, an adjustment
// or a debt always start.

// passesPerRequest is the largest number of loops over a ledger's holders that one request makes before it starts a recall.
const passesPerRequest = 6

// fewHolders returns the number of holders up to which a visit is always allowed, and is not counted.
func (s *state) fewHolders() int { return s.workPerEntry() / 8 }

// mayVisitHolders reports whether the current entry may visit n more holders of p, and if so counts them. The limit for each
// policy is 512 times fewHolders, which is 65,536 by default, or the visits of one request if those are more. All replicas
// must make the same calls in the same order. Outside of Apply, it changes nothing, allows at most fewHolders, and may run
// concurrently with itself.
func (m *Machine) mayVisitHolders(p *policyState, n int) bool {
	if n <= m.fewHolders() {
		return true
	}
	if !m.isApplying || m.visitedHolders[p.id]+n > max(512*m.fewHolders(), passesPerRequest*n) {
		return false
	}
	if m.visitedHolders == nil {
		m.visitedHolders = make(map[uint32]int)
	}
	m.visitedHolders[p.id] += n
	return true
}

// leased is like escrow.Ledger.Leased, for a ledger of p. If mayVisitHolders refuses, all unspent credits count as Recallable
// outside of Apply or while a recall for returns awaits answers, and otherwise as Delayed.
func (m *Machine) leased(p *policyState, l *escrow.Ledger, now clock.Millis) escrow.Leased {
	switch {
	case l.Unspent() == 0 && l.Holders() > m.fewHolders():
		return escrow.Leased{}
	case m.mayVisitHolders(p, l.Holders()):
		return l.Leased(now, m.sessions.isCurrent)
	case !m.isApplying, l.Recalling(now) == escrow.RecallReturns && l.AwaitsAnswers(now):
		return escrow.Leased{Recallable: l.Unspent()}
	}
	return escrow.Leased{Delayed: l.Unspent()}
}

// recallableAtMost returns the recallable credits of l, or all its unspent credits if mayVisitHolders refuses. Debts and
// adjustments use this upper bound, because they must not skip a recall.
func (m *Machine) recallableAtMost(p *policyState, l *escrow.Ledger) escrow.Credits {
	if !m.mayVisitHolders(p, l.Holders()) {
		return l.Unspent()
	}
	return l.Leased(m.now, m.sessions.isCurrent).Recallable
}

// startRecall calls escrow.Ledger.StartRecall for the ledger of a key, and returns the end of the recall. Its visits
// need no bound, because a recall that is running is not started again.
func (m *Machine) startRecall(p *policyState, key []byte, l *escrow.Ledger, kind escrow.RecallKind) (end clock.Millis) {
	l.StartRecall(kind, m.now, m.sessions.isCurrent, m.notifier(p, key))
	return l.LatestRecall().End
}
