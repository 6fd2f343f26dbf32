package frontends

import (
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
		// A region asks the root about Envoy's descriptors in shadow mode only after the others have admitted the request, so
		// a denied request begins no block under them.
		name: "docs/guides/envoy.md#in-a-region",
		avoids: func(_ *world, via *frontEnd, q request) bool {
			blocksInShadow := func(p *policySpec) bool { return p.shadow && hasBlockFor(p) }
			return via.api == envoyAPI && via.inRegion && q.has(blocksInShadow) && q.has(func(p *policySpec) bool { return !p.shadow })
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
var knownFaults []*exception

func hasBlockFor(p *policySpec) bool { return p.blockFor > 0 }

// isAdmittedByShadowMode reports whether the request must be admitted whatever the counts and the fail mode are.
func (m *mismatch) isAdmittedByShadowMode() bool {
	return newReference().decideInOutage(m.request, false)
}
