package fsm

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// A meter counts leased tokens as served, so it may be exhausted although holders have unspent
// tokens. This file recalls those tokens, from the ledgers of all policies that share the meter.

// eachLedger calls f for each live ledger that has leased unspent tokens from the key's meter. x is
// that meter. f must not modify b.
func (e *tokenEngine) eachLedger(p *policyState, key []byte, x *escrow.Meter, f func(owner *policyState, b *budget)) {
	unseen := x.Leased
	visit := func(owner *policyState) {
		if b := e.m.ledgers.liveBudget(owner, key); b != nil && b.maxLeaseTTL > 0 {
			unseen -= b.Outstanding()
			if b.Unspent() > 0 {
				f(owner, b)
			}
		}
	}
	if unseen > 0 {
		visit(p)
	}
	if unseen <= 0 || p.Pool == "" {
		return
	}
	for _, name := range e.membersOf(p.Pool) {
		if other := e.m.policies.Get([]byte(name)); other != nil && other.id != p.id && other.Cadence == p.Cadence {
			visit(other)
		}
	}
}

// membersOf returns the sorted names of the token budgets that belong to a pool.
func (e *tokenEngine) membersOf(pool string) []string {
	if e.members == nil {
		e.members = make(map[string][]string)
		for name, p := range e.m.policies.Sorted() {
			if p.Kind == policy.Meter && p.Pool != "" && !p.deleted {
				e.members[p.Pool] = append(e.members[p.Pool], name)
			}
		}
	}
	return e.members[pool]
}

// recallTokens completes d, the denial of a debit whose key's meter is exhausted. If returned
// tokens could reverse the denial, it recalls them and returns what the debit must wait for.
// counted is the number of the debit's own tokens that the meter has counted already.
func (e *tokenEngine) recallTokens(p *policyState, key []byte, counted escrow.Credits, d *strategy.Decision) *Wait {
	x := e.effectiveMeter(p, key)
	var leased leasedCredits
	var recallable []*policyState
	e.eachLedger(p, key, &x, func(owner *policyState, b *budget) {
		if leased.add(e.m, &b.Ledger) {
			recallable = append(recallable, owner)
		}
	})
	missing := max(1, x.Served-counted+1-p.Limit)
	d.Remaining = int64(max(0, p.Limit-x.Served+leased.total))
	leased.explainShortfall(d, missing, e.m.now)
	if missing > leased.Recallable {
		return nil
	}
	var deadline clock.Millis
	for _, owner := range recallable {
		deadline = max(deadline, e.m.ledgers.recallReturns(owner, key))
	}
	_, awaitsAnswers := e.recallProgress(p, key)
	return p.newWait(key, 1, min(deadline, x.End), awaitsAnswers)
}

// recallForConsume implements Machine.recallForConsume for a token budget. A part with a cost of 0
// waits for any running recall, even one that cannot get it admitted, because the caller may have
// sent it to learn whether the returned tokens cover a cost that it has just reported.
func (e *tokenEngine) recallForConsume(p *policyState, key []byte, cost escrow.Credits) *Wait {
	if wait := e.recallTokens(p, key, cost, new(strategy.Decision)); wait != nil {
		return wait
	}
	if _, awaitsAnswers := e.recallProgress(p, key); awaitsAnswers {
		return p.newWait(key, 1, min(e.m.now+escrow.RecallTimeout, e.effectiveMeter(p, key).End), true)
	}
	return nil
}

// completeAdmission adds the leased tokens that may be unspent to the Remaining of d, an allowed
// debit. It recalls them if the unleased tokens have fallen to the floor.
func (e *tokenEngine) completeAdmission(p *policyState, key []byte, d *strategy.Decision) {
	x := e.effectiveMeter(p, key)
	left := p.Limit - x.Served
	remaining := left
	var due []*policyState
	e.eachLedger(p, key, &x, func(owner *policyState, b *budget) {
		remaining += b.Unspent()
		if b.NeedsEarlyRecall(left) {
			due = append(due, owner)
		}
	})
	d.Remaining = int64(max(0, remaining))
	for _, owner := range due {
		e.m.ledgers.recallReturns(owner, key)
	}
}

// recallProgress implements Machine.RecallProgress for a token budget. A debit of any size is
// allowed while at least one token is left, so each waiting debit needs only one token.
func (e *tokenEngine) recallProgress(p *policyState, key []byte) (available escrow.Credits, awaitsAnswers bool) {
	x := e.effectiveMeter(p, key)
	e.eachLedger(p, key, &x, func(_ *policyState, b *budget) { awaitsAnswers = awaitsAnswers || b.AwaitsAnswers(e.m.now) })
	return max(0, p.Limit-x.Served), awaitsAnswers
}
