package monitor

import (
	"context"
	"errors"
	"fmt"
	"time"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/metric"
	"go.opentelemetry.io/otel/trace"

	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A Recorder records decisions in the monitoring hub, in the throttlekit.* metrics and in the
// request's span. Recording takes constant time and never fails. A nil Recorder records nothing. A
// Recorder is safe for concurrent use.
type Recorder struct {
	hub       *Hub
	checks    metric.Int64Counter
	remaining metric.Int64Histogram
	latency   metric.Float64Histogram
	denies    metric.Int64Counter
	// byStrategy is keyed by strategy name, and is read-only after NewRecorder.
	byStrategy map[string]*strategyAttributes
	// other is used for the strategies that are not in byStrategy.
	other *strategyAttributes
	// lanes holds the precomputed attributes of each lane. It is read-only after NewRecorder.
	lanes map[Lane][]metric.AddOption
}

// strategyAttributes holds the precomputed metric attributes for the decisions of one strategy.
type strategyAttributes struct {
	allowed, denied []metric.AddOption
	strategy        []metric.RecordOption
}

// NewRecorder returns a Recorder and creates the throttlekit.* metrics on m. The ThrottleKit
// contract fixes their names, units and attributes. The metrics contain no request keys.
func NewRecorder(hub *Hub, m metric.Meter) (*Recorder, error) {
	r := &Recorder{
		hub:        hub,
		byStrategy: make(map[string]*strategyAttributes),
		other:      newStrategyAttributes("other"),
		lanes:      make(map[Lane][]metric.AddOption),
	}
	for _, s := range []strategy.Name{
		strategy.GCRA, strategy.TokenBucket, strategy.FixedWindow, strategy.SlidingWindow, strategy.SlidingWindowLog,
		strategy.Leaky, "quota", // The last is a result of policy.Policy.ContractStrategy.
	} {
		r.byStrategy[string(s)] = newStrategyAttributes(string(s))
	}
	for _, l := range Lanes {
		r.lanes[l] = []metric.AddOption{metric.WithAttributeSet(attribute.NewSet(attribute.String("lane", l.String())))}
	}
	var errs [4]error
	r.checks, errs[0] = m.Int64Counter("throttlekit.checks", metric.WithUnit("1"),
		metric.WithDescription("Number of checks. Each key of a batch counts as one check."))
	r.remaining, errs[1] = m.Int64Histogram("throttlekit.remaining", metric.WithUnit("1"),
		metric.WithDescription("Credits that remained after a check."),
		metric.WithExplicitBucketBoundaries(0, 1, 2, 5, 10, 25, 50, 100, 250, 500, 1000, 2500, 5000, 10_000, 100_000, 1_000_000))
	r.latency, errs[2] = m.Float64Histogram("throttlekit.store.latency", metric.WithUnit("ms"),
		metric.WithDescription("Duration of a check. The duration of a batch is divided equally among its keys."),
		metric.WithExplicitBucketBoundaries(.01, .05, .1, .25, .5, 1, 2.5, 5, 10, 25, 50, 100, 250, 500, 1000, 2500))
	r.denies, errs[3] = m.Int64Counter("throttlekit.denies_by_axis", metric.WithUnit("1"),
		metric.WithDescription("Admissions denied, by the limit that denied them."))
	if err := errors.Join(errs[:]...); err != nil {
		return nil, fmt.Errorf("make instruments: %w", err)
	}
	return r, nil
}

func newStrategyAttributes(strategy string) *strategyAttributes {
	name := attribute.String("strategy", strategy)
	return &strategyAttributes{
		allowed:  []metric.AddOption{metric.WithAttributeSet(attribute.NewSet(name, attribute.Bool("allowed", true)))},
		denied:   []metric.AddOption{metric.WithAttributeSet(attribute.NewSet(name, attribute.Bool("allowed", false)))},
		strategy: []metric.RecordOption{metric.WithAttributeSet(attribute.NewSet(name))},
	}
}

// Decision records the decision of one check and how long the check took. cost must be at least 1.
// For a batch, call Decision for each key with an equal share of the duration; the span then
// describes the last key.
func (r *Recorder) Decision(
	ctx context.Context, policy string, s strategy.Name, key string, cost int64, d strategy.Decision, took time.Duration,
) {
	if r == nil {
		return
	}
	r.hub.RecordDecision(policy, string(s), key, cost, d, took)
	by := r.byStrategy[string(s)]
	if by == nil {
		by = r.other
	}
	if d.Allowed {
		r.checks.Add(ctx, 1, by.allowed...)
	} else if !d.Reason.Undecided() {
		r.checks.Add(ctx, 1, by.denied...)
	}
	r.remaining.Record(ctx, d.Remaining, by.strategy...)
	r.latency.Record(ctx, float64(took)/float64(time.Millisecond), by.strategy...)
	if span := trace.SpanFromContext(ctx); span.IsRecording() {
		describeSpan(span, string(s), d, "")
	}
}

// Outcome records a request that got the decision d under p, but is not a check that a policy
// decided: a crossing charge, or a check that the fail mode answered. See Hub.RecordOutcome.
func (r *Recorder) Outcome(ctx context.Context, p *policy.Policy, key string, d strategy.Decision) {
	if r == nil {
		return
	}
	r.hub.RecordOutcome(p.Name, key, d)
	if d.Shadowed() {
		r.hub.RecordShadowed(p.Name, key, d.Reason, 1)
	}
	if span := trace.SpanFromContext(ctx); span.IsRecording() {
		describeSpan(span, string(p.ContractStrategy()), d, "")
	}
}

// Admission records the decision of one request for a slot.
func (r *Recorder) Admission(ctx context.Context, a Admission) {
	if r == nil {
		return
	}
	r.hub.RecordAdmission(a)
	if !a.Decision.Allowed {
		r.denies.Add(ctx, 1, r.lanes[a.Lane]...)
	}
	if span := trace.SpanFromContext(ctx); span.IsRecording() {
		axis := ""
		if !a.Decision.Allowed && a.Lane != Policy {
			axis = a.Lane.String()
		}
		describeSpan(span, a.Strategy, a.Decision, axis)
	}
}

// describeSpan sets the span attributes that the ThrottleKit contract defines, and the reason of a
// refusal. axis names the limit that denied an admission, and is otherwise empty.
func describeSpan(span trace.Span, strategyName string, d strategy.Decision, axis string) {
	span.SetAttributes(
		attribute.String("throttlekit.strategy", strategyName),
		attribute.Bool("throttlekit.allowed", d.Allowed),
		attribute.Int64("throttlekit.limit", d.Limit),
		attribute.Int64("throttlekit.remaining", d.Remaining),
		attribute.Int64("throttlekit.retry_after_ms", d.RetryAfter),
	)
	if d.Reason != strategy.ReasonNone {
		span.SetAttributes(attribute.Stringer("tkcoord.reason", d.Reason))
	}
	if d.Shadowed() {
		span.SetAttributes(attribute.Bool("tkcoord.shadow", true))
	}
	if axis != "" {
		span.SetAttributes(attribute.String("throttlekit.binding_axis", axis))
	}
}
