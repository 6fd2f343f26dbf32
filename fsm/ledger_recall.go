package fsm

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// Leased credits may be unspent, so they are no reason to deny a request. If the unleased credits
// do not cover a request and the leased ones might, the machine recalls them, charges nothing, and
// sets Result.Wait. The waiting request is not part of the replicated state: the node that serves
// it proposes it again when the recall has made progress. escrow/recall.go has the rules for one
// ledger.

// A Recall is the notice that asks one holder for a lease request. Every replica produces the same
// notices, so each node can pass them on to the holders that watch it.
type Recall struct {
	Policy, Key string
	// EdgeID is the ID under which the holder, an edge or a region, has its session.
	EdgeID string
	// Return is true if the holder should return its unspent credits, and not only report its
	// totals.
	Return bool
	// Delegation is not 0 if the notice asks a region for a delegated key instead. It is DelegationID.Index, and Renews is
	// DelegationRecall.Renews.
	Delegation uint64
	Renews     bool
}

// A BudgetID identifies a budget for which requests can wait: one key of a policy, one key of a
// pool of token budgets, or the common budget of all tenants of a fair share.
type BudgetID string

// A Wait describes the recall that may reverse the denial of a command.
type Wait struct {
	// Budget is empty if no answer of a holder can end the wait before Deadline.
	Budget BudgetID
	// Policy and Key name the part of the command that lacks credits, and Cost is how many it
	// needs.
	Policy, Key string
	Cost        escrow.Credits
	// Deadline is when the command should be proposed again at the latest, on the cluster clock.
	Deadline clock.Millis
}

// RecallProgress returns how many credits are available to the requests that wait for w.Budget, and
// whether holders have yet to answer. If no answer is pending, the requests can be decided. The
// result changes with an entry whose Outcome.Wakeups names the budget, and with time.
// RecallProgress must not run concurrently with any other method.
func (m *Machine) RecallProgress(w *Wait) (available escrow.Credits, awaitsAnswers bool) {
	p, key := m.lookUpPolicy([]byte(w.Policy)), []byte(w.Key)
	switch {
	case !p.isLive():
		return 0, false
	case m.delegations.isReturning(p, key), m.homes.isRenewing(p, key):
		return 0, true
	case p.inherited:
		return m.regions.recallProgress(p, key)
	case p.Kind == policy.FairShare:
		return 0, m.fair.awaitsAnswers(p)
	case p.rate != nil:
		return m.rates.recallProgress(p, key)
	}
	b := m.ledgers.liveBudget(p, key)
	if b == nil {
		return 0, false
	}
	return b.Left(), b.AwaitsAnswers(m.now)
}

// budgetID returns the ID of the budget from which a key of the policy draws.
func (p *policyState) budgetID(key []byte) BudgetID {
	switch {
	case p.inherited: // A region has an escrow for each key.
	case p.Kind == policy.FairShare:
		return BudgetID(p.Name)
	}
	return BudgetID(p.countOwnerName() + "\x00" + string(key))
}

// hasUnspentLeases reports in constant time whether holders may have unspent credits of any key. It
// is always true for a policy that counts in the budgets of another one.
func (p *policyState) hasUnspentLeases() bool {
	return p.Counters.outstanding != p.Counters.used || p.pendingKeys > 0 || p.countOwner != ""
}

// newWait returns the Wait for a request of a key. awaitsAnswers is false if only time can end it.
func (p *policyState) newWait(key []byte, cost escrow.Credits, deadline clock.Millis, awaitsAnswers bool) *Wait {
	w := &Wait{Policy: p.Name, Key: string(key), Cost: cost, Deadline: deadline}
	if awaitsAnswers {
		w.Budget = p.budgetID(key)
	}
	return w
}

// minLeasedRetry is the shortest retry time of a denial with the reason LEASED_ELSEWHERE, in ms.
const minLeasedRetry = escrow.RecallTimeout

// denyWhileWaiting turns the decision of a tested part into the denial for a request that cannot wait for a recall.
func (x *part) denyWhileWaiting(now clock.Millis) {
	x.Decision = strategy.Decision{
		Reason: strategy.ReasonLeasedElsewhere, Limit: x.Limit, Remaining: x.Remaining, ResetAt: x.ResetAt,
		RetryAfter: min(int64(minLeasedRetry), x.ResetAt-int64(now)),
	}
}

// mayRecall implements counter.
func (e *ledgerEngine) mayRecall(x *part, now clock.Millis) bool { return e.recallableNeed(x, now) > 0 }

// recall implements counter.
func (e *ledgerEngine) recall(x *part) *Wait {
	p, needed := x.policy, e.recallableNeed(x, e.m.now)
	if needed == 0 {
		return nil
	}
	b := e.editBudget(p, x.key)
	x.denyWhileWaiting(e.m.now)
	var deadline clock.Millis
	if x.awaitsOwnCost() {
		deadline = e.recallReturns(p, x.key)
	} else {
		deadline = b.RecallFor(needed, e.m.now, e.m.sessions.isCurrent, e.m.notifier(p, x.key))
	}
	return p.newWait(x.key, needed, min(deadline, b.Window().End), b.AwaitsAnswers(e.m.now))
}

// recallableNeed returns how many credits of the key's ledger must be unleased at now for a part to fit. It
// returns 0 if the part fits already, or if a recall cannot make it fit.
func (e *ledgerEngine) recallableNeed(x *part, now clock.Millis) escrow.Credits {
	b := e.budgetAt(x.policy, x.key, now)
	if b == nil || b.Unspent() == 0 {
		return 0
	}
	from := e.supplyOf(x.policy, &x.resolvedKey, b, now)
	from.lowerLimit(escrow.Credits(x.ownLimit))
	missing := escrow.Credits(x.need) - (from.capacity - b.Outstanding())
	mustReturn := missing
	if x.awaitsOwnCost() {
		mustReturn = max(1, missing-1)
	}
	if missing <= 0 || mustReturn > b.Unspent() || mustReturn > e.m.leased(x.policy, &b.Ledger, now).Recallable {
		return 0
	}
	return min(b.Left()+missing, escrow.MaxCredits)
}

// awaitsOwnCost reports whether the part is the second charge of a caller that waits for the recall after an incurred cost. That
// cost may have taken exactly the last credit, so the part waits even if the recall cannot leave one more.
func (x *part) awaitsOwnCost() bool { return x.isIncurred && x.cost == 0 && !x.isTest() }

// awaitsLeases reports whether leased credits of a key may still come back, under a policy that has begun to count at the owner.
// They are awaited for as long as those of a crashed edge, and while their region is cut off. Credits that do not come back by
// then go on counting against the limit. awaitsLeases may run concurrently with itself.
func (e *ledgerEngine) awaitsLeases(p *policyState, key []byte, now clock.Millis) bool {
	if !p.hasUnspentLeases() {
		return false
	}
	b := e.budgetAt(p, key, now)
	if b == nil || b.Unspent() == 0 {
		return false
	}
	return now < p.leasesAwaitedUntil || e.m.sessions.hasUnspentInSilentRegion(&b.Ledger)
}

// liveBudget returns the budget of a key for reading, or nil if the key has none in the current
// window.
func (e *ledgerEngine) liveBudget(p *policyState, key []byte) *budget {
	return e.budgetAt(p, key, e.m.now)
}

// budgetAt is like liveBudget for the window that contains now. It may run concurrently with itself.
func (e *ledgerEngine) budgetAt(p *policyState, key []byte, now clock.Millis) *budget {
	b := e.budgetOf(p, key)
	if b == nil || now >= b.Window().End {
		return nil
	}
	return b
}

// recallReturns recalls the unspent credits of a key, whose ledger must exist. It returns the end
// of the recall.
func (e *ledgerEngine) recallReturns(p *policyState, key []byte) (deadline clock.Millis) {
	return e.m.startRecall(p, key, &e.editBudget(p, key).Ledger, escrow.RecallReturns)
}

// notifier returns a function that adds the notice for one holder of a key to the entry's outcome.
func (m *Machine) notifier(p *policyState, key []byte) func(escrow.HolderID, escrow.RecallKind) {
	return func(h escrow.HolderID, kind escrow.RecallKind) {
		notice := Recall{Policy: p.countOwnerName(), Key: string(key), EdgeID: m.sessions.edgeIDOf(h), Return: kind == escrow.RecallReturns}
		m.outcome.Recalls = append(m.outcome.Recalls, notice)
	}
}

// recordAnswer updates the recall of a ledger after the totals of a lease request were recorded in
// it, and wakes the requests that wait for the recall. It drops the account of a holder that is
// closing.
func (m *Machine) recordAnswer(a *locatedRequest, l *escrow.Ledger) {
	if l.AwaitsAnswers(m.now) {
		m.outcome.Wakeups = append(m.outcome.Wakeups, a.state.budgetID(a.key))
	}
	if a.newest {
		l.RecordAnswer(a.holder, m.now)
		l.RecordUnrecoverable(a.holder, a.unrecoverable, m.now)
		hasAllReports := l.Recalling(m.now) == escrow.RecallReports && !l.AwaitsAnswers(m.now)
		if hasAllReports && m.mayVisitHolders(a.state, l.Holders()) {
			l.ContinueRecall(m.now, m.sessions.isCurrent, m.notifier(a.state, a.key))
		}
		if a.leaves {
			l.Remove(a.holder)
		}
	}
}

// leasedCredits sums the credits of a budget that are not known to be used, but are leased,
// and so cannot pay for a request now.
type leasedCredits struct {
	escrow.Leased
	// total also includes the credits that cannot come back in this window.
	total escrow.Credits
	// silentSince is the latest escrow.Ledger.SilentSince of the ledgers.
	silentSince clock.Millis
}

// add adds the unspent credits of a ledger, which more classifies at now.
func (c *leasedCredits) add(l *escrow.Ledger, more escrow.Leased, now clock.Millis) {
	c.Recallable, c.Delayed, c.total = c.Recallable+more.Recallable, c.Delayed+more.Delayed, c.total+l.Unspent()
	c.silentSince = max(c.silentSince, l.SilentSince(now))
}

// explainShortfall sets the reason and the retry time of d, a denial. missing is the request's cost
// minus the unleased credits.
func (c *leasedCredits) explainShortfall(d *strategy.Decision, missing escrow.Credits, now clock.Millis) {
	d.Reason, d.RetryAfter = strategy.ReasonLeasedElsewhere, d.ResetAt-int64(now)
	switch {
	case missing > c.total:
		d.Reason = strategy.ReasonLimit
	case missing > c.Recallable+c.Delayed:
	case c.silentSince > 0: // The longer a holder has been silent, the less likely it is to come back soon.
		d.RetryAfter = min(d.RetryAfter, int64(max(minLeasedRetry, now-c.silentSince)))
	default:
		d.RetryAfter = min(d.RetryAfter, int64(minLeasedRetry))
	}
}

// decide returns the decision for a request of the given cost from a key's supply, with the
// Remaining from before the charge. b is the key's budget or nil, and ownLimit is Part.Limit. It
// changes nothing except that it lowers the supply, and starts no recall.
func (e *ledgerEngine) decide(p *policyState, b *budget, from *supply, cost, ownLimit escrow.Credits, now clock.Millis) strategy.Decision {
	limit := from.lowerLimit(ownLimit)
	d := strategy.Decision{
		Allowed: cost <= from.left(b), Limit: int64(limit), Remaining: int64(from.remaining(b)), ResetAt: int64(from.End),
	}
	if d.Allowed {
		return d
	}
	d.Reason, d.RetryAfter = strategy.ReasonLimit, int64(from.End-now)
	leased, missing := leasedCredits{}, cost-from.capacity
	if from.live {
		leased.total = b.Untracked() // Fleet leases may be unspent, but never come back.
		missing += b.Outstanding()
	}
	switch {
	case cost > limit && missing > leased.total+from.unspent(b) && !p.IsBalance():
		// A top-up can make room for a cost above the limit, but a later window cannot.
		d.MarkTooLarge()
	case !from.live:
		leased.explainShortfall(&d, missing, now)
	case missing <= leased.total+b.Unspent():
		leased.add(&b.Ledger, e.m.leased(p, &b.Ledger, e.m.now), e.m.now)
		leased.explainShortfall(&d, missing, now)
	}
	return d
}

// If a request can be admitted only by recalling leased credits, deciding it visits every holder of the key's ledger, and
// under a fair share the holders of all tenants. An entry can have thousands of such requests, and a ledger very many
// holders. Those visits are bounded for each policy and entry. A request beyond the bound starts no recall. It waits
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
