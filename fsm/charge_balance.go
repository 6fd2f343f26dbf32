package fsm

import (
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A prepaid balance or a lifetime allowance is a ledger whose window ends at escrow.NoEnd. The sweep therefore never removes it, its
// debt lasts, and so does its recovery hold, until a Reopen. The engines compute with that end like with any other, and it is
// removed from a decision only when the decision is complete.

// completeBalanceDecision removes the times that refer to escrow.NoEnd from d, a decision at now whose window or
// recovery hold has no end. A denial that ends sooner, such as one that a settlement may reverse, keeps its reason and its
// retry time.
func completeBalanceDecision(d *strategy.Decision, now clock.Millis) {
	d.ResetAt = int64(hideNoEnd(clock.Millis(d.ResetAt)))
	if d.Allowed || d.ContractRetryAfter() < int64(escrow.NoEnd-now) {
		return
	}
	if d.Reason == strategy.ReasonLimit {
		d.Reason = strategy.ReasonInsufficientBalance
	}
	d.RetryAfter, d.Contract.RetryAfter = 0, blockedRetry
}

// hideNoEnd returns the end of a window, or 0 if the window never ends.
func hideNoEnd(end clock.Millis) clock.Millis {
	if end == escrow.NoEnd {
		return 0
	}
	return end
}

// checkBalanceAdjustment returns an error that wraps ErrUnsupported if p never resets, and must not get the adjustment at
// now. end is the end of the key's window.
func (p *policyState) checkBalanceAdjustment(kind AdjustKind, end, now clock.Millis) error {
	switch {
	case kind == TopUp && p.NeverResets() && !p.IsBalance():
		return fmt.Errorf("policy: %q is a lifetime allowance, so a top-up is %w: raise the key's limit, or top up a prepaid balance, "+
			"which has `limit: 0` and neither plans nor patterns", p.Name, ErrUnsupported)
	case !p.IsBalance():
	case kind == Reset:
		return fmt.Errorf("policy: %q is a prepaid balance, so a reset is %w: it would give back all that the key has ever spent; "+
			"refund an amount, or top the key up", p.Name, ErrUnsupported)
	case kind == TopUp && end < escrow.NoEnd:
		return fmt.Errorf("policy: %q has become a prepaid balance, and a top-up is %w for another %d s: it would end with the key's "+
			"last window, which still has leases", p.Name, ErrUnsupported, (end-now+999)/1000)
	}
	return nil
}

// checkTakesLimit returns a FieldError if p is a prepaid balance, which must not get the limit in the named field.
func (p *policyState) checkTakesLimit(field string, limit any) error {
	if !p.IsBalance() {
		return nil
	}
	return fieldError(field, limit, "none, because %q is a prepaid balance: top the key up, or give it a limit under a policy "+
		"whose `then` names this one", p.Name)
}
