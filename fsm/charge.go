package fsm

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/bound"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// Charge is the command that decides a request directly, without a lease. It serves every API: a check, a debit,
// a stack, a reservation and the descriptors of Envoy are all charges. charge_stages.go says how it is decided.
//
// Its Result has one decision for each part; see Join. If the Result has an error or a Wait, nothing was charged.
// The errors are ErrUnknownPolicy, ErrUnknownPlan, ErrUnsupported, ErrExhausted at the caller's part of
// the maximum state size, ErrNotCounted, and a FieldError. Under the policies of the root, a region admits the charge from its
// delegated keys and escrows, or leaves it to the root, with Result.ForwardToRoot or ErrForward; see region_decide.go.
type Charge struct {
	// Parts has 1 to MaxParts elements, or 0 to MaxCheckKeys in ModeEach. That many always fit into a log entry if they
	// differ only in their keys. Otherwise long names may make them too large.
	Parts []Part
	Mode  Mode
	// Operation is the RPC of throttlekit.v1 that has made the charge, which every policy must serve. All other APIs use
	// the zero value, policy.Charge, which each policy with a limit serves.
	Operation policy.Operation
	// MaxDelay is in [0, strategy.MaxQueue]. If it is not 0, a leaky bucket denies a part that would have to wait
	// for more than this many ms. Only throttlekit.v1 sets it. The other APIs use Lead.
	MaxDelay int64
	// Undoable is true if the caller may undo the charge even after it has got the decision. A region then leaves it to the root, unless
	// a fallback applies, and an Idempotent keeps its response for UndoableTTL.
	Undoable bool
	// Reservation is not nil if an admitted charge must become a reservation, which Result.Reservation then names
	// for a Settle. It needs ModeAll, and allows neither alternatives nor incurred parts. Only a reservation may have parts
	// under concurrency limits, whose costs are numbers of permits; see reservation_permits.go.
	Reservation *ReservationTerms

	// The remaining fields may differ between the attempts at one request. An Idempotent ignores them when it compares requests.

	// NoWait makes a region leave the charge to the root, instead of setting Result.Wait for a key that is about to be
	// delegated to it again. It also makes the root count an incurred cost without waiting for the return of its key.
	NoWait bool
	// CannotWaitForRoot tells a region that the deadline of the charge is shorter than a round trip; see AskedKey.CannotWaitForRoot.
	CannotWaitForRoot bool
	// AtHome tells the root what the region that forwards the charge knows as the home of its keys; see Machine.ViewsAtHome.
	AtHome []HomeView
	// Lead is in [0, strategy.MaxQueue]. If it is not 0, a leaky bucket denies a part whose turn is more than this many ms away. It
	// does not apply to incurred parts and to parts in shadow mode, because they never wait in the leader's queue.
	Lead int64
	// AsksToWait is true if the request has asked to wait for its turn. A denial of such a request begins no block under
	// policy.Policy.BlockFor, and a home leaves it to the root. If the request recalls a key, the root keeps that key for a minute,
	// because a home would not know of the root's queue.
	AsksToWait bool
}

// A Mode says how the parts of a Charge belong together.
type Mode uint8

const (
	// ModeAll admits the request if its parts fit, and then charges all of them. Parts with the same policy and key
	// are merged into one, which has the sum of their costs and the lowest of their limits. If they differ in Incurred, Shadow or
	// Alternative, they are not merged, but tested on top of each other: an incurred part first, then an enforced one before one
	// in shadow mode, and then an ordinary one before an alternative. The parts may name only one tenant of each fair share.
	ModeAll Mode = iota
	// ModeEach decides each part by itself, from the first to the last, so a key that is listed twice is charged
	// twice. If a part must wait for a recall, no part is charged.
	ModeEach
	// ModeTest is like ModeAll, but changes nothing, so it needs no log entry; see Machine.Test. A part is allowed
	// if a recall would probably make room for it, and its Remaining is the value before the request.
	ModeTest
)

// These constants bound the number of parts in a Charge.
const (
	MaxParts     = strategy.MaxDimensions
	MaxCheckKeys = 4096 // in ModeEach
)

// A Part is the cost of a request for one key of one policy.
type Part struct {
	Policy, Key string
	// Cost is in [0, strategy.MaxCost]. A cost of 0 tests for one unit, charges nothing, and begins no block. Under
	// fixed windows it may recall leases for that unit, and under the other strategies it assumes that leases come back.
	Cost int64
	// Limit lowers the policy's limit for this request only. It is in [0, strategy.MaxCost], where 0 means the
	// policy's limit. Only a policy of the kind policy.Limit that counts in fixed windows accepts a Limit. Any other
	// policy refuses the whole command with a FieldError.
	Limit int64
	// Requested is the plan or the limit that the request names. Unlike Limit, it replaces the limit of the
	// policy, and sets the capacity of the key's ledger. A plan that the policy does not have refuses the
	// whole command with ErrUnknownPlan.
	Requested policy.Requested
	// WholeKey is the key that the client has sent if Key is its shortened form, the IPv6 address if Key is its prefix, and
	// otherwise "". It is not in the log: the first node that gets the request passes it to Machine.MatchPattern, and clears it.
	WholeKey string

	// Alternative is true if the request needs only one of the parts with this attribute to fit. Those that fit are
	// charged. ModeEach has no alternatives.
	Alternative bool
	// Incurred is true if the cost was already spent. It is counted even if the request is denied, and even beyond the
	// limit, or else the command fails; see charge_incurred.go. The part is allowed if the cost fitted. The debt may be
	// capped: for example, a window of a fair share counts at most twice its limit.
	//
	// A Charge with an incurred cost above 0 never waits for leases, although it starts recalls. Its caller can wait
	// for those with a second Charge whose costs are 0.
	// It does wait for the return of a delegated key, and then counts nothing; see Charge.NoWait.
	Incurred bool
	// Estimate is true if a Settle will give the real cost. It needs Charge.Reservation and a Cost above 0, and must
	// fit in full. A leaky bucket refuses an estimate with ErrUnsupported.
	Estimate bool
	// Crossing is true if the part fits as long as one unit is left, and is then counted in full. Under a policy
	// with an overdraft, every part is crossing unless it is an estimate or incurred.
	Crossing bool
	// Shadow decides the part as if its policy were in shadow mode, except that it begins no block; see charge_stages.go.
	Shadow bool
	// BestEffort drops an incurred cost that cannot be counted, instead of failing the command; see Balance.IsDropped.
	BestEffort bool
	// ReservingRule is policy.Rule.IDIn of the Envoy rule with reserveFor that has made the part, and otherwise 0; see
	// Machine.ExpiringRules.
	ReservingRule uint32
}

// ReservationTerms describe the reservation that a Charge makes. A reservation that nobody settles is charged in
// full when it expires. Two of its parts must not share a pool, and its policies must pass CheckReservedPolicies.
type ReservationTerms struct {
	// TTL is in how many ms the reservation expires, from 1 to MaxReservationTTL.
	TTL clock.Millis
	// PermitTTL is for how many ms the permits last unless they are renewed, from MinTicketTTL to MaxReservationTTL, or 0 for
	// DefaultPermitTTL. They last no longer than MaxTicketTTL, or than the longest reserveFor of the rules that name their policy.
	PermitTTL clock.Millis
	// Owner names the only caller that may settle the reservation. It has at most bound.MaxOwnerLen
	// bytes, and may be "".
	Owner string
	// Nonce must be random. It becomes a part of the reservation's ID.
	Nonce [16]byte
}

// Consumed is the part of a Result that only a Charge with an incurred part has.
type Consumed struct {
	Balances []Balance // one for each part, and zero unless the part is incurred
}

// A Balance describes the ledger of an incurred part after it was charged. Net is the key's limit, or Part.Limit
// if that is lower, plus its adjustments, minus everything that was charged or
// leased, and is negative if the key is in debt. Leased is the number of credits that holders have leased and not
// yet reported as used or returned; it excludes Fleet leases. Both are 0 for a fair share and a strategy without a
// ledger, during a recovery hold, for a key that onMaxKeys denies, and for a part that a region leaves to the root.
type Balance struct {
	Net, Leased escrow.Credits
	// IsDropped is true if the cost was not counted under one of the policy's windows, because there is no room for the key.
	IsDropped bool
}

// NewCheck returns the charge for a check, which decides the same cost for each of the keys by itself.
func NewCheck(policyName string, cost int64, keys ...string) *Charge {
	c := &Charge{Mode: ModeEach, Operation: policy.Check, Parts: make([]Part, len(keys))}
	for i, key := range keys {
		c.Parts[i] = Part{Policy: policyName, Key: key, Cost: cost}
	}
	return c
}

// NewDebit returns the charge for ThrottleKit's Debit, which counts all of the tokens unless the limit is used up.
func NewDebit(policyName, key string, tokens int64) *Charge {
	return &Charge{Operation: policy.Debit, Parts: []Part{{Policy: policyName, Key: key, Cost: tokens, Crossing: true}}}
}

// ShortenKey replaces Key, which is the key that a client has sent, by its stored form, and sets WholeKey.
func (p *Part) ShortenKey() {
	if len(p.Key) > escrow.MaxWholeKeyLen {
		p.Key, p.WholeKey = escrow.KeyOf(p.Key), p.Key
	}
}

// HasEffect reports whether c can change a count, so that a repetition of c could count twice.
func (c *Charge) HasEffect() bool {
	return c.Mode != ModeTest && (c.Reservation != nil || slices.ContainsFunc(c.Parts, func(p Part) bool { return p.Cost > 0 }))
}

// CanBeUndone reports whether an Undo may name c. A cost that was already incurred belongs to work that was served.
func (c *Charge) CanBeUndone() bool {
	return c.Mode == ModeAll && !slices.ContainsFunc(c.Parts, func(p Part) bool { return p.Incurred })
}

// IsCrossing reports whether c has only one part, which is crossing. Metrics do not count such a charge as a check.
func (c *Charge) IsCrossing() bool { return len(c.Parts) == 1 && c.Parts[0].Crossing }

func (*Charge) kind() Kind { return KindCharge }

// Validate reports the first field that is out of range, or that contradicts another one.
func (c *Charge) Validate() error {
	terms := c.terms()
	for i := range c.Parts {
		if err := c.validatePart(i); err != nil {
			return err
		}
		terms.notePart(new(c.Parts[i].terms()))
	}
	switch r := c.Reservation; {
	case r == nil:
	case r.TTL < 1 || r.TTL > MaxReservationTTL:
		return fieldError("ttl_ms", r.TTL, "1 to %d", MaxReservationTTL)
	case len(r.Owner) > bound.MaxOwnerLen:
		return fieldError("owner", abbreviate(r.Owner), "at most %d bytes", bound.MaxOwnerLen)
	default:
		if err := checkPermitTTL("permit_ttl_ms", r.PermitTTL, MaxReservationTTL); err != nil {
			return err
		}
	}
	return cmp.Or(terms.validate(len(c.Parts)), checkMaxDelay(c.MaxDelay), checkMaxDelay(c.Lead), c.checkSize())
}

// validatePart reports the first field of the part with index i that is out of range.
func (c *Charge) validatePart(i int) error {
	p := &c.Parts[i]
	if err := checkPolicyName(p.Policy); err != nil {
		return err
	}
	switch err := checkKey("key", p.Key); {
	case err != nil && c.Mode == ModeEach:
		return checkKey(fmt.Sprintf("keys[%d]", i), p.Key)
	case err != nil:
		return err
	case p.Cost < 0 || p.Cost > strategy.MaxCost, p.Cost == 0 && p.Estimate:
		return checkAmount(c.costField(), p.Cost)
	case p.Limit < 0 || p.Limit > strategy.MaxCost:
		return fieldError("limit", p.Limit, "0 to %d", int64(strategy.MaxCost))
	}
	return validateRequested(p.Requested)
}

// costField returns the name under which errors report Part.Cost.
func (c *Charge) costField() string {
	if c.Operation == policy.Debit {
		return "tokens"
	}
	return "cost"
}

// Join returns the decision for the whole request, given the decisions of its parts from Result.Decisions. It makes no
// sense in ModeEach.
func (c *Charge) Join(decisions []strategy.Decision) strategy.StackDecision {
	return strategy.CombineMixed(decisions, func(i int) bool { return c.Parts[i].Alternative })
}

// chargeTerms are the fields of a Charge other than its parts, with a summary of the parts.
type chargeTerms struct {
	mode       Mode
	operation  policy.Operation
	maxDelay   int64
	isUndoable bool
	attemptTerms
	// reservation is zero unless the charge makes a reservation.
	reservation ReservationTerms

	// Each of these is true if some part has the property.
	hasCost, hasAlternative, hasIncurred, hasIncurredCost, hasEstimate bool
}

// attemptTerms are the fields of a Charge that may differ between its attempts.
type attemptTerms struct {
	noWait, cannotWaitForRoot bool
	atHome                    []HomeView
	lead                      int64
	asksToWait                bool
}

// terms returns the terms of c, without the summary of its parts.
func (c *Charge) terms() chargeTerms {
	t := chargeTerms{mode: c.Mode, operation: c.Operation, maxDelay: c.MaxDelay, isUndoable: c.Undoable}
	t.attemptTerms = attemptTerms{c.NoWait, c.CannotWaitForRoot, c.AtHome, c.Lead, c.AsksToWait}
	if c.Reservation != nil {
		t.reservation = *c.Reservation
	}
	return t
}

func (t *chargeTerms) isReservation() bool { return t.reservation.TTL != 0 }

// needsOwner reports whether a later command may correct the charge, so that neither a home nor an escrow may admit it.
func (t *chargeTerms) needsOwner() bool { return t.isReservation() || t.isUndoable }

// notePart adds a part to the summary.
func (t *chargeTerms) notePart(p *partTerms) {
	t.hasCost = t.hasCost || p.cost > 0
	t.hasAlternative = t.hasAlternative || p.isAlternative
	t.hasIncurred = t.hasIncurred || p.isIncurred
	t.hasIncurredCost = t.hasIncurredCost || (p.isIncurred && p.cost > 0)
	t.hasEstimate = t.hasEstimate || p.isEstimate
}

// isAllOrNothing reports whether the request is charged either to all of its parts or to none.
func (t *chargeTerms) isAllOrNothing() bool {
	return t.mode == ModeAll && !t.hasAlternative && !t.hasIncurred
}

// validate returns an error if the terms contradict each other, or the number of parts.
func (t *chargeTerms) validate(parts int) error {
	switch {
	case t.mode > ModeTest:
		return fieldError("mode", t.mode, "all, each or test")
	case t.mode == ModeEach && parts > MaxCheckKeys:
		return fieldError("keys", fmt.Sprintf("%d of them", parts), "at most %d", MaxCheckKeys)
	case t.mode != ModeEach && (parts < 1 || parts > MaxParts):
		return fieldError("parts", fmt.Sprintf("%d of them", parts), "1 to %d", MaxParts)
	case t.mode == ModeEach && t.hasAlternative:
		return fieldError("parts", "an alternative", "none if each part is decided by itself")
	case t.hasEstimate && !t.isReservation():
		return fieldError("parts", "an estimate", "none unless the request makes a reservation")
	case t.isReservation() && !t.isAllOrNothing():
		return fieldError("parts", "a reservation that may be charged in part", "one that is charged to all of its parts or to none")
	}
	return checkHomeViews(t.atHome, parts)
}

// partTerms are the fields of a Part other than its policy and its key.
type partTerms struct {
	cost          int64
	ownLimit      int64 // Part.Limit
	requested     policy.Requested
	reservingRule uint32

	isAlternative, isIncurred, isEstimate, isCrossing, isShadow, isBestEffort bool
}

func (p *Part) terms() partTerms {
	return partTerms{
		cost: p.Cost, ownLimit: p.Limit, requested: p.Requested,
		isAlternative: p.Alternative, isIncurred: p.Incurred, isEstimate: p.Estimate, isCrossing: p.Crossing, isShadow: p.Shadow,
		isBestEffort: p.BestEffort, reservingRule: p.ReservingRule,
	}
}

// A requestedPart is a decoded Part, whose names may point into the entry.
type requestedPart struct {
	policyName, key []byte
	partTerms
	// policy is set by charging.findPolicies, and merged by charging.mergeParts. merged is the index of the element of
	// charging.parts that decides this part.
	policy *policyState
	merged int
	// held is the key's record if this region decides the part as the key's home; see charging.findHeldKeys.
	held *heldKey
	// mustBeCounted is set by charging.checkCountable.
	mustBeCounted bool
	// isLeftOut is true for a remote part in shadow mode that nobody decides; see charging.substituteFallbacks.
	isLeftOut bool
	// queued is the part's element of the argument of Machine.TestBehind.
	queued int64
}

// toPart is the inverse of Part.terms.
func (q *requestedPart) toPart() Part {
	return Part{
		Policy: string(q.policyName), Key: string(q.key), Cost: q.cost, Limit: q.ownLimit, Requested: q.requested,
		Alternative: q.isAlternative, Incurred: q.isIncurred, Estimate: q.isEstimate, Crossing: q.isCrossing, Shadow: q.isShadow,
		BestEffort: q.isBestEffort, ReservingRule: q.reservingRule,
	}
}
