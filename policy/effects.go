package policy

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/escrow"
)

// These notes explain the effects of a policy change to the operator. The state machine implements
// the effects; see fsm/policy_change.go.
const (
	noteKind   = "the policy changes its kind: requests that the new kind does not serve are refused immediately"
	noteRaise  = "the higher limit applies immediately, including to the current windows"
	noteLower  = "the lower limit applies immediately, including to the current windows: usage so far still counts"
	noteLease  = "busy keys can be leased: edges that cannot reach the cluster keep spending their leased credits for up to "
	noteRecall = "the lower limit applies immediately, including to the current windows: edges return their excess credits, " +
		"and unreachable edges stop within "
	noteRevoke  = "every key restarts with no usage as soon as none of its credits are leased, at the latest after "
	noteReset   = "every key is reset: earlier usage no longer counts, so up to one additional limit may be admitted"
	noteCounter = "every key continues with its count under the counter %q; " +
		"its usage under the counter %q no longer counts for this policy"
	noteCounts        = "the new parameters apply immediately, and usage so far still counts"
	noteLeasing       = "nodes follow the new leasing from their next request on; their credits may be spent until their leases end"
	noteOverdraft     = "a request is admitted from now on as long as one unit is left, so a key may exceed its limit by less than one cost"
	noteNoOverdraft   = "a request is admitted from now on only if its whole cost fits"
	noteFailOpen      = "during an outage, the node's --fail decides checks"
	noteNoFailOpen    = "during an outage, nodes deny checks even with --fail open"
	noteFleetLeases   = "clients of the Fleet service can lease credits, which cannot be recalled"
	noteNoFleetLeases = "the Fleet service refuses the policy; credits that its clients hold may be spent until their window ends"
	noteRefunds       = "applications may reset and refund keys, without an audit record"
	noteNoUndo        = "no request can be undone, so middleware that refunds by status fails under this policy"
	noteNoRefunds     = "only support staff and operators may reset and refund keys"
	noteOrigin        = "only throttlekit.v1 is affected, whose services refuse some RPCs and report a strategy by the key throttlekit"
	noteDescription   = "only the description changes, which has no effect on requests"
	noteConcurrency   = "the new bounds apply immediately: held slots are kept, and the estimated limit is clamped to the bounds"
	noteNoConcurrency = "held slots expire within 2s, and permits and shares within 30s, because they can no longer be renewed"
	noteNoRate        = "from now on only concurrency is limited"
	noteRate          = "until now only concurrency was limited: every key starts with no usage"
	noteRules         = "the new rules apply immediately, in their new order"
	noteShorterTTL    = "reserveFor is new or shorter: Envoy must send the descriptor " + ReservationKey + ", and end each stream in time"
	noteNoRules       = "requests that Envoy sends for this domain are no longer limited"
	noteCache         = "denials are cached for up to 1s from now on"
	noteNoCache       = "denials are no longer cached: each repeated denial costs a command in the log"
	noteNoLeasing     = "warning: edges return their credits; from now on, each request costs a command in the log, and TryAllow fails"
	noteMoreKeys      = "more keys are accepted immediately"
	noteFewerKeys     = "keys that are in use stay; onMaxKeys applies to new ones until there are fewer than the new bound"
	noteDelete        = "requests for the policy are refused immediately; credits that edges hold may be spent until their leases end"
	noteKept          = "not in the file: kept"

	noteStrict = "cannot be leased, so each request goes through the log: "

	noteDeleteRecords = "the records of its keys are deleted: their plans, limits and blocks"
	noteSizes         = "the new plans and patterns apply immediately, including to the current windows: usage so far still counts"
	noteSizesRecall   = "; where a limit is lower, edges return their excess credits, and unreachable edges stop within "
	noteNoPlan        = "keys on a removed plan (%s) fall back to their pattern or the policy's limit, " +
		"and requests that name it are refused"
	noteOwnPlans   = "the policy stores its own plans, as before"
	noteNoPattern  = "keys that match a removed pattern (%s) fall back to a shorter pattern or the policy's limit"
	noteNewWindow  = "applies immediately, and every key starts with no usage in it"
	noteNoWindow   = "no longer applies"
	noteBlockFor   = "keys that exceed their limit from now on are blocked for the new time; current blocks keep their end"
	noteNoBlockFor = "keys that are blocked for exceeding their limit are unblocked immediately"
)

// overflowNotes explains the effect of each value of onMaxKeys.
var overflowNotes = map[Overflow]string{
	Sketch: "new keys beyond maxKeys are counted in a sketch, which may deny early but never admits too much",
	Deny:   "new keys beyond maxKeys are denied",
	Allow:  "new keys beyond maxKeys are admitted without being counted, so they can exceed the limit",
}

// These are the methods by which a policy's keys can be counted. When a policy's method changes,
// its counts are lost.
const (
	inWindows = "windows of a ledger"
	inShares  = "shares of a budget"
)

// countingMethod returns how the keys of p are counted: inWindows, inShares, the name of
// a rate strategy, or "" if they are not counted.
func countingMethod(p *Policy) string {
	switch {
	case p.Kind == FairShare:
		return inShares
	case p.HasFixedWindows():
		return inWindows
	}
	return string(p.Rate.Name)
}

// isLeasable reports whether the notes about leased credits apply to p: it counts under its own name in
// the windows of a ledger, in the tenant shares of a fair.Allocator, or has pending units. Unlike
// Serves(Lease), it is true for a concurrency limit with fixed windows.
func isLeasable(p *Policy) bool {
	if p.Counter != "" || p.CountsAtOwner() {
		return false
	}
	return countingMethod(p) == inWindows || p.Serves(Lease)
}

// leasingNote returns the note that says whether the keys of p can be leased, and if not, why. It is empty
// for a policy that serves no charges, and for one window of another policy.
func leasingNote(p *Policy) string {
	// Under fixed windows, the batches of a node are exempt from the floor.
	hasBatches := p.Leasing.Batch > 0 && p.HasFixedWindows()
	noun := "limit"
	if p.Rate.HasBurst() {
		noun = "burst"
	}
	minLeasedLimit := escrow.MinLeasedLimit(cmp.Or(p.RefillTime(), p.FixedWindowLength()))
	isTooSmallAnyway := p.WhyNotLeased() == unleasedCalendar && p.MostUnitsAtOnce() < minLeasedLimit
	switch {
	case !p.Serves(Charge) || p.WindowOf != "":
		return ""
	case !p.GrantsLeases() && !isTooSmallAnyway:
		return noteStrict + p.WhyNotLeased()
	case p.UnitsAtOnce(Size{}) >= minLeasedLimit || hasBatches:
		return noteLease + maxLeaseTTLText(p)
	case p.MostUnitsAtOnce() >= minLeasedLimit:
		return fmt.Sprintf("only keys whose plan or pattern has a %s of %d or more can be leased", noun, minLeasedLimit)
	default:
		return fmt.Sprintf("%sthe %s is too small, because a lease needs %d or more", noteStrict, noun, minLeasedLimit)
	}
}

// UnitsAtOnce returns how many whole units an idle key of the size s is admitted at once.
func (p *Policy) UnitsAtOnce(s Size) escrow.Credits {
	if p.Rate.Name == "" || s.Unlimited || s.ZeroLimit {
		return s.CreditsOr(p.Limit)
	}
	return escrow.Credits(p.Rate.Resized(s.Limit, s.Burst).AtOnce())
}

// MostUnitsAtOnce returns the highest UnitsAtOnce of the policy's own size, its plans and its patterns.
func (p *Policy) MostUnitsAtOnce() escrow.Credits {
	most := p.UnitsAtOnce(Size{})
	for _, sizes := range []Sizes{p.Plans, p.Patterns} {
		for _, s := range sizes.All() {
			most = max(most, p.UnitsAtOnce(s))
		}
	}
	return most
}

// maxLeaseTTLText formats the maximum lease TTL of a policy, for example "30s". The cluster's
// --max-lease-ttl may be lower.
func maxLeaseTTLText(p *Policy) string {
	if p.Rate.Name != "" {
		return formatDuration(escrow.MaxPendingLease)
	}
	return formatDuration(p.Cadence.MaxLeaseTTL(escrow.MaxPeriod))
}

// effectsOfAdding returns the notes for adding p.
func effectsOfAdding(p Policy) []string {
	notes := effectsOnShadow(nil, &p)
	if note := leasingNote(&p); note != "" {
		notes = append(notes, note)
	}
	return slices.Concat(notes, effectsOnPlanSource(&Policy{}, &p), effectsOnFallback(&Policy{}, &p), warnOfFallbackPlans(&Policy{}, &p))
}

// effectsOfDeleting returns the notes for deleting p.
func effectsOfDeleting(p Policy) []string {
	if p.Kind == Domain {
		return []string{noteNoRules}
	}
	notes := []string{noteDelete}
	if isLeasable(&p) {
		notes[0] += ", for " + maxLeaseTTLText(&p) + " at most"
	}
	return append(notes, effectsOnBalances(&p, &Policy{})...)
}

// effects returns the notes for updating a policy from o to n.
func effects(o, n Policy) []string {
	var notes []string
	note := func(when bool, s string) {
		if when {
			notes = append(notes, s)
		}
	}
	sameKind := o.Kind == n.Kind
	before, after := countingMethod(&o), countingMethod(&n)
	note(!sameKind, noteKind)
	note(o.CountsKeys() && !n.CountsKeys(), noteDeleteRecords)
	note(before == "" && after != "", noteRate)
	note(before != "" && after == "", noteNoRate)
	note(before != after && before != "" && after != "", noteReset)
	if before == after && o.Counter != n.Counter {
		notes = append(notes, fmt.Sprintf(noteCounter, n.CounterName(), o.CounterName()))
	} else if before == after {
		note(n.Limit > o.Limit && !o.IsBalance(), noteRaise)
		leased := isLeasable(&n)
		note(n.Limit < o.Limit && leased, noteRecall+maxLeaseTTLText(&o))
		note(n.Limit < o.Limit && !leased && !n.IsBalance(), noteLower)
		restarts := n.Cadence.Unit() != o.Cadence.Unit()
		note(restarts && after == inWindows && !o.NeverResets(), noteRevoke+maxLeaseTTLText(&o))
		note(restarts && after != inWindows, noteReset)
		if !restarts {
			notes = append(notes, calendarEffects(o.Cadence, n.Cadence)...)
		}
		note(n.Rate != o.Rate, noteCounts)
	}
	note(sameKind && n.Overdraft && !o.Overdraft, noteOverdraft)
	note(sameKind && o.Overdraft && !n.Overdraft, noteNoOverdraft)
	note(n.Leasing != o.Leasing && (n.Leasing.ByNodes || o.Leasing.ByNodes), noteLeasing)
	note(n.FleetLeases && !o.FleetLeases, noteFleetLeases)
	note(o.FleetLeases && !n.FleetLeases, noteNoFleetLeases)
	note(n.NeverFailsOpen && !o.NeverFailsOpen, noteNoFailOpen)
	note(o.NeverFailsOpen && !n.NeverFailsOpen && n.Serves(Charge), noteFailOpen)
	note(n.ApplicationRefunds && !o.ApplicationRefunds, noteRefunds)
	note(o.ApplicationRefunds && !n.ApplicationRefunds, noteNoRefunds)
	note(o.TakesUndo() && !n.TakesUndo(), noteNoUndo)
	note(sameKind && n.Concurrency != o.Concurrency, noteConcurrency)
	note(o.Concurrency != (concurrency.Config{}) && !sameKind, noteNoConcurrency)
	note(sameKind && !slices.EqualFunc(n.Rules, o.Rules, Rule.Equal), noteRules)
	note(sameKind && hasShorterReserveFor(o.Rules, n.Rules), noteShorterTTL)
	note(o.NoDenialCache && n.CachesDenials(), noteCache)
	note(n.NoDenialCache && !o.NoDenialCache, noteNoCache)
	note(leasingNote(&n) != leasingNote(&o) && leasingNote(&n) != "", leasingNote(&n))
	note(o.GrantsLeases() && n.Serves(Lease) && !n.GrantsLeases(), noteNoLeasing)
	note(n.BlockFor != o.BlockFor && n.BlockFor > 0, noteBlockFor)
	note(n.BlockFor == 0 && o.BlockFor > 0, noteNoBlockFor)
	note(n.KeyBound() > o.KeyBound(), noteMoreKeys)
	note(n.KeyBound() < o.KeyBound(), noteFewerKeys)
	note(n.OnMaxKeys != o.OnMaxKeys || sameKind && n.Overflow() != o.Overflow(), overflowNotes[n.Overflow()])
	notes = append(notes, effectsOfCountingAtOwner(&o, &n)...)
	notes = slices.Concat(effectsOnShadow(&o, &n), notes, effectsOnBalances(&o, &n), effectsOnSizes(&o, &n), effectsOnWindows(&o, &n))
	notes = slices.Concat(notes, effectsOnPlanSource(&o, &n), effectsOnThen(&o, &n), effectsOnFallback(&o, &n), warnOfFallbackPlans(&o, &n))
	notes = append(notes, effectsOnJournal(&o, &n)...)
	note(len(notes) == 0 && n.PlansFrom != o.PlansFrom, noteOwnPlans)
	note(len(notes) == 0 && n.ThrottleKit != o.ThrottleKit, noteOrigin)
	note(len(notes) == 0 && n.Leasing != o.Leasing, noteLeasing)
	note(len(notes) == 0 && n.Description != o.Description, noteDescription)
	return notes
}

// These notes explain what happens when a policy begins to count at its owner; see fsm/charge_transition.go.
const (
	noteAwaitsDraw = "a key draws on the balance only when its leased credits are back, which normally takes a second; " +
		"a crashed edge delays that by up to 20m, and a region that is cut off until it reconnects"
	noteAwaitsPeriod = "the period of a key that has a home region can be set when that region has returned the key, " +
		"which normally takes a second"
	noteKeepsEstimates = "what the sketch has counted so far still counts, until its window ends"
)

// effectsOfCountingAtOwner returns the notes for a change from o to n after which the policy CountsAtOwner, and keeps its counts.
func effectsOfCountingAtOwner(o, n *Policy) (notes []string) {
	begins, keepsCounts := n.CountsAtOwner() && !o.CountsAtOwner(), o.Cadence.Unit() == n.Cadence.Unit()
	if !begins || !keepsCounts {
		return nil
	}
	note := func(when bool, s string) {
		if when {
			notes = append(notes, s)
		}
	}
	note(n.Then != "" && (o.GrantsLeases() || o.Delegates()), noteAwaitsDraw)
	note(n.HasBillingPeriods() && o.Delegates(), noteAwaitsPeriod)
	note(o.Overflow() == Sketch, noteKeepsEstimates)
	return notes
}

// effectsOnSizes returns the notes for the changes of plans and patterns from o to n.
func effectsOnSizes(o, n *Policy) (notes []string) {
	changed := false
	for _, k := range []sizesKey{plansKey, patternsKey} {
		before, after := k.format(o), k.format(n)
		changed = changed || !slices.Equal(before, after)
		var removed []string
		for name := range k.of(o).All() {
			if !k.of(n).Has(name) {
				removed = append(removed, name)
			}
		}
		if len(removed) > 0 {
			notes = append(notes, fmt.Sprintf(k.removedNote, summarizeNames(removed)))
		}
	}
	switch {
	case changed && isLeasable(n) && o.GrantsLeases():
		notes = append(notes, noteSizes+noteSizesRecall+maxLeaseTTLText(o))
	case changed:
		notes = append(notes, noteSizes)
	}
	return notes
}

// effectsOnWindows returns the notes for the changes of windows from o to n.
func effectsOnWindows(o, n *Policy) (notes []string) {
	before := byName(o.Windows)
	for _, w := range n.Windows {
		was, existed := before[w.Name]
		delete(before, w.Name)
		was.Plans, was.Patterns, was.Leasing.Never = w.Plans, w.Patterns, true
		w.Leasing.Never = true
		prefix := "window " + w.Name + ": "
		switch {
		case !existed && w.Shadow:
			notes = append(notes, prefix+noteShadow)
		case !existed:
			notes = append(notes, prefix+noteNewWindow)
		case countingMethod(&was) == inWindows && countingMethod(&w) == inWindows && was.Cadence.Unit() != w.Cadence.Unit():
			notes = append(notes, prefix+noteReset)
		case countingMethod(&was) == countingMethod(&w) && was.Cadence.Unit() == w.Cadence.Unit() && w.Limit < was.Limit:
			notes = append(notes, prefix+noteLower)
		default:
			for _, note := range effects(was, w) {
				notes = append(notes, prefix+note)
			}
		}
	}
	for _, w := range o.Windows {
		if _, removed := before[w.Name]; removed {
			notes = append(notes, "window "+w.Name+": "+noteNoWindow)
		}
	}
	return notes
}
