package fsm

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A request that leased credits might cover visits all holders of its ledger, and under a fair share those of all
// tenants. An entry can have thousands of such requests, and a ledger very many holders. This file bounds those visits
// for each policy and entry. A request beyond the bound starts no recall. It waits for the recall that is running, or
// is denied with the reason LEASED_ELSEWHERE.

// passesPerRequest is how often a request passes over the holders until it has started its recall.
const passesPerRequest = 6

// fewHolders returns the number of holders that may always be visited.
func (s *state) fewHolders() int { return s.workPerEntry() / 8 }

// mayVisitHolders reports whether n more holders of a policy may be visited, and if so counts them. During an entry, n and
// the sequence of calls must be the same on every replica. Between entries it allows only few holders, and may run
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

// leased is like escrow.Ledger.Leased, for a ledger of p. It returns an estimate if the holders may not be visited. Between
// entries, where requests are only tested, the estimate is that all holders would answer.
func (m *Machine) leased(p *policyState, l *escrow.Ledger, now clock.Millis) escrow.Leased {
	switch {
	case l.Unspent() == 0 && l.Holders() > m.fewHolders():
		return escrow.Leased{}
	case m.mayVisitHolders(p, l.Holders()):
		return l.Leased(now, m.sessions.isCurrent)
	case !m.isApplying || l.Recalling(now) == escrow.RecallReturns && l.AwaitsAnswers(now):
		return escrow.Leased{Recallable: l.Unspent()}
	}
	return escrow.Leased{Delayed: l.Unspent()}
}

// mayStartRecall reports whether the methods of l that start a recall may be called.
func (m *Machine) mayStartRecall(p *policyState, l *escrow.Ledger) bool {
	return l.Recalling(m.now) == escrow.RecallReturns || m.mayVisitHolders(p, l.Holders())
}

// startRecall calls escrow.Ledger.StartRecall for the ledger of a key, if the holders may be visited. It returns when a
// request that waits for the recall should be decided again.
func (m *Machine) startRecall(p *policyState, key []byte, l *escrow.Ledger, kind escrow.RecallKind) (deadline clock.Millis) {
	if !m.mayStartRecall(p, l) {
		return m.now + escrow.RecallGrace
	}
	l.StartRecall(kind, m.now, m.sessions.isCurrent, m.notifier(p, key))
	return l.LatestRecall().End
}

// recallFor is like startRecall, for escrow.Ledger.RecallFor.
func (m *Machine) recallFor(p *policyState, key []byte, l *escrow.Ledger, needed escrow.Credits) (deadline clock.Millis) {
	if !m.mayStartRecall(p, l) {
		return m.now + escrow.RecallGrace
	}
	return l.RecallFor(needed, m.now, m.sessions.isCurrent, m.notifier(p, key))
}
