package replay

import (
	"slices"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/replay/trafficlog"
	"github.com/tkcoord/tkcoord/server/envoy/descriptor"
	"github.com/tkcoord/tkcoord/strategy"
)

// A ruleMatch is a rule that applies to a descriptor, with the key under which the descriptor is counted.
type ruleMatch struct {
	*policy.Rule
	key string
}

// match stores the rules that limit a request to Envoy's rate limit service in m.matches. It returns
// false if the request needs a feature that only package server/envoy has: quota mode, or a cost that is
// reported after the response.
func (m *machine) match(req *trafficlog.Request) (supported bool) {
	m.matches = m.matches[:0]
	table := m.domains[req.Domain]
	if table == nil {
		return true
	}
	var replaced []string
	for _, d := range req.Descriptors {
		i, key := table.Find(d)
		if i < 0 {
			continue
		}
		r := &table.Rules()[i]
		if r.Deny != 0 {
			key = descriptor.Key(d)
		}
		if r.Policy != "" || r.Deny != 0 || r.Unlimited {
			m.matches, replaced = append(m.matches, ruleMatch{r, key}), append(replaced, r.Replaces...)
		}
	}
	m.matches = slices.DeleteFunc(m.matches, func(x ruleMatch) bool { return x.Unlimited || slices.Contains(replaced, x.Name) })
	return !slices.ContainsFunc(m.matches, func(x ruleMatch) bool { return x.QuotaMode || req.Count > 1 && !x.Prepaid })
}

// decideMatches decides the enforced rules in m.matches as one stack. If they allow the request, it
// then decides each rule that is in shadow mode by itself.
func (m *machine) decideMatches(req *trafficlog.Request) {
	for _, x := range m.matches {
		switch {
		case x.Shadow:
		case x.Deny != 0:
			m.denyByRule(req, x, denied)
		default:
			m.parts = append(m.parts, x.part(req))
		}
	}
	if len(m.parts) > 0 && m.outcome.verdict != denied {
		m.record(m.apply(req.At, &fsm.Stack{Parts: m.parts}), false)
	}
	for _, x := range m.matches {
		switch {
		case !x.Shadow || m.outcome.verdict == denied:
		case x.Deny != 0:
			m.denyByRule(req, x, deniedInShadow)
		default:
			m.parts = append(m.parts[:0], x.part(req))
			if res := m.apply(req.At, &fsm.Stack{Parts: m.parts}); res.Err == nil {
				res.Decisions[0].Allowed = true // A denial keeps its reason, and so becomes deniedInShadow.
				m.record(res, false)
			}
		}
	}
}

func (x ruleMatch) part(req *trafficlog.Request) fsm.Part {
	return fsm.Part{Policy: x.Policy, Key: x.key, Cost: req.Count, Requested: policy.Requested{Plan: x.Plan, Limit: x.Limit}}
}

// denyByRule records the verdict of a rule whose limit is 0. Such a rule has no policy but its domain.
func (m *machine) denyByRule(req *trafficlog.Request, x ruleMatch, v verdict) {
	part := partOutcome{policyKey{policy.DomainName(req.Domain), x.key}, v, strategy.ReasonTooLarge.String()}
	m.outcome.parts, m.outcome.verdict = append(m.outcome.parts, part), max(m.outcome.verdict, v)
}
