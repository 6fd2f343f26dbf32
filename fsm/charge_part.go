package fsm

import (
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A part is the working state of one count while a charge is decided. It stands for all requested parts that were merged
// into it, or for one further window of their policy. Its fields are grouped by the stage of a charging that sets them, in the
// order of those stages.
type part struct {
	partRequest
	partPosition
	partTest
	partDelegation
	partOutcome
	partCount
}

// A partRequest says what is asked of a count. charging.addPart sets it, mergeParts adds up the requests for one count, and addWindows
// derives the request for each further window.
type partRequest struct {
	policy *policyState
	resolvedKey
	purpose partPurpose
	// cost is the number of units to count, of which estimated await a settlement.
	cost, estimated int64
	ownLimit        int64 // Part.Limit
	maxDelay        int64 // Charge.MaxDelay or Charge.Lead
	// queued is the cost of the requests that precede this one in Machine.TestBehind. It becomes a part of ahead, except under
	// a leaky bucket, where earlier requests postpone the turn instead of raising the need.
	queued int64
	// owner is the index of the part whose policy has this part as a window, and otherwise the part's own index.
	owner int
	// isAlternative, isIncurred and isCrossing are Part.Alternative, Part.Incurred and Part.Crossing, which can be combined.
	isAlternative, isIncurred, isCrossing bool
	// isShadow is true if the part or its policy is in shadow mode.
	isShadow bool
	// mustBeCounted is true if the part must get a record unless a sketch can count it; see charge_incurred.go.
	mustBeCounted bool
}

// A partPurpose says why a part is decided.
type partPurpose uint8

const (
	// forCharge counts the cost for good.
	forCharge partPurpose = iota
	// forReservation counts a cost that a settlement may correct.
	forReservation
	// forTest changes nothing; see ModeTest.
	forTest
	// forContractPeek is like forTest, but must have the numbers of ThrottleKit's Peek.
	forContractPeek
)

// A partPosition places a part behind the other parts that draw on the same count. mergeParts sets it, or recallForEach in ModeEach.
// testParts and testBalances add the queued requests and the draws on a balance to ahead.
type partPosition struct {
	// ahead is the cost of the parts that take precedence over this one in the same count, of which incurredAhead was incurred.
	ahead, incurredAhead int64
	// aheadInBudget is the cost of the earlier parts of other tenants, under a fair share in ModeEach.
	aheadInBudget int64
	// sharesCount is true if another part has the same policy and key.
	sharesCount bool
}

// A partTest is the result of Machine.testPart. The later stages refine its Decision and its fit.
type partTest struct {
	// need is how many units must be left for the part to fit, including those that are ahead of it; see part.setNeed.
	need int64
	// payer is the balance that pays for what the limit does not cover, or nil.
	payer *policyState
	// Decision is the counter's own until charging.completeDecisions, so a blocked part may still be Allowed.
	strategy.Decision
	balance Balance
	fit     partFit
	record  recordNeed
	// isOnHold is true if a recovery hold denies the part.
	isOnHold bool
	// hasLeases is true if holders or regions may have spent credits that the part's Remaining does not reflect.
	hasLeases bool
	// withheld is assumedRate.withheld for a part that is denied.
	withheld escrow.Credits
}

// A partFit says whether a part can be admitted. The values are ordered, so the fit of several limits is the lowest of theirs.
type partFit uint8

const (
	doesNotFit partFit = iota
	// mayFitAfterRecall means that the part does not fit, but that a recall may change that.
	mayFitAfterRecall
	// fitsNow means that the part has room, and that neither a recovery hold, a block nor onMaxKeys denies it.
	fitsNow
)

// fitIf returns fitsNow if fits is true, and otherwise doesNotFit.
func fitIf(fits bool) partFit {
	if fits {
		return fitsNow
	}
	return doesNotFit
}

// A recordNeed says whether counting a part takes a new record, which counts against maxKeys.
type recordNeed uint8

const (
	needsNoRecord recordNeed = iota
	// needsRecord means that the key overflows if there is no room for its record.
	needsRecord
	// wantsRecord means that the part is admitted without being counted if there is no room for its record.
	wantsRecord
)

// A partDelegation describes a part whose key has a home region. charging.testPart sets it, both at the root and at the home.
type partDelegation struct {
	// delegation is the root's record of the key, except in ModeTest.
	delegation *delegation
	// returnWait is not nil if the part should wait for the key's return or, in charging.awaitCredits, for its leased credits.
	returnWait  *Wait
	homeFinding homeFinding
}

// A homeFinding is what a key's home finds out about a part, beyond whether the part fits the key's limit. The zero value is nothing.
type homeFinding uint8

const (
	// exceedsHalf means that the home must leave the part to the root, because its half or its history has no room.
	exceedsHalf homeFinding = iota + 1
	// lacksOnlyHalf means that a home that is cut off denies the part, although the key's attempts leave room for it. See
	// home_charge.go.
	lacksOnlyHalf
	// exceedsAttempts means that the key's attempts leave no room, so that the part must begin a block.
	exceedsAttempts
)

// A partOutcome has the results of the stages that need the tests of all parts.
type partOutcome struct {
	// room is set by Machine.applyMaxKeys.
	room keyRoom
	// overallFit is the lowest fit of the part and its enforced windows. charging.testParts sets it.
	overallFit partFit
	// cause is set by charging.explainDenials, and joinWindows adds the causes of the windows.
	cause denialCause
}

// A keyRoom says what becomes of a key that has no record. The zero value means that the key has a record already, or that the part
// will not be counted in one.
type keyRoom uint8

const (
	// getsRecord means that counting the part may create the key's record.
	getsRecord keyRoom = iota + 1
	// overflows means that there is no room for the key's record.
	overflows
)

// A denialCause says whether a denial may begin a block. The values are ordered, so the cause of several limits is the highest of
// theirs. The zero value stands for an admission, or for a denial with another cause.
type denialCause uint8

const (
	// limitUsedUp means that the key has used up its limit. Only this cause begins a block.
	limitUsedUp denialCause = iota + 1
	// costTooLarge means that the cost exceeds a whole limit. Unlike the reason of the decision, that stays so when an incurred
	// cost is counted.
	costTooLarge
)

// A partCount is the result of Machine.countPart.
type partCount struct {
	isCounted bool
	// isPending is true if the estimate was counted as pending units.
	isPending bool
	// paysAfterDraw is true if the limit pays although its window has drawn before, as it does after an upgrade.
	paysAfterDraw bool
	// drawn is how much of the counted cost the key's balance pays.
	drawn escrow.Credits
}

// isTest reports whether deciding the part must change nothing.
func (x *part) isTest() bool { return x.purpose == forTest || x.purpose == forContractPeek }

// fits reports whether the part can be admitted under its own limit.
func (x *part) fits() bool { return x.fit == fitsNow }

// passes reports whether the part and all of its enforced windows fit.
func (x *part) passes() bool { return x.overallFit == fitsNow }

// setNeed sets x.need.
func (x *part) setNeed() { x.need = min(x.ahead+x.ownNeed(), strategy.MaxCost) }

// ownNeed returns how many units the part itself needs. That is its whole cost, unless it is crossing.
func (x *part) ownNeed() int64 {
	if x.crosses() {
		return 1
	}
	return max(1, x.cost)
}

func (x *part) isBlocked() bool { return x.limit.blockedUntil != 0 }

// isDeniedByCounter reports whether the part's counter has denied it, and neither a recovery hold nor a block denies it anyway.
func (x *part) isDeniedByCounter() bool { return !x.Allowed && !x.isOnHold && !x.isBlocked() }

// isRefusedByMaxKeys reports whether the policy has no room for the part's key, and denies such keys.
func (x *part) isRefusedByMaxKeys() bool {
	return x.room == overflows && x.policy.Overflow() == policy.Deny
}

// owesCost reports whether the part has an incurred cost, which is counted whatever the decision is.
func (x *part) owesCost() bool { return x.isIncurred && x.cost > 0 && !x.isTest() }

// crosses reports whether the part fits as long as one unit is left.
func (x *part) crosses() bool {
	if x.estimated != 0 { // An estimate must fit in full; see Part.Estimate.
		return false
	}
	mayOverdraw := x.policy.Overdraft && !x.isIncurred
	return x.isCrossing || mayOverdraw
}
