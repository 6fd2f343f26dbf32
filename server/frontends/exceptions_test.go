package frontends

import (
	"slices"
	"strings"
)

// An exception is a case in which a front end may differ from the reference. If the difference is only in a response, the
// exception excuses that field. If it would change the counts, the generator avoids the request.
type exception struct {
	// name is the name of the directed case that shows a known fault, or the page that documents a difference.
	name string
	// Each of the functions may be nil.
	excuses        func(*mismatch) bool
	avoids         func(*world, *frontEnd, request) bool
	avoidsInBursts func(*world, request) bool
	avoidsChange   func(*world, keyChange) bool
}

// documentedDifferences lists where front ends differ on purpose.
var documentedDifferences = []*exception{
	{
		// Only throttlekit.v1 charges a leaky bucket in advance; see waiting_test.go.
		name: "docs/reference/policies.md#leakybucket", avoids: (*world).mayWait,
	},
	{
		// A repeated denial has the reason and the numbers of the original one. The reference
		// cannot know whether a node repeats a denial, so the generator avoids the requests for
		// which the log might do more than deny them again. TestRepeatedDenials in this package
		// and TestRepeatedDenialBeginsNoBlock in package server cover those.
		name: "docs/reference/policies.md#repeated-denials",
		excuses: func(m *mismatch) bool {
			isAdmission := m.wantFields["allowed"] == true && !strings.Contains(m.wantFields.String(), "shadow=true")
			return m.mayBeCached && m.path != "allowed" && m.path != "shadow" && m.path != "error" && !isAdmission
		},
		avoids: func(w *world, _ *frontEnd, q request) bool {
			// The log may begin a block, and a charge under a faster plan may have made room.
			mayDiffer := func(p part) bool {
				return hasBlockFor(p.policy) || p.policy.refillsAtRate() && w.changesPlan(p.subject)
			}
			return w.mayBeCached(q) && slices.ContainsFunc(q.parts, mayDiffer)
		},
	},
	{
		// A stack with policies of both clusters is not atomic, and cannot have alternatives. If the parts of one cluster deny
		// it, the other cluster's parts are not asked.
		name: "docs/reference/regions.md#what-a-region-decides",
		excuses: func(m *mismatch) bool {
			return m.request.isMixed() && m.wantFields["allowed"] == false && m.path != "allowed" && m.path != "error"
		},
		avoids: func(_ *world, _ *frontEnd, q request) bool {
			return q.isMixed() && (q.mode == anyOf || q.has(hasBlockFor))
		},
		avoidsInBursts: func(_ *world, q request) bool { return q.isMixed() },
	},
	{
		// A region asks the root about Envoy's descriptors in shadow mode only after the others have admitted the request, so
		// a denied request begins no block under them.
		name: "docs/reference/envoy.md#in-a-region",
		avoids: func(_ *world, via *frontEnd, q request) bool {
			blocksInShadow := func(p *policySpec) bool { return p.shadow && hasBlockFor(p) }
			return via.api == envoyAPI && via.inRegion() && q.has(blocksInShadow) && q.has(func(p *policySpec) bool { return !p.shadow })
		},
	},
	{
		// No fail mode admits a debit, a reservation or an Envoy's request at a node. The caller gets an error and decides.
		name: "docs/reference/denials.md#where-to-find-the-reason",
		excuses: func(m *mismatch) bool {
			q := m.request
			hasNoFailMode := m.via.api == envoyAPI || m.via.api != sdkAPI && (q.isDebit() || q.mode == reserve || q.mode == incurred)
			return m.operation == "outage" && m.got == false && hasNoFailMode && !m.isAdmittedByShadowMode()
		},
	},
	{
		// In an outage, only the root's nodes know all blocks. An edge knows those for which it has had a denial, and the
		// SDK also repeats its other denials until their retry times.
		name: "docs/reference/denials.md#reasons",
		excuses: func(m *mismatch) bool {
			if m.operation != "outage" || !m.failsOpen || m.isAdmittedByShadowMode() {
				return false
			}
			mayMissBlock := m.via.inRegion() || m.via.api == sdkAPI || m.via.isAtEdge
			return m.got == true && mayMissBlock || m.got == false && m.via.api == sdkAPI && m.wasEverDenied
		},
	},
	{
		// The root's numbers lack what a home has admitted since its latest report.
		name:    "docs/decisions/home-regions.md#what-the-root-does-not-know",
		excuses: func(m *mismatch) bool { return m.lacksHomeUsage && m.followsFromLowerUsage() },
	},
	{
		// A request does not wait for the return of a key that cannot change whether it is admitted.
		name: "docs/decisions/home-regions.md#what-the-root-does-not-know",
		avoids: func(w *world, via *frontEnd, q request) bool {
			return q.mode != incurred && slices.ContainsFunc(w.ref.testTogether(q.parts), func(t *trial) bool {
				return w.homeOf(t.keyID) != "" && (q.isOptional(t.policy) && w.mayNeedReturn(via, q, t) || w.mayMissBlock(via, q, t))
			})
		},
		avoidsInBursts: func(w *world, q request) bool {
			return slices.ContainsFunc(q.parts, func(p part) bool {
				return w.homeOf(p.keyID) != "" && (q.isOptional(p.policy) || hasBlockFor(p.policy) && len(q.parts) > 1)
			})
		},
	},
	{
		// A home counts each incurred part by itself, so the parts of concurrent requests may alternate.
		name:           "docs/decisions/home-regions.md#what-the-root-does-not-know",
		avoidsInBursts: func(w *world, q request) bool { return q.mode == incurred && len(q.parts) > 1 && w.homesOf(q) != nil },
	},
	{
		// If the requests of a key name different plans, its halves may refill at different rates.
		name: "docs/decisions/home-regions.md#what-the-root-does-not-know",
		avoids: func(w *world, _ *frontEnd, q request) bool {
			return slices.ContainsFunc(q.parts, func(p part) bool { return w.mixesRates(p.subject) })
		},
		avoidsChange: func(w *world, x keyChange) bool {
			return (x.action == setAction || x.action == unsetAction) && w.mixesRates(x.subject)
		},
		// The root shows the latest report as refilled at the rate of the view's plan, which may also be a higher usage.
		excuses: func(m *mismatch) bool {
			reversed := *m
			reversed.got, reversed.want, reversed.gotFields, reversed.wantFields = m.want, m.got, m.wantFields, m.gotFields
			return m.mixesRates && m.lacksHomeUsage && reversed.followsFromLowerUsage()
		},
	},
}

// followsFromLowerUsage reports whether the difference is one that a lower count of a key would cause. Whether a request is
// admitted, and the amount of a change, must be exact in any case.
func (m *mismatch) followsFromLowerUsage() bool {
	got, _ := m.got.(int64)
	want, _ := m.want.(int64)
	name := lastName(m.path)
	prefix, isCharge := strings.TrimSuffix(m.path, name), m.operation == "charge"
	switch name {
	case "remaining":
		bindsElsewhere := m.gotFields[prefix+"limit"] != m.wantFields[prefix+"limit"] || prefix == "" && len(m.request.parts) > 1
		return got > want && !m.isCorrected && m.gotFields[prefix+estimateField] != false ||
			bindsElsewhere || m.wantFields["allowed"] == false && isCharge
	case "used", "blocked_until_ms":
		return got < want
	case "listed":
		return m.got == false
	case "allowed":
		return m.got == true && (!isCharge || prefix != "" && m.request.mode == allOf || prefix != "" && m.request.mode == reserve)
	case "shadow":
		return m.got == false && (!isCharge || m.wantFields["allowed"] == false)
	case "limit": // Another window or part may seem to have the least left.
		return (isCharge || m.operation == "peek") && (len(m.request.parts) > 1 || m.hasWindows())
	case "reason", "retry_after_ms":
		return m.wantFields[prefix+"reason"] != "" && (m.got != "LEASED_ELSEWHERE" || m.wantFields["allowed"] == true)
	}
	return false
}

func (m *mismatch) hasWindows() bool {
	has := func(p *policySpec) bool { return p != nil && len(p.limits) > 1 }
	return m.request.has(has) || has(m.subject.policy)
}

// isOptional reports whether an enforced limit may admit the request although a limit of the policy p has no room.
func (q request) isOptional(p *policySpec) bool {
	return q.mode == anyOf || p.hasTrialWindow() || p.shadow && q.has(func(p *policySpec) bool { return !p.shadow })
}

// mayNeedReturn reports whether the root may be unable to pay from its half for the key of t, although the key has room.
func (w *world) mayNeedReturn(via *frontEnd, q request, t *trial) bool {
	exceedsHalf := slices.ContainsFunc(t.byLimit, func(d decision) bool { return d.Remaining > 0 && d.Remaining < 2*t.cost })
	return exceedsHalf || q.mode == reserve || w.changesPlan(t.subject) || hasBlockFor(t.policy) && w.homeOf(t.keyID) != via.site
}

// mixesRates reports whether the key of s is at a home, and may refill there at another rate than that of s.
func (w *world) mixesRates(s subject) bool {
	return s.policy.refillsAtRate() && w.changesPlan(s) && w.homeOf(s.keyID) != ""
}

// mayMissBlock reports whether the key of t exceeds its limit under blockFor, and the root may answer without learning that.
func (w *world) mayMissBlock(via *frontEnd, q request, t *trial) bool {
	isElsewhere := func(p part) bool { return w.homeOf(p.keyID) != via.site }
	mayReachRoot := q.mode == reserve || t.policy.shadow || slices.ContainsFunc(q.parts, isElsewhere)
	return hasBlockFor(t.policy) && !t.fits && len(q.parts) > 1 && mayReachRoot
}

// knownFaults lists the defects of the product that this test has found. TestDirectedCases has a case with each name,
// which must fail while the fault is listed. When you fix a fault, delete its entry here, and keep its case.
var knownFaults []*exception

func hasBlockFor(p *policySpec) bool { return p.blockFor > 0 }

// isAdmittedByShadowMode reports whether the request must be admitted whatever the counts and the fail mode are.
func (m *mismatch) isAdmittedByShadowMode() bool {
	return newReference().decideInOutage(m.request, false)
}
