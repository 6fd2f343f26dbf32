package fsm

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A request that leased credits might cover visits all holders of its ledger, and under a fair share those of all
// tenants. An entry can have thousands of such requests, and a ledger very many holders. This file bounds those visits
// for each policy and entry. A request beyond the bound starts no recall. It waits for the recall that is running, or
// is denied with the reason LEASED_ELSEWHERE. The recalls after a block, an adjustment or a debt always start.

// passesPerRequest is how often a request passes over the holders before it starts its recall.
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

// recallableAtMost is like leased(...).Recallable, for a caller that gets no second chance. Its estimate is an upper bound.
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
