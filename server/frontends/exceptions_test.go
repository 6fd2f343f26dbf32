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
	avoidsInBursts func(*frontEnd, request) bool
}

// documentedDifferences lists where front ends differ on purpose.
var documentedDifferences = []*exception{
	{
		// A repeated denial has the reason and the numbers of the original one. It does not reach the log, so it cannot begin
		// a block under another part of its stack.
		name: "docs/reference/policies.md#repeated-denials",
		excuses: func(m *mismatch) bool {
			isAdmission := m.wantFields["allowed"] == true && !strings.Contains(m.wantFields.String(), "shadow=true")
			return m.mayBeCached && m.path != "allowed" && m.path != "shadow" && m.path != "error" && !isAdmission
		},
		avoids: func(w *world, _ *frontEnd, q request) bool {
			return len(q.parts) > 1 && q.has(hasBlockFor) && w.mayBeCached(q)
		},
	},
	{
		// A stack with policies of both clusters is not atomic, and cannot have alternatives. If the parts of one cluster deny
		// it, the other cluster's parts are not asked.
		name: "docs/guides/regions.md#what-a-region-decides",
		excuses: func(m *mismatch) bool {
			return m.request.isMixed() && m.wantFields["allowed"] == false && m.path != "allowed" && m.path != "error"
		},
		avoids: func(_ *world, _ *frontEnd, q request) bool {
			return q.isMixed() && (q.mode == anyOf || q.has(hasBlockFor))
		},
		avoidsInBursts: func(_ *frontEnd, q request) bool { return q.isMixed() },
	},
	{
		// No fail mode admits a debit, a reservation or an Envoy's request at a node. The caller gets an error and decides.
		name: "docs/reference/denials.md#where-to-find-the-reason",
		excuses: func(m *mismatch) bool {
			q := m.request
			hasNoFailMode := m.via.api == envoyAPI || m.via.api != sdkAPI && (q.isDebit() || q.mode == reserve)
			return m.operation == "outage" && m.got == false && hasNoFailMode && !m.isAdmittedByShadowMode()
		},
	},
	{
		// In an outage, only the root's nodes know all blocks. An edge knows those for which it has had a denial, and
		// also repeats its other denials until their retry times.
		name: "docs/reference/denials.md#reasons",
		excuses: func(m *mismatch) bool {
			if m.operation != "outage" || !m.failsOpen || m.isAdmittedByShadowMode() {
				return false
			}
			return m.got == true && (m.via.inRegion || m.via.api == sdkAPI) || m.got == false && m.via.api == sdkAPI && m.wasEverDenied
		},
	},
}

// knownFaults lists the defects of the product that this test has found. TestDirectedCases has a case with each name,
// which must fail while the fault is listed. When you fix a fault, delete its entry here, and keep its case.
var knownFaults = []*exception{
	{
		// Envoy's service tests a token budget, charges the other descriptors, and only then charges the budget. So it charges
		// concurrent requests that it denies, and does not merge two descriptors with the same budget.
		name: "Envoy charges a token budget together with the other descriptors",
		avoids: func(_ *world, via *frontEnd, q request) bool {
			return isEnvoyRequestWithBudget(via, q) && (len(q.parts) > 1 || q.has(hasWindowsOrBlocks))
		},
		avoidsInBursts: isEnvoyRequestWithBudget,
	},
	{
		// Envoy's service decides each descriptor in shadow mode by itself, after the others and after the delay of a leaky
		// bucket. It does not merge two with the same key, and begins no block in a denied request. An alternative in shadow
		// mode is not reported, and does not admit its request in an outage.
		name: "Envoy decides descriptors in shadow mode together with the others",
		excuses: func(m *mismatch) bool {
			return m.via.api == envoyAPI && m.request.mode == anyOf && (m.path == "shadow" || m.operation == "outage")
		},
		avoids: func(_ *world, via *frontEnd, q request) bool {
			return via.api == envoyAPI && len(q.parts) > 1 && slices.ContainsFunc(q.parts, func(p part) bool {
				return p.policy.shadow && (hasBlockFor(p.policy) || q.has((*policySpec).isLeaky) || q.repeats(p.keyID))
			})
		},
	},
	{
		// Envoy's service first tries all alternatives as one stack, whose denial blocks the key of an alternative without room.
		name: "Envoy blocks no alternative of an admitted request",
		avoids: func(_ *world, via *frontEnd, q request) bool {
			return via.api == envoyAPI && q.mode == anyOf && q.has(hasBlockFor)
		},
	},
}

func hasBlockFor(p *policySpec) bool        { return p.blockFor > 0 }
func hasWindowsOrBlocks(p *policySpec) bool { return p.blockFor > 0 || len(p.limits) > 1 }

// repeats reports whether several parts of the request have the key.
func (q request) repeats(id keyID) bool {
	return len(slices.DeleteFunc(slices.Clone(q.parts), func(p part) bool { return p.keyID != id })) > 1
}

func isEnvoyRequestWithBudget(via *frontEnd, q request) bool {
	return via.api == envoyAPI && q.mode != incurred && q.has((*policySpec).isTokenBudget)
}

// isOneOf reports whether the field that differs has one of the names.
func (m *mismatch) isOneOf(names ...string) bool { return slices.Contains(names, m.field()) }

// isAdmittedByShadowMode reports whether the request must be admitted whatever the counts and the fail mode are.
func (m *mismatch) isAdmittedByShadowMode() bool {
	return newReference().decideInOutage(m.request, false)
}
