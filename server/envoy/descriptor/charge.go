package descriptor

import (
	"slices"

	"github.com/tkcoord/tkcoord/fsm"
)

// A Match is one descriptor of a request, with the rule that applies to it.
type Match struct {
	// Rule is nil if no rule applies.
	Rule *Rule
	Key  string
	// Hits is the descriptor's cost. A cost of 0 checks the limit without charging it.
	Hits int64
	// HasOwnHits is true if the descriptor has a hits_addend of its own.
	HasOwnHits bool

	// IsRefund is true if the descriptor has negative hits, which it gives back. Hits is then 0.
	IsRefund bool

	// IsReported is true if Hits may be a cost that has already been spent. Resolve sets it.
	IsReported bool
	// Part is the index of the descriptor's part in the request's charge, or -1 if it has none.
	// ChargeOf sets it.
	Part int
}

// IsEnforced reports whether the match's rule can deny the request.
func (m *Match) IsEnforced() bool { return m.hasLimit() && !m.Rule.Shadow }

// hasLimit reports whether the match has a rule that is not unlimited.
func (m *Match) hasLimit() bool { return m.Rule != nil && !m.Rule.Unlimited }

// ToPart returns the part that charges cost to the match's key, without the attributes that depend
// on other matches. The rule must name a policy.
func (m *Match) ToPart(cost int64) fsm.Part {
	part := fsm.Part{Policy: m.Rule.Policy, Key: m.Key, Cost: cost, Requested: m.Rule.RequestFor(m.Key), Shadow: m.Rule.Shadow}
	part.ShortenKey()
	return part
}

// removeInactiveRules removes the rules that are replaced, and the rules in shadow mode whose policies are missing.
func removeInactiveRules(matches []*Match) {
	var replaced []string
	for _, m := range matches {
		if m.Rule != nil {
			replaced = append(replaced, m.Rule.Replaces...)
		}
	}
	for _, m := range matches {
		if !m.hasLimit() {
			continue
		}
		// A missing policy fails the request, which a rule in shadow mode must not do.
		isBrokenShadow := m.Rule.Shadow && m.Rule.lacksCounter()
		if isBrokenShadow || slices.Contains(replaced, m.Rule.Name) {
			m.Rule = nil
		}
	}
}

// Resolve applies the rules by which the matches of one request affect each other, and sets IsReported. It returns the matches
// that decide the request, which may be the argument itself.
//
// A rule in shadow mode must not make the request a reservation, because that changes how the other rules count. If all rules
// with reserveFor are in shadow mode, their matches are therefore returned as trial, for a reservation of their own once the request is
// admitted.
func Resolve(matches []*Match) (deciding, trial []*Match) {
	removeInactiveRules(matches)
	if slices.ContainsFunc(matches, (*Match).reservesEnforced) {
		prepareReservation(matches)
		return matches, nil
	}
	for _, m := range matches {
		if m.reserves() {
			m.Part, trial = -1, append(trial, m)
		}
	}
	if trial != nil {
		prepareReservation(trial)
		matches = slices.DeleteFunc(slices.Clone(matches), (*Match).reserves)
	}
	// With apply_on_stream_done, Envoy reports the cost of a request after the response, in a call
	// that looks like any other. One explicit cost under an enforced rule means that the whole call
	// may be such a report, so that its other costs may have been spent too. The cost of a prepaid
	// rule never counts as reported.
	isReport := slices.ContainsFunc(matches, func(m *Match) bool { return m.IsEnforced() && m.mayBeReported(false) })
	for _, m := range matches {
		m.IsReported = m.mayBeReported(isReport)
	}
	return matches, trial
}

// mayBeReported reports whether Hits may already have been spent. isReport is true if the whole call
// may be a report.
func (m *Match) mayBeReported(isReport bool) bool {
	if m.Rule == nil || m.Rule.Prepaid {
		return false
	}
	looksLikeReport := isReport || m.hasExplicitCost()
	return m.Hits > 0 && looksLikeReport
}

// hasExplicitCost reports whether Hits comes from a hits_addend, and is not just the default of 1.
func (m *Match) hasExplicitCost() bool { return m.Hits > 1 || m.HasOwnHits }

// ChargeOf returns the charge that decides a request with the given resolved matches, and sets
// their field Part. The charge may have no parts. Rules in quota mode become alternatives, and
// reported costs become incurred parts. If a rule has reserveFor, the charge of a first call is a reservation.
//
// isDenied is true if rules with a limit of 0 deny the request. The charge then only counts the
// reported costs, and tests the rules in shadow mode.
func ChargeOf(matches []*Match) (c fsm.Charge, isDenied bool) {
	// Of the rules in quota mode, quotas have a policy. The others have a limit of 0, and pass only
	// in shadow mode.
	quotas, hasPassingQuota, hasFailingQuota := 0, false, false
	for _, m := range matches {
		switch r := m.Rule; {
		case !m.hasLimit():
		case !r.QuotaMode:
			deniesAll := r.Deny != 0 && !r.Shadow
			isDenied = isDenied || deniesAll
		case r.Deny == 0:
			quotas++
		case r.Shadow:
			hasPassingQuota = true
		default:
			hasFailingQuota = true
		}
	}
	if mayPassQuota := hasPassingQuota || quotas > 0; hasFailingQuota && !mayPassQuota {
		isDenied = true
	}
	c.Parts, c.Mode = make([]fsm.Part, 0, len(matches)), fsm.ModeEach
	if !isDenied {
		c.Reservation = termsOf(matches)
	}
	for _, m := range matches {
		m.Part = -1
		if m.Rule == nil || m.Rule.Policy == "" || (isDenied && m.Rule.TakesPermits()) {
			continue
		}
		p := m.ToPart(m.Hits)
		p.Incurred = m.IsReported || (m.Hits == 0 && c.Reservation == nil)
		if c.Reservation != nil && m.reserves() {
			p.Estimate, p.ReservingRule = !m.Rule.TakesPermits(), m.Rule.ReservingRule
		}
		p.BestEffort = m.IsReported // Envoy never repeats a report, so one cost must not fail the others.
		isRefused := isDenied && !p.Incurred
		switch {
		case isRefused && !p.Shadow:
			continue
		case isRefused: // A part in shadow mode is still tested.
			p.Cost, p.Incurred = 0, true
		case m.Rule.QuotaMode && hasPassingQuota: // The part is charged if it fits, and denies nothing.
			p.Shadow = true
		default:
			p.Alternative = m.Rule.QuotaMode && quotas > 1
		}
		if !p.Incurred || p.Alternative { // Otherwise no part depends on another.
			c.Mode = fsm.ModeAll
		}
		m.Part, c.Parts = len(c.Parts), append(c.Parts, p)
	}
	if c.Mode == fsm.ModeAll {
		requestLowestLimits(matches, c.Parts)
	}
	return c, isDenied
}

// requestLowestLimits makes the parts that have the same policy and key request the lowest of their
// limits, because a charge allows only one limit for a count. A part in shadow mode does not lower
// the limit of an enforced one.
func requestLowestLimits(matches []*Match, parts []fsm.Part) {
	for _, m := range matches {
		if m.Part < 0 || m.Rule.Counter == nil {
			continue
		}
		own := &parts[m.Part]
		for _, other := range parts {
			isSameCount := own.Policy == other.Policy && own.Key == other.Key
			isComparable := isSameCount && own.Shadow == other.Shadow
			if !isComparable || own.Requested == other.Requested {
				continue
			}
			ownLimit, _ := m.Rule.Counter.LimitsOf(m.Key, own.Requested)
			if otherLimit, _ := m.Rule.Counter.LimitsOf(m.Key, other.Requested); otherLimit <= ownLimit {
				own.Requested = other.Requested
			}
		}
	}
}
