package fsm

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// A meter counts leased tokens as served, so it may be exhausted although holders have unspent
// tokens. This file recalls those tokens, from the ledgers of all policies that share the meter.

// eachLedger calls f for the live ledgers that have leased tokens from x, the key's meter in the
// named pool. f must not modify b. eachLedger may run concurrently with itself.
func (e *tokenEngine) eachLedger(k *meteredKey, pool string, x *escrow.Meter, f func(owner *policyState, b *budget)) {
	unseen := x.Leased
	visit := func(owner *policyState) {
		if b := e.m.ledgers.budgetAt(owner, k.key, k.now); b != nil && b.maxLeaseTTL > 0 && b.Outstanding() > 0 {
			unseen -= b.Outstanding()
			f(owner, b)
		}
	}
	if unseen > 0 {
		visit(k.policy)
	}
	if unseen > 0 && pool != "" {
		for other := range e.otherMembers(k.policy, pool) {
			visit(other)
		}
	}
}

// eachUnspentLedger is like eachLedger for the policy's present pool, but skips the ledgers whose
// holders have no unspent tokens.
func (e *tokenEngine) eachUnspentLedger(k *meteredKey, x *escrow.Meter, f func(owner *policyState, b *budget)) {
	e.eachLedger(k, k.policy.Pool, x, func(owner *policyState, b *budget) {
		if b.Unspent() > 0 {
			f(owner, b)
		}
	})
}

// leasedTokens sums the tokens of x, the key's meter, that holders may not have spent.
func (e *tokenEngine) leasedTokens(k *meteredKey, x *escrow.Meter) (leased leasedCredits) {
	e.eachUnspentLedger(k, x, func(_ *policyState, b *budget) { leased.add(e.m, &b.Ledger) })
	return leased
}

// recallTokens completes d, the denial of a debit whose key's meter is exhausted. If returned
// tokens could reverse the denial, it recalls them and returns what the debit must wait for.
// counted is the number of the debit's own tokens that the meter has counted already.
func (e *tokenEngine) recallTokens(k *meteredKey, counted escrow.Credits, d *strategy.Decision) *Wait {
	x := e.effectiveMeter(k)
	var leased leasedCredits
	var recallable []*policyState
	e.eachUnspentLedger(k, &x, func(owner *policyState, b *budget) {
		if leased.add(e.m, &b.Ledger) {
			recallable = append(recallable, owner)
		}
	})
	left := k.left(&x)
	missing := max(1, 1-counted-left)
	d.Remaining = int64(max(0, left+leased.total))
	leased.total += k.withheld(&x)
	leased.explainShortfall(d, missing, k.now)
	if missing > leased.Recallable {
		return nil
	}
	var deadline clock.Millis
	for _, owner := range recallable {
		deadline = max(deadline, e.m.ledgers.recallReturns(owner, k.key))
	}
	return e.newWait(k, min(deadline, x.End))
}

// newWait returns the wait until a token of the key's budget is left.
func (e *tokenEngine) newWait(k *meteredKey, deadline clock.Millis) *Wait {
	_, awaitsAnswers := e.recallProgress(k.policy, k.key)
	// recallProgress does not know of a lower limit that the request names, so the cost includes
	// the difference.
	own := e.resolveKey(k.policy, k.key, policy.Requested{}, k.now)
	return k.policy.newWait(k.key, 1+max(0, own.limit-k.limit), deadline, awaitsAnswers)
}

// recallForPart recalls the tokens that a denied part of a Stack needs, and returns what it must wait for.
func (e *tokenEngine) recallForPart(x *stackPart) *Wait {
	beyondFirst := escrow.Credits(x.neededUnits() - 1)
	wait := e.recallTokens(new(e.resolveKey(x.policy, x.key, x.requested, e.m.now)), -beyondFirst, &x.Decision)
	if wait != nil {
		wait.Cost += beyondFirst
	}
	return wait
}

// recallForConsume implements Machine.recallForConsume for a token budget. A part with a cost of 0
// waits for any running recall, even one that cannot get it admitted, because the caller may have
// sent it to learn whether the returned tokens cover a cost that it has just reported.
func (e *tokenEngine) recallForConsume(p *policyState, located *locatedKey, cost escrow.Credits) *Wait {
	k := e.resolveKey(p, located.key, located.requested, e.m.now)
	if wait := e.recallTokens(&k, cost, new(strategy.Decision)); wait != nil {
		return wait
	}
	if _, awaitsAnswers := e.recallProgress(p, k.key); awaitsAnswers {
		return e.newWait(&k, min(k.now+escrow.RecallTimeout, e.effectiveMeter(&k).End))
	}
	return nil
}

// completeAdmission sets the Remaining of d, an allowed debit that has been counted, including the leased
// tokens that may be unspent. It recalls them if the unleased tokens have fallen to the floor.
func (e *tokenEngine) completeAdmission(k *meteredKey, d *strategy.Decision) {
	x := e.effectiveMeter(k)
	left := k.left(&x)
	remaining := left
	var due []*policyState
	e.eachUnspentLedger(k, &x, func(owner *policyState, b *budget) {
		remaining += b.Unspent()
		if b.NeedsEarlyRecall(left) {
			due = append(due, owner)
		}
	})
	d.Remaining = int64(max(0, remaining))
	for _, owner := range due {
		e.m.ledgers.recallReturns(owner, k.key)
	}
}

// recallProgress implements Machine.RecallProgress for a token budget. A debit of any size is
// allowed while at least one token is left, so each waiting debit needs only one token.
func (e *tokenEngine) recallProgress(p *policyState, key []byte) (available escrow.Credits, awaitsAnswers bool) {
	k := e.resolveKey(p, key, policy.Requested{}, e.m.now)
	x := e.effectiveMeter(&k)
	e.eachUnspentLedger(&k, &x, func(_ *policyState, b *budget) { awaitsAnswers = awaitsAnswers || b.AwaitsAnswers(k.now) })
	return max(0, k.left(&x)), awaitsAnswers
}
