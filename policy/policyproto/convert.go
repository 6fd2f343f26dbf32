// Package policyproto converts between a policy.Policy and its protobuf message, which is the form of
// a policy in the API, in the Raft log and in snapshots.
//
// Replicas execute Unmarshal, so its result must depend only on its input, and must stay the same for
// the messages that an existing log format allows.
package policyproto

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/fair"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A ZoneCompiler returns the rules of the time zone with an IANA name.
type ZoneCompiler func(name string) (escrow.Zone, error)

// ToProto converts a policy to its protobuf message.
func ToProto(p policy.Policy) *tkcoordv1.Policy {
	w := &tkcoordv1.Policy{
		Name: p.Name, Description: p.Description, Kind: p.Kind.String(), Strategy: string(p.Strategy), Limit: int64(p.Limit),
		Overdraft: p.Overdraft, Counter: p.Counter, Plans: sizesToProto(p.Plans), Patterns: sizesToProto(p.Patterns),
		BlockForMs: int64(p.BlockFor), Shadow: p.Shadow, MaxKeys: int64(p.MaxKeys), NoDenialCache: p.NoDenialCache,
		NeverFailsOpen: p.NeverFailsOpen, FleetLeases: p.FleetLeases,
		ApplicationRefunds: p.ApplicationRefunds, Then: p.Then, Journal: p.Journal, PlansFrom: p.PlansFrom,
	}
	if o := p.ThrottleKit; o != (policy.Origin{}) {
		w.Throttlekit = &tkcoordv1.PolicyOrigin{Strategy: o.Strategy, Block: o.Block}
	}
	for _, window := range p.Windows {
		w.Windows = append(w.Windows, ToProto(window))
	}
	if p.Fallback != nil {
		w.Fallback = ToProto(*p.Fallback)
	}
	if p.OnMaxKeys != policy.Sketch {
		w.OnMaxKeys = p.OnMaxKeys.String()
	}
	if c := p.Cadence; c != (escrow.Cadence{}) {
		w.Cadence = &tkcoordv1.Cadence{
			Kind: c.Kind.String(), PeriodMs: int64(c.Period), AnchorMs: int64(c.Anchor), OffsetMinutes: c.OffsetMinutes,
			WeekStart: c.WeekStart, Timezone: c.Zone.Name(), CompiledTimezone: []byte(c.Zone), BillingPeriods: c.BillingPeriods,
		}
	}
	if r := p.Rate; r != (strategy.Params{}) {
		w.Rate = &tkcoordv1.Rate{Limit: r.Limit, PeriodMs: r.Period, Burst: r.Burst, MaxDelayMs: r.MaxDelay, Buckets: int64(r.Buckets)}
	}
	if l := p.Leasing; l != (policy.Leasing{}) {
		w.Leasing = &tkcoordv1.Leasing{
			Never: l.Never, ByNodes: l.ByNodes, Batch: int64(l.Batch), LowWater: l.LowWater, ReturnIdleAfterMs: int64(l.ReturnIdleAfter),
			Sizing: string(l.Sizing), OrderCost: l.OrderCost, StrandPenalty: l.StrandPenalty,
		}
	}
	if l := p.Concurrency; l != (concurrency.Config{}) {
		w.Concurrency = &tkcoordv1.Concurrency{
			MinLimit: int64(l.MinLimit), MaxLimit: int64(l.MaxLimit), InitialLimit: int64(l.InitialLimit), Algorithm: string(l.Algorithm),
			RttWindow: int64(l.RTTWindow), Smoothing: l.Smoothing, Tolerance: l.Tolerance, BackoffRatio: l.BackoffRatio, PerKey: l.PerKey,
			HeartbeatMs: int64(l.Heartbeat), Aggregate: string(l.Aggregate), LocalOnly: l.LocalOnly,
		}
	}
	for _, r := range p.Rules {
		w.Rules = append(w.Rules, &tkcoordv1.Rule{
			Entries: r.Descriptor.String(), Policy: r.Policy, DenyMs: int64(r.Deny), Unlimited: r.Unlimited, Shadow: r.Shadow,
			Shared: r.Shared, Prepaid: r.Prepaid, Postpaid: r.Postpaid, Name: r.Name, Replaces: r.Replaces,
			ReserveForMs: int64(r.ReserveFor),
			Plan:         r.Plan, Limit: r.Limit, QuotaMode: r.QuotaMode, Metadata: r.Metadata, Refunds: r.Refunds,
		})
	}
	return w
}

// FromProto is the reverse of ToProto. It rejects only values that a policy.Policy
// cannot represent, so the caller must also call policy.Policy.Validate. It calls compile for
// each time zone that the message names without its rules.
func FromProto(p *tkcoordv1.Policy, compile ZoneCompiler) (policy.Policy, error) {
	q := policy.Policy{
		Name: p.GetName(), Description: p.GetDescription(), Strategy: policy.Strategy(p.GetStrategy()), Limit: escrow.Credits(p.GetLimit()),
		Overdraft: p.GetOverdraft(), Counter: p.GetCounter(), BlockFor: escrow.Millis(p.GetBlockForMs()), Shadow: p.GetShadow(),
		MaxKeys: int(p.GetMaxKeys()), NoDenialCache: p.GetNoDenialCache(), NeverFailsOpen: p.GetNeverFailsOpen(),
		ApplicationRefunds: p.GetApplicationRefunds(),
		FleetLeases:        p.GetFleetLeases(),
		Then:               p.GetThen(),
		Journal:            p.GetJournal(),
		PlansFrom:          p.GetPlansFrom(),
		ThrottleKit:        policy.Origin{Strategy: p.GetThrottlekit().GetStrategy(), Block: p.GetThrottlekit().GetBlock()},
	}
	if q.Counter == q.Name { // A client may spell the default out, as in a policy file.
		q.Counter = ""
	}
	var err error
	if p.GetKind() != "" { // An empty kind means Limit.
		q.Kind, err = policy.ParseKind(p.GetKind())
		if err != nil {
			return q, err
		}
	}
	q.OnMaxKeys, err = policy.ParseOverflow(cmp.Or(p.GetOnMaxKeys(), policy.Sketch.String()))
	if err != nil {
		return q, err
	}
	q.Cadence, err = cadenceFromProto(p.GetCadence(), compile)
	if err != nil {
		return q, err
	}
	if r := p.GetRate(); r != nil {
		q.Rate = strategy.Params{
			Name: q.Strategy, Limit: r.GetLimit(), Period: r.GetPeriodMs(), Burst: r.GetBurst(), MaxDelay: r.GetMaxDelayMs(),
			Buckets: int(r.GetBuckets()),
		}
	}
	if l := p.GetLeasing(); l != nil {
		q.Leasing = policy.Leasing{
			Never: l.GetNever(), ByNodes: l.GetByNodes(), Batch: int(l.GetBatch()), LowWater: l.GetLowWater(),
			ReturnIdleAfter: escrow.Millis(l.GetReturnIdleAfterMs()),
			Sizing:          policy.Sizing(l.GetSizing()), OrderCost: l.GetOrderCost(), StrandPenalty: l.GetStrandPenalty(),
		}
	}
	if c := p.GetConcurrency(); c != nil {
		q.Concurrency = concurrency.Config{
			MinLimit: int(c.GetMinLimit()), MaxLimit: int(c.GetMaxLimit()), InitialLimit: int(c.GetInitialLimit()),
			Algorithm: concurrency.Algorithm(c.GetAlgorithm()), RTTWindow: int(c.GetRttWindow()),
			Smoothing: c.GetSmoothing(), Tolerance: c.GetTolerance(), BackoffRatio: c.GetBackoffRatio(), PerKey: c.GetPerKey(),
			Heartbeat: concurrency.Millis(c.GetHeartbeatMs()), Aggregate: concurrency.Aggregate(c.GetAggregate()),
			LocalOnly: c.GetLocalOnly(),
		}
	}
	q.Rules = rulesFromProto(p.GetRules())
	var errs [4]error
	q.Plans, errs[0] = sizesFromProto("plans", p.GetPlans())
	q.Patterns, errs[1] = sizesFromProto("patterns", p.GetPatterns())
	q.Windows, errs[2] = windowsFromProto(p.GetWindows(), compile)
	q.Fallback, errs[3] = fallbackFromProto(p.GetFallback(), compile)
	return q, cmp.Or(errs[:]...)
}

func sizesToProto(sizes policy.Sizes) map[string]*tkcoordv1.LimitSize {
	if len(sizes) == 0 {
		return nil
	}
	by := map[string]*tkcoordv1.LimitSize{}
	for name, s := range sizes.All() {
		by[name] = &tkcoordv1.LimitSize{Unlimited: s.Unlimited, Burst: s.Burst, Weight: uint32(s.Weight)}
		if s.Limit != 0 || s.ZeroLimit {
			by[name].Limit = &s.Limit
		}
	}
	return by
}

func sizesFromProto(field string, messages map[string]*tkcoordv1.LimitSize) (sizes policy.Sizes, _ error) {
	for _, name := range slices.Sorted(maps.Keys(messages)) {
		s := messages[name]
		size := policy.Size{Unlimited: s.GetUnlimited(), Limit: s.GetLimit(), Burst: s.GetBurst(), Weight: fair.Weight(s.GetWeight())}
		size.ZeroLimit = s != nil && s.Limit != nil && size.Limit == 0
		if err := size.Validate(); err != nil {
			return nil, fmt.Errorf("%s[%.40q]: %w", field, name, err)
		}
		sizes.Set(name, size)
	}
	return sizes, nil
}

func windowsFromProto(messages []*tkcoordv1.Policy, compile ZoneCompiler) (all []policy.Policy, _ error) {
	if len(messages) > policy.MaxWindows {
		return nil, fmt.Errorf("windows: got %d, want at most %d", len(messages), policy.MaxWindows)
	}
	for i, w := range messages {
		window, err := furtherLimitFromProto(w, compile)
		if err != nil {
			return nil, fmt.Errorf("windows[%d]: %w", i, err)
		}
		all = append(all, window)
	}
	slices.SortStableFunc(all, func(a, b policy.Policy) int { return strings.Compare(a.Name, b.Name) })
	return all, nil
}

// fallbackFromProto converts a fallback. It returns nil if message is nil.
func fallbackFromProto(message *tkcoordv1.Policy, compile ZoneCompiler) (*policy.Policy, error) {
	if message == nil {
		return nil, nil
	}
	fallback, err := furtherLimitFromProto(message, compile)
	if err != nil {
		return nil, fmt.Errorf("fallback: %w", err)
	}
	return &fallback, nil
}

// furtherLimitFromProto converts a window or a fallback.
func furtherLimitFromProto(message *tkcoordv1.Policy, compile ZoneCompiler) (policy.Policy, error) {
	if len(message.GetWindows()) > 0 || message.GetFallback() != nil {
		return policy.Policy{}, errors.New("it has no windows and no fallback of its own")
	}
	return FromProto(message, compile)
}

func rulesFromProto(messages []*tkcoordv1.Rule) (all []policy.Rule) {
	for _, r := range messages {
		all = append(all, policy.Rule{
			Descriptor: policy.ParseDescriptor(r.GetEntries()), Policy: r.GetPolicy(), Deny: escrow.Millis(r.GetDenyMs()),
			Unlimited: r.GetUnlimited(), Shadow: r.GetShadow(), Shared: r.GetShared(), Prepaid: r.GetPrepaid(), Postpaid: r.GetPostpaid(),
			ReserveFor: escrow.Millis(r.GetReserveForMs()),
			Name:       r.GetName(), Replaces: r.GetReplaces(),
			Plan: r.GetPlan(), Limit: r.GetLimit(), QuotaMode: r.GetQuotaMode(), Metadata: r.GetMetadata(), Refunds: r.GetRefunds(),
		})
	}
	return all
}

// cadenceFromProto converts a cadence. It returns the zero Cadence if c is nil.
func cadenceFromProto(c *tkcoordv1.Cadence, compile ZoneCompiler) (escrow.Cadence, error) {
	if c == nil {
		return escrow.Cadence{}, nil
	}
	kind, ok := escrow.ParseKind(c.GetKind())
	if !ok {
		return escrow.Cadence{}, fmt.Errorf("cadence.kind: got %.40q, want one of fixed, day, week, month, quarter, year, never",
			c.GetKind())
	}
	zone, err := zoneFromProto(c, compile)
	return escrow.Cadence{
		Kind: kind, Period: escrow.Millis(c.GetPeriodMs()), Anchor: escrow.Millis(c.GetAnchorMs()),
		OffsetMinutes: c.GetOffsetMinutes(), WeekStart: c.GetWeekStart(), Zone: zone, BillingPeriods: c.GetBillingPeriods(),
	}, err
}

// zoneFromProto returns the time zone of a cadence, and compiles it if the message has only its name.
func zoneFromProto(c *tkcoordv1.Cadence, compile ZoneCompiler) (escrow.Zone, error) {
	if c.GetTimezone() == "" {
		return "", nil
	}
	if z := escrow.Zone(c.GetCompiledTimezone()); z.Name() == c.GetTimezone() {
		return z, nil
	}
	z, err := compile(c.GetTimezone())
	if err != nil {
		return "", fmt.Errorf("cadence.timezone: %w", err)
	}
	return z, nil
}
