package envoy

import (
	"cmp"
	"encoding/json"
	"math"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/structpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
	"github.com/tkcoord/tkcoord/server/envoy/descriptor"
)

// domains holds the Envoy domains of one version of the cluster's policies, keyed by
// policy.DomainName. It is immutable.
type domains map[string]*domain

// A domain holds the rules of one Envoy domain. table maps a descriptor to an index in rules.
type domain struct {
	table    *descriptor.Table
	rules    []rule
	counters descriptor.Counters
	// hasRefunds is true if any rule has Refunds.
	hasRefunds bool
}

// A rule is a descriptor.Rule with the precomputed data that its responses need. All responses for
// the rule share that data, so it must not be modified.
type rule struct {
	descriptor.Rule
	// limit is the limit that responses report for most keys.
	limit *envoyv1.Limit
	// metadata holds the fields of Rule.Metadata.
	metadata valueMap
}

// newDomains builds the domains from all policies of the cluster, which are keyed by name.
func newDomains(policies map[string]*policy.Policy) *domains {
	counters, all := descriptor.NewCounters(policies), domains{}
	for name, p := range policies {
		if p.Kind != policy.Domain {
			continue
		}
		d := &domain{table: descriptor.NewTable(p.EnvoyDomain(), policies), counters: counters}
		for _, r := range d.table.Rules() {
			built := d.newRule(r)
			if r.ReserveFor != 0 {
				built.ReservingRule = r.IDIn(name)
			}
			d.rules, d.hasRefunds = append(d.rules, built), d.hasRefunds || r.Refunds
		}
		all[name] = d
	}
	return &all
}

// newRule returns the rule for r.
func (d *domain) newRule(r policy.Rule) rule {
	built := rule{Rule: d.counters.Bind(r)}
	if p := built.Counter; p == nil {
		built.limit = wireLimit(r.Name, 0, r.Deny)
	} else {
		limit := cmp.Or(r.Limit, int64(p.Limit), int64(p.Rate.Limit))
		built.limit = wireLimit(r.Name, limit, descriptor.Period(p.Policy))
	}
	if r.Metadata != "" {
		// Neither call can fail, because a valid rule has a JSON object.
		var fields map[string]any
		_ = json.Unmarshal([]byte(r.Metadata), &fields)
		metadata, _ := structpb.NewStruct(fields)
		built.metadata = metadata.GetFields()
	}
	return built
}

// reportedLimit returns the limit that a response reports with d, which is a decision for key.
func (r *rule) reportedLimit(key string, d *strategy.Decision) *envoyv1.Limit {
	if r.Counter == nil {
		return r.limit
	}
	if fallback := r.Counter.FallbackCounter; d.Fallback && fallback != nil {
		perPeriod, _ := fallback.LimitsOf(key, policy.Requested{Plan: r.Plan})
		return wireLimit(r.Name, perPeriod, descriptor.Period(fallback.Policy))
	}
	// If the cost exceeds the key's capacity, a limit of 0 is the key's own.
	isZeroOwnLimit := strategy.PropertiesOf(d.Reason).ExceedsCapacity
	hasNoLimit := d.Limit == 0 && !isZeroOwnLimit
	if hasNoLimit || r.Counter.Kind == policy.FairShare { // Under a fair share, a decision has the limit of one tenant.
		return r.limit
	}
	n, rate := d.Limit, &r.Counter.Rate
	reportsBurst := rate.HasBurst() || rate.Name == policy.LeakyBucket
	if reportsBurst || r.Counter.MoreWindows != nil {
		// A decision says neither which window it describes, nor the rate that goes with its burst.
		// So look for the window that has its limit. If there is none, the key has a record, whose
		// burst is scaled with its limit.
		if perPeriod, decided := r.Counter.LimitsOf(key, r.RequestFor(key)); decided == d.Limit {
			n = perPeriod
		} else if limit := r.windowLimit(key, d); limit != nil {
			return limit
		} else if rate.Name != "" {
			n = int64(min(float64(n)*rate.Limit/rate.AtOnce(), math.MaxUint32))
		}
	}
	if clamp32(n) == r.limit.RequestsPerUnit {
		return r.limit
	}
	return wireLimit(r.Name, n, descriptor.Period(r.Counter.Policy))
}

// windowLimit returns the limit of the additional window that has the limit of d, or nil if none has.
func (r *rule) windowLimit(key string, d *strategy.Decision) *envoyv1.Limit {
	for _, w := range r.Counter.MoreWindows {
		if perPeriod, decided := w.LimitsOf(key, policy.Requested{Plan: r.Plan}); decided == d.Limit {
			return wireLimit(r.Name, perPeriod, descriptor.Period(w.Policy))
		}
	}
	return nil
}

// wireLimit returns Envoy's representation of n requests per period, in the longest unit that
// divides period. If no unit divides period, the unit is left unset and Envoy's headers name no
// window.
func wireLimit(name string, n int64, period escrow.Millis) *envoyv1.Limit {
	l := &envoyv1.Limit{Name: name, RequestsPerUnit: clamp32(n)}
	var longest escrow.Millis
	for i, u := range policy.Units {
		if divides := period > 0 && period%u.Period == 0; divides && u.Period > longest {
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
// rule is nil if none matches.
func (d *domain) find(w *envoyv1.Descriptor) (*rule, string, error) {
	entries := make(policy.Descriptor, 0, 4)
	for _, e := range w.Entries {
		entries = append(entries, policy.Entry{Key: e.Key, Value: string(e.Value)})
	}
	if w.Limit != nil {
		return d.override(entries, w.Limit)
	}
	i, key := d.table.Find(entries)
	if i < 0 {
		return nil, "", nil
	}
	return &d.rules[i], key, nil
}

// override returns the rule and the key for a descriptor that brings its own limit. The result
// copies Refunds and ReserveFor from the matching rule. If no rule with a policy matches, it allows refunds if any
// rule of the domain does.
func (d *domain) override(entries policy.Descriptor, o *envoyv1.Override) (*rule, string, error) {
	if o.Unit < 1 || int(o.Unit) > len(policy.Units) {
		return nil, "", status.Errorf(codes.InvalidArgument, "limit.unit: got %d, want a unit from second to year", o.Unit)
	}
	unit, times := policy.Units[o.Unit-1].Period, escrow.Millis(max(1, o.UnitMultiplier.GetValue()))
	if most := escrow.MaxPeriod / unit; times > most {
		return nil, "", status.Errorf(codes.InvalidArgument, "limit.unit_multiplier: got %d, want at most %d", times, most)
	}
	own, key, reservingRule := policy.Rule{Limit: int64(o.RequestsPerUnit), Refunds: d.hasRefunds}, "", uint32(0)
	if i, _ := d.table.Find(entries); i >= 0 && d.rules[i].Policy != "" {
		own.Refunds, own.ReserveFor, reservingRule = d.rules[i].Refunds, d.rules[i].ReserveFor, d.rules[i].ReservingRule
	}
	if own.Limit == 0 {
		own.Deny, own.ReserveFor = times*unit, 0
	} else {
		own.Policy, key = d.table.FindOverride(entries, times*unit)
	}
	r := d.newRule(own)
	r.ReservingRule = reservingRule
	return &r, key, nil
}
