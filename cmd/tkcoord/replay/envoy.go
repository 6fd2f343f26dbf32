package replay

import (
	"slices"

	"github.com/tkcoord/tkcoord/cmd/tkcoord/replay/trafficlog"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
	"github.com/tkcoord/tkcoord/server/envoy/descriptor"
)

// match stores the rules that limit a request to Envoy's rate limit service in m.matches. It
// returns false if a rule is in quota mode, has reserveFor, or takes the cost as a reported one, which
// a replay does not report on.
func (m *machine) match(req *trafficlog.Request) (supported bool) {
	m.matches = m.matches[:0]
	table := m.domains[req.Domain]
	if table == nil {
		return true
	}
	for _, d := range req.Descriptors {
		i, key := table.Find(d)
		if i < 0 {
			continue
		}
		r := m.counters.Bind(table.Rules()[i])
		if r.Deny != 0 {
			key = descriptor.Key(d)
		}
		if r.HasEffect() {
			m.matches = append(m.matches, &descriptor.Match{Rule: &r, Key: key, Hits: req.Count})
		}
	}
	descriptor.Resolve(m.matches)
	m.matches = slices.DeleteFunc(m.matches, func(x *descriptor.Match) bool { return x.Rule == nil || x.Rule.Unlimited })
	return !slices.ContainsFunc(m.matches, func(x *descriptor.Match) bool {
		return x.Rule.QuotaMode || x.Rule.ReserveFor != 0 || x.IsReported
	})
}

// decideMatches decides the rules in m.matches with the charge that a node would make.
func (m *machine) decideMatches(req *trafficlog.Request) {
	charge, isDenied := descriptor.ChargeOf(m.matches)
	if !isDenied && len(charge.Parts) > 0 {
		m.record(&charge, m.apply(req.At, &charge))
	}
	for _, x := range m.matches {
		switch {
		case x.Rule.Deny == 0:
		case !x.Rule.Shadow:
			m.denyByRule(req, x, denied)
		case !isDenied && m.outcome.verdict != denied:
			m.denyByRule(req, x, deniedInShadow)
		}
	}
}

// denyByRule records the verdict of a rule whose limit is 0. Such a rule has no policy but its domain.
func (m *machine) denyByRule(req *trafficlog.Request, x *descriptor.Match, v verdict) {
	part := partOutcome{policyKey{policy.DomainName(req.Domain), escrow.KeyOf(x.Key)}, v, strategy.ReasonTooLarge.String()}
	m.outcome.parts, m.outcome.verdict = append(m.outcome.parts, part), max(m.outcome.verdict, v)
}
