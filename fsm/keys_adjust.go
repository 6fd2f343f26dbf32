package fsm

import (
	"cmp"
	"fmt"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/mutant"
	"github.com/tkcoord/tkcoord/policy"
)

// AdjustKey is the command that corrects the count of one key. Under a policy with fixed windows it
// applies to the current window only; see escrow.Adjustments.
//
// A reset or a refund also applies to each of the policy's further windows (policy.Windows), and a
// reset lifts the block of policy.Policy.BlockFor.
//
// A reset or a refund must know what the key has used. If holders have credits that they may have spent
// without reporting it yet, the command recalls them, changes no count, and sets Result.Wait. So it does for a delegated key.
//
// It is refused with ErrUnknownPolicy, ErrUnknownPlan, ErrUnsupported if the policy has no such count or for the reset
// of a prepaid balance,
// ErrOnHold, ErrHomeUnreachable, ErrExhausted if there is no room for the key's count, ErrForward in a region that has
// inherited the policy, or a FieldError.
type AdjustKey struct {
	Policy, Key string
	Kind        AdjustKind
	// Amount is in [1, strategy.MaxCost] for TopUp and Refund, and 0 for Reset.
	Amount int64
	// Requested is what the key's requests ask for, so that the command knows their limit.
	Requested policy.Requested
	// NoWait makes the command use what holders have reported so far. An Idempotent ignores it when it
	// compares requests.
	NoWait bool
}

// An AdjustKind selects what an AdjustKey does.
type AdjustKind uint8

const (
	// TopUp gives the key Amount more units in the current window.
	TopUp AdjustKind = iota + 1
	// Reset gives back all units that the key has used.
	Reset
	// Refund gives back Amount of the units that the key has used, or all of them if they are fewer.
	Refund
)

// Adjusted is the response to an AdjustKey.
type Adjusted struct {
	// Amount is the number of units that the key got. Under a policy with several windows, it is the largest number in
	// any of them.
	Amount escrow.Credits
}

func (*AdjustKey) kind() Kind { return KindAdjustKey }

// Validate reports the first field that is out of range.
func (c *AdjustKey) Validate() error {
	var err error
	switch {
	case c.Kind < TopUp || c.Kind > Refund:
		err = fieldError("kind", c.Kind, "a top-up, a reset or a refund")
	case c.Kind != Reset:
		err = checkAmount("amount", c.Amount)
	case c.Amount != 0:
		err = fieldError("amount", c.Amount, "none for a reset")
	}
	return cmp.Or(checkPolicyName(c.Policy), checkKey("key", c.Key), validateRequested(c.Requested), err)
}

func (c *AdjustKey) append(b []byte) []byte {
	b = append(appendAmount(b, c.Policy, c.Key, c.Amount), byte(c.Kind))
	return appendBool(appendRequested(b, c.Requested), c.NoWait)
}

func (r *reader) adjustKey() *AdjustKey {
	return &AdjustKey{
		Policy: r.policyName(), Key: string(r.key()), Amount: int64(r.credits()), Kind: AdjustKind(r.u8()),
		Requested: r.requested(), NoWait: string(r.perAttemptBytes(1)) == "\x01",
	}
}

var adjustKeyCommand = allowAudited(allowIdempotent(newCommandSpec(KindAdjustKey, (*reader).adjustKey, asCommand,
	func(m *Machine, c *AdjustKey) Result { return m.Keys().adjustKey(c) })))

var adjustedReply = replyCodec{
	matches: func(r *Result) bool { return r.Adjusted != nil },
	append:  func(b []byte, r *Result) []byte { return appendNumbers(b, r.Adjusted.Amount) },
	read:    func(r *reader, res *Result) { res.Adjusted = &Adjusted{Amount: r.credits()} },
}

// adjustKey executes an AdjustKey.
func (ops Keys) adjustKey(c *AdjustKey) Result {
	p := ops.m.policies.Edit([]byte(c.Policy))
	if err := cmp.Or(checkCountsKeys(p, c.Policy), c.Validate()); err != nil {
		return Result{Err: err}
	}
	if err := p.checkRequested(c.Requested); err != nil {
		return Result{Err: err}
	}
	if wait, err := ops.m.delegations.recallForAdjustment(p, c); wait != nil || err != nil {
		return Result{Wait: wait, Err: err}
	}
	k := new(ops.m.resolveKey(p, []byte(c.Key), c.Requested, ops.m.now))
	amount, wait, err := ops.adjustAllWindows(p, k, c)
	if wait != nil || err != nil {
		return Result{Wait: wait, Err: err}
	}
	if c.Kind == TopUp {
		ops.m.delegations.topUpHalf(p, k, amount)
	}
	unblocked := c.Kind == Reset && ops.m.penalties.liftBlock(p, []byte(c.Key))
	if amount > 0 || unblocked {
		ops.reportChange(p, c.Key)
	}
	return Result{ResultDetails: ResultDetails{Adjusted: &Adjusted{Amount: amount}}}
}

// needsReports reports whether the result of c depends on usage that holders have not reported, if they
// have any. counted is the known usage that counts against the limit.
func (c *AdjustKey) needsReports(counted escrow.Credits) bool {
	return !c.NoWait && !mutant.Active(mutant.ResetNoRecall) && (c.Kind == Reset || c.Kind == Refund && escrow.Credits(c.Amount) > counted)
}

// applyTo changes the adjustments of a window in which a key with the given limit has spent credits, and
// returns the number of credits that the key got, at most escrow.MaxCredits. It fails if a top-up is too large.
func (c *AdjustKey) applyTo(a *escrow.Adjustments, limit, spent escrow.Credits) (escrow.Credits, error) {
	n := escrow.Credits(c.Amount)
	switch {
	case c.Kind == Reset:
		return min(a.Forgive(escrow.AllSpent, spent), escrow.MaxCredits), nil
	case c.Kind == Refund:
		return a.Forgive(n, spent), nil
	case a.TopUp(n, limit):
		return n, nil
	case limit == escrow.MaxCredits:
		return 0, fieldError("amount", n, "no top-up, because the key is unlimited")
	}
	return 0, fieldError("amount", n, "at most %d, because a window holds at most %d units",
		escrow.MaxCredits-a.Capacity(limit), escrow.MaxCredits)
}

// holdError returns the error for an AdjustKey during the policy's recovery hold.
func (p *policyState) holdError() error { return fmt.Errorf("policy: %q: %w", p.Name, ErrOnHold) }
