package policy

import (
	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/escrow"
)

// Notes on what a change does. The state machine does it, see fsm/policy_change.go.
const (
	noteKind      = "it becomes another kind of policy: requests that the new kind does not serve are refused at once"
	noteRaise     = "the higher limit holds at once, also in the current windows"
	noteLower     = "the lower limit holds at once, also in the current windows: what was used in them still counts"
	noteLease     = "edges that lose the cluster go on with the credits that they hold, for up to "
	noteRecall    = "the lower limit holds at once, also in the current windows: edges give back what is above it, and those that cannot be reached stop within "
	noteCalledIn  = "the current windows end as soon as nobody holds credits of them, at the latest after "
	noteStrategy  = "the strategy has another name and the same windows: nothing else changes"
	noteAfresh    = "every key starts anew: what was used before does not count, so up to one limit more may be admitted"
	noteCounts    = "the new parameters hold at once, and what keys have used still counts"
	noteTier      = "nodes use the new tier from their next request on; credits that they hold may be spent until their leases end"
	noteBatch     = "nodes ask for batches of the new size from now on"
	noteReserve   = "each region has the new reserve from its next window on, once it has heard of it; until then the root holds the larger one back"
	noteMeter     = "the block has another name and the same meaning: nothing else changes"
	noteGuard     = "the new bounds hold at once: nobody loses a slot, and the estimate moves into the bounds"
	noteUnguarded = "slots that are held end within two seconds, permits and shares within thirty, since they cannot be renewed any more"
	noteNoRate    = "from now on only concurrency is limited"
	noteRate      = "until now only concurrency was limited: every key begins with nothing used"
	noteWeights   = "new weights hold from the next request of each tenant on; what it has used still counts"
	noteRules     = "the new rules hold at once, in their new order"
	noteNoRules   = "requests that Envoy sends for this domain are no longer limited"
	noteMoreKeys  = "more keys are accepted at once"
	noteLessKeys  = "keys that are in use stay; new ones are refused until there are fewer than the new bound"
	noteDelete    = "requests for it are refused at once; credits that edges hold may be spent until their leases end"
	noteKept      = "not in the file: kept"
)

// Ways in which the keys of a policy are counted. When it changes, the counts
// are lost.
const (
	inWindows = "windows of a ledger"
	asTokens  = "tokens of a meter"
	inShares  = "shares of a budget"
)

// counting says how the keys are counted: inWindows, asTokens, inShares, by the
// strategy of that name, or "" if they are not.
func counting(p *Policy) string {
	switch {
	case p.Kind == Meter:
		return asTokens
	case p.Kind == Fair:
		return inShares
	case p.Ledger():
		return inWindows
	}
	return string(p.Rate.Name)
}

// lends reports whether edges may hold credits of a policy.
func lends(p *Policy) bool {
	return counting(p) == inWindows || counting(p) == inShares && !p.Sharing.Reference
}

// leaseOf returns the longest lease of a policy whose keys count in windows,
// such as "30s". The cluster may have a lower bound (--max-lease-ttl).
func leaseOf(p *Policy) string {
	return formatSpan(p.Cadence.LongestLease(escrow.MaxPeriod))
}

// effectsOfAdding explains what a new policy does.
func effectsOfAdding(p Policy) []string {
	if !lends(&p) {
		return nil
	}
	return []string{noteLease + leaseOf(&p)}
}

// effectsOfDeleting explains what becomes of requests and credits.
func effectsOfDeleting(p Policy) []string {
	if p.Kind == Domain {
		return []string{noteNoRules}
	}
	if !lends(&p) {
		return []string{noteDelete}
	}
	return []string{noteDelete + ", for " + leaseOf(&p) + " at most"}
}

// effects explains an update.
func effects(o, n Policy) []string {
	var notes []string
	note := func(when bool, s string) {
		if when {
			notes = append(notes, s)
		}
	}
	sameKind := o.Kind == n.Kind
	before, after := counting(&o), counting(&n)
	note(!sameKind, noteKind)
	note(before == "" && after != "", noteRate)
	note(before != "" && after == "", noteNoRate)
	note(before != after && before != "" && after != "", noteAfresh)
	if before == after {
		note(n.Limit > o.Limit, noteRaise)
		leased := lends(&n)
		note(n.Limit < o.Limit && leased, noteRecall+leaseOf(&o))
		note(n.Limit < o.Limit && !leased, noteLower)
		restarts := n.Cadence != o.Cadence || n.Sharing.Reference != o.Sharing.Reference
		note(restarts && after == inWindows, noteCalledIn+leaseOf(&o))
		note(restarts && leased, noteLease+leaseOf(&n))
		note(restarts && after != inWindows, noteAfresh)
		note(n.Strategy != o.Strategy && n.Cadence == o.Cadence && n.Rate == o.Rate, noteStrategy)
		note(n.Rate != o.Rate, noteCounts)
	}
	note(sameKind && n.Tier != o.Tier, noteTier)
	note(sameKind && n.Batch != o.Batch, noteBatch)
	note(n.Reserve != o.Reserve, noteReserve)
	note(sameKind && n.Meter != o.Meter, noteMeter)
	note(sameKind && n.Guard != o.Guard, noteGuard)
	note(o.Guard != (concurrency.Config{}) && !sameKind, noteUnguarded)
	note(sameKind && n.Sharing.Weights != o.Sharing.Weights, noteWeights)
	note(sameKind && n.Rules != o.Rules, noteRules)
	note(n.MaxKeys > o.MaxKeys, noteMoreKeys)
	note(n.MaxKeys < o.MaxKeys, noteLessKeys)
	return notes
}
