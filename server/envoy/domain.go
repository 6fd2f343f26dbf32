package envoy

import (
	"math"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/server/envoy/descriptor"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// domains holds the Envoy domains of one version of the cluster's policies, keyed by
// policy.DomainName. It is immutable.
type domains map[string]*domain

// A domain holds the rules of one Envoy domain. table maps a descriptor to an index in rules.
type domain struct {
	table *descriptor.Table
	rules []rule
	// policies holds all policies of the cluster, by name.
	policies map[string]*policy.Policy
}

// A rule is a policy.Rule with the precomputed data that its responses need.
type rule struct {
	policy.Rule
	// policy is the policy that Rule.Policy names. It is nil if that policy does not exist or does
	// not serve policy.Consume.
	policy *policy.Policy
	// limit is the limit as responses report it. All responses for this rule share it, so it must
	// not be modified.
	limit *envoyv1.Limit
	// overrideLimit is the limit that the request's descriptor specifies, or 0 if it specifies
	// none.
	overrideLimit int64
}

// newDomains builds the domains from all policies of the cluster, which are keyed by name.
func newDomains(policies map[string]*policy.Policy) *domains {
	all := domains{}
	for name, p := range policies {
		if p.Kind != policy.Domain {
			continue
		}
		rules := p.Rules.All()
		d := &domain{table: descriptor.NewTable(rules), policies: policies}
		for _, r := range rules {
			d.rules = append(d.rules, newRule(r, policies[r.Policy]))
		}
		all[name] = d
	}
	return &all
}

// newRule returns the rule for r. p is the policy that r names, or nil if there is none.
func newRule(r policy.Rule, p *policy.Policy) rule {
	if p == nil || !p.Serves(policy.Consume) {
		return rule{Rule: r, limit: wireLimit(r.Name, 0, r.Deny)}
	}
	n, period := int64(p.Limit), p.Cadence.Period
	switch {
	case p.Rate.Period > 0:
		n, period = int64(min(p.Rate.Limit, math.MaxUint32)), escrow.Millis(p.Rate.Period)
	case !p.UsesLedger() && p.Kind != policy.Meter:
		n = int64(min(p.Rate.Capacity, math.MaxUint32))
	case p.Cadence.Kind != escrow.Fixed:
		period = policy.Units[calendarUnits[p.Cadence.Kind]-1].Period
	}
	return rule{Rule: r, policy: p, limit: wireLimit(r.Name, n, period)}
}

// calendarUnits maps each calendar cadence to Envoy's unit. The unit u is policy.Units[u-1].
var calendarUnits = map[escrow.Kind]envoyv1.Unit{
	escrow.CalendarDay: envoyv1.Unit_UNIT_DAY, escrow.CalendarWeek: envoyv1.Unit_UNIT_WEEK, escrow.CalendarMonth: envoyv1.Unit_UNIT_MONTH,
}

// wireLimit returns Envoy's representation of n requests per period, in the longest unit that
// divides period. If no unit divides period, the unit is left unset and Envoy's headers name no
// window.
func wireLimit(name string, n int64, period escrow.Millis) *envoyv1.Limit {
	l := &envoyv1.Limit{Name: name, RequestsPerUnit: clamp32(n)}
	var longest escrow.Millis
	for i, u := range policy.Units {
		if period > 0 && period%u.Period == 0 && u.Period > longest {
			l.Unit, longest = envoyv1.Unit(i+1), u.Period
		}
	}
	if longest > 0 && period > longest {
		l.UnitMultiplier = wrapperspb.UInt32(clamp32(int64(period / longest)))
	}
	return l
}

func clamp32(n int64) uint32 { return uint32(min(max(n, 0), math.MaxUint32)) }

// find returns the rule that matches the descriptor w and the key under which w is counted. The
// rule is nil if none matches. name is the name of the domain in the request.
func (d *domain) find(name string, w *envoyv1.Descriptor) (*rule, string, error) {
	entries := make(policy.Descriptor, 0, 4)
	for _, e := range w.Entries {
		entries = append(entries, policy.Entry{Key: e.Key, Value: string(e.Value)})
	}
	if w.Limit != nil {
		r, err := d.override(name, w.Limit)
		return r, descriptor.Key(entries), err
	}
	i, key := d.table.Find(entries)
	if i < 0 {
		return nil, "", nil
	}
	return &d.rules[i], key, nil
}

// override returns the rule for a descriptor that specifies its own limit.
func (d *domain) override(name string, o *envoyv1.Override) (*rule, error) {
	if o.Unit < 1 || int(o.Unit) > len(policy.Units) {
		return nil, status.Errorf(codes.InvalidArgument, "limit.unit: got %d, want a unit from second to year", o.Unit)
	}
	unit, times := policy.Units[o.Unit-1].Period, escrow.Millis(max(1, o.UnitMultiplier.GetValue()))
	if times > escrow.MaxPeriod/unit {
		return nil, status.Errorf(codes.InvalidArgument, "limit.unit_multiplier: got %d, want at most %d", times, escrow.MaxPeriod/unit)
	}
	r, period := &rule{overrideLimit: int64(o.RequestsPerUnit)}, times*unit
	if r.overrideLimit == 0 {
		r.Deny = period
	} else {
		r.Policy = policy.OverrideName(name, period)
	}
	if p := d.policies[r.Policy]; p != nil && p.IsOverride() {
		r.policy, r.overrideLimit = p, min(r.overrideLimit, int64(p.Limit))
	}
	r.limit = wireLimit("", r.overrideLimit, period)
	return r, nil
}
