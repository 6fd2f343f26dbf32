package fsm

import (
	"cmp"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
)

// AdjustKey is the command that corrects the count of one key. Under a policy with fixed windows it
// applies to the current window; see escrow.Adjustments. Only a refund with ChargedAt can correct a period that has ended. The command
// also works during a recovery hold.
//
// A reset or a refund also applies to each of the policy's further windows (policy.Windows), and a
// reset lifts the block of policy.Policy.BlockFor.
//
// A reset or a refund must know what the key has used. If holders have credits that they may have spent
// without reporting it yet, the command recalls them, changes no count, and sets Result.Wait. So it does for a delegated key.
//
// It is refused with ErrUnknownPolicy, ErrUnknownPlan, ErrUnsupported if the policy has no such count or for the reset
// of a prepaid balance, ErrHomeUnreachable, ErrExhausted if there is no room for the key's count,
// ErrForward in a region that has inherited the policy, or a FieldError.
type AdjustKey struct {
	Policy, Key string
	Kind        AdjustKind
	// Amount is in [1, strategy.MaxCost] for TopUp and Refund, and otherwise 0.
	Amount int64
	// Window names the further window that a TopUp applies to. It is "" for the policy's own limit.
	Window string
	// Reference is the caller's name for a TopUp or a Refund, or "". While it is remembered, a repeat changes nothing, or is
	// refused with ErrReferenceReused if its Amount or Window differs. See keys_reference.go.
	Reference string
	// ChargedAt is the time of the charge that a Refund gives back, or 0 for the current windows. See keys_refund.go.
	ChargedAt clock.Millis
	// ByEnvoy is true for a Refund by the negative hits of an Envoy; see Keys.guessTimeOfCharge.
	ByEnvoy bool
	// Requested is what the key's requests ask for, so that the command knows their limit.
	Requested policy.Requested
	// ByApplication is true if an application asks for the change. The command is then refused with ErrRefundNotAllowed,
	// unless the policy and all others that share its count have ApplicationRefunds.
	ByApplication bool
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
	// RevokeTopUp takes back the top-up that has the Reference, or is refused with ErrUnknownReference. Like a lower limit, it
	// recalls the key's leases without waiting for them. It does wait for a delegated key.
	RevokeTopUp
)

// Adjusted is the response to an AdjustKey.
type Adjusted struct {
	// Amount is the number of units that the key got, or lost by a RevokeTopUp. Under a policy with several windows, it is the
	// largest number in any of them.
	Amount escrow.Credits
	// ToBalance is how many of the units of a refund have gone to the balance that had paid for them; see policy.Policy.Then.
	ToBalance escrow.Credits
	// Repeated is true if the command has changed nothing, and repeats the result of an earlier one with its reference.
	Repeated bool
	// Revoked is true if the command repeats a top-up that has been revoked.
	Revoked bool
	// WindowEnded is true if the windows of a refunded charge, or the window of a revoked top-up, had ended.
	WindowEnded bool
	// CorrectedPeriodEnd is the end of the latest ended period that a refund has lowered, or 0 if there is none.
	CorrectedPeriodEnd clock.Millis
}

func (a Adjusted) asResult() Result { return Result{ResultDetails: ResultDetails{Adjusted: &a}} }

func (*AdjustKey) kind() Kind { return KindAdjustKey }

// Validate reports the first field that is out of range.
func (c *AdjustKey) Validate() error {
	var err error
	switch {
	case c.Kind < TopUp || c.Kind > RevokeTopUp:
		err = fieldError("kind", c.Kind, "a top-up, a reset, a refund or a revocation")
	case c.Window != "" && c.Kind != TopUp, len(c.Window) > policy.MaxNameLen:
		err = fieldError("window", abbreviate(c.Window), "the name of a window, and only for a top-up")
	case c.ChargedAt != 0 && c.Kind != Refund, !isInstant(c.ChargedAt):
		err = fieldError("charged_at_ms", c.ChargedAt, "the time of the refunded charge, in Unix ms")
	case c.Kind == TopUp || c.Kind == Refund:
		err = checkAmount("amount", c.Amount)
	case c.Amount != 0:
		err = fieldError("amount", c.Amount, "none for a reset or a revocation")
	case c.Kind == RevokeTopUp && c.Reference == "":
		err = fieldError("reference", c.Reference, "the reference of a top-up")
	case c.Kind == Reset && c.Reference != "":
		err = fieldError("reference", abbreviate(c.Reference), "none for a reset")
	}
	return cmp.Or(checkPolicyName(c.Policy), checkKey("key", c.Key), validateRequested(c.Requested), checkReference(c.Reference), err)
}

// isByStaff reports whether c needs the role support or operator.
func (c *AdjustKey) isByStaff() bool { return !c.ByApplication && !c.ByEnvoy }

func (c *AdjustKey) append(b []byte) []byte {
	b = append(appendAmount(b, c.Policy, c.Key, c.Amount), byte(c.Kind))
	b = appendBool(appendNumbers(appendString(appendString(b, c.Window), c.Reference), c.ChargedAt), c.ByEnvoy)
	return appendBool(appendBool(appendRequested(b, c.Requested), c.ByApplication), c.NoWait)
}

func (r *reader) adjustKey() *AdjustKey {
	return &AdjustKey{
		Policy: r.policyName(), Key: string(r.key()), Amount: int64(r.credits()), Kind: AdjustKind(r.u8()),
		Window: r.policyName(), Reference: r.string(MaxReferenceLen), ChargedAt: r.millis(), ByEnvoy: r.bool(),
		Requested: r.requested(), ByApplication: r.bool(), NoWait: string(r.perAttemptBytes(1)) == "\x01",
	}
}

var adjustKeyCommand = chargeCaller(allowAudited(allowIdempotent(newCommandSpec(KindAdjustKey, (*reader).adjustKey, asCommand,
	func(m *Machine, c *AdjustKey) Result { return m.Keys().adjustKey(c) }))))

var adjustedReply = replyCodec{
	matches: func(r *Result) bool { return r.Adjusted != nil },
	append: func(b []byte, r *Result) []byte {
		a := r.Adjusted
		b = appendNumbers(appendNumbers(b, a.Amount, a.ToBalance), a.CorrectedPeriodEnd)
		return appendBool(appendBool(appendBool(b, a.Repeated), a.Revoked), a.WindowEnded)
	},
	read: func(r *reader, res *Result) {
		res.Adjusted = &Adjusted{
			Amount: r.credits(), ToBalance: r.credits(), CorrectedPeriodEnd: r.millis(),
			Repeated: r.bool(), Revoked: r.bool(), WindowEnded: r.bool(),
		}
	},
}

// adjustKey executes an AdjustKey.
func (ops Keys) adjustKey(c *AdjustKey) Result {
	p := ops.m.editPolicy([]byte(c.Policy))
	if err := cmp.Or(checkCountsKeys(p, c.Policy), c.Validate()); err != nil {
		return Result{Err: err}
	}
	if err := ops.checkApplicationRefunds(p); err != nil && c.ByApplication {
		return Result{Err: err}
	}
	if c.isByStaff() {
		ops.m.bounds.beginOperatorChange()
	}
	if c.Kind == TopUp {
		ops.m.bounds.beginTopUp()
	}
	caller := ops.m.bounds.currentCaller()
	ops.m.journal.begin(JournalCause{Kind: adjustmentKinds[c.Kind], Caller: caller, Reference: c.Reference, DrawnBy: p.Name})
	switch {
	case c.Kind == RevokeTopUp:
		return ops.revokeTopUp(p, c)
	case c.Reference != "":
		return ops.adjustOnce(p, c)
	}
	return ops.adjustCount(p, c)
}

// checkApplicationRefunds returns an error that wraps ErrRefundNotAllowed unless applications may lower the counts of p.
func (ops Keys) checkApplicationRefunds(p *policyState) error {
	if !p.ApplicationRefunds {
		return fmt.Errorf("policy: %q lacks `applicationRefunds: true`, so %w", p.Name, ErrRefundNotAllowed)
	}
	for other := range ops.m.otherMembers(p) {
		if !other.ApplicationRefunds {
			return fmt.Errorf("policy: %q shares its count with %q, which lacks `applicationRefunds: true`, so %w",
				p.Name, other.Name, ErrRefundNotAllowed)
		}
	}
	return nil
}

// adjustCount changes the key's count under the policy p, whatever the reference of c is. A RevokeTopUp must have the Amount
// and the Window of its top-up.
func (ops Keys) adjustCount(p *policyState, c *AdjustKey) Result {
	if err := p.checkRequested(c.Requested); err != nil {
		return Result{Err: err}
	}
	k := new(ops.m.resolveKey(p, []byte(c.Key), c.Requested, ops.m.now))
	windows, err := ops.windowsToAdjust(p, k, c)
	if err != nil {
		return Result{Err: err}
	}
	if !windows.isEmpty() {
		if wait, err := ops.m.delegations.recallForAdjustment(p, c); wait != nil || err != nil {
			return Result{Wait: wait, Err: err}
		}
	}
	return ops.adjustWindows(p, k, windows, c)
}

// adjustWindows implements adjustCount for the given windows of the key k, which must not be delegated unless c is a top-up.
func (ops Keys) adjustWindows(p *policyState, k *resolvedKey, windows adjustedWindows, c *AdjustKey) Result {
	limits, ended := windows.open, windows.ended
	if wait := ops.awaitLateReports(ended, c); wait != nil {
		return Result{Wait: wait}
	}
	res := Adjusted{WindowEnded: true}
	if len(limits) > 0 {
		adjusted, wait, err := ops.adjustLimits(limits, k, c)
		if wait != nil || err != nil {
			return Result{Wait: wait, Err: err}
		}
		res = adjusted
	}
	ops.refundEndedPeriods(ended, c, &res)
	if c.Kind == TopUp {
		ops.m.delegations.topUpHalf(limits[0], ops.keyUnder(limits[0], k), res.Amount)
	}
	unblocked := c.Kind == Reset && ops.m.penalties.liftBlock(p, []byte(c.Key))
	if res.Amount > 0 || unblocked {
		ops.m.reportKeyChange(p, c.Key)
	}
	return res.asResult()
}

// changesTopUps reports whether c adds or revokes a top-up.
func (c *AdjustKey) changesTopUps() bool { return c.Kind == TopUp || c.Kind == RevokeTopUp }

// needsReports reports whether the result of c depends on usage that holders have not reported, if they
// have any. counted is the known usage that counts against the limit.
func (c *AdjustKey) needsReports(counted escrow.Credits) bool {
	if c.NoWait {
		return false
	}
	// A refund within the known usage is given in full, whatever else the holders have spent.
	exceedsKnownUsage := c.Kind == Refund && escrow.Credits(c.Amount) > counted
	return c.Kind == Reset || exceedsKnownUsage
}

// applyTo changes the adjustments of a window in which a key with the given limit has spent credits, and
// returns the number of credits that the key got or lost, at most escrow.MaxCredits. It fails if a top-up is too large.
func (c *AdjustKey) applyTo(a *escrow.Adjustments, limit, spent escrow.Credits) (escrow.Credits, error) {
	n := escrow.Credits(c.Amount)
	switch {
	case c.Kind == Reset:
		return min(a.Forgive(escrow.AllSpent, spent), escrow.MaxCredits), nil
	case c.Kind == Refund:
		return a.Forgive(n, spent), nil
	case c.Kind == RevokeTopUp:
		return a.Revoke(n), nil
	case a.TopUp(n, limit):
		return n, nil
	case limit == escrow.MaxCredits:
		return 0, fieldError("amount", n, "no top-up, because the key is unlimited")
	}
	return 0, fieldError("amount", n, "at most %d, because a window holds at most %d units",
		escrow.MaxCredits-a.Capacity(limit), escrow.MaxCredits)
}
