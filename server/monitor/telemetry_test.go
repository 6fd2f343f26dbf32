package monitor

import (
	"context"
	"strings"
	"testing"
	"time"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/metric/noop"
	sdkmetric "go.opentelemetry.io/otel/sdk/metric"
	"go.opentelemetry.io/otel/sdk/metric/metricdata"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"

	"github.com/tkcoord/tkcoord/policy/strategy"
)

// Every check is counted under its strategy and outcome. A strategy that the contract does not
// define is counted as "other". A nil Recorder does nothing.
func TestRecorder(t *testing.T) {
	reader := sdkmetric.NewManualReader()
	r, err := NewRecorder(nil, sdkmetric.NewMeterProvider(sdkmetric.WithReader(reader)).Meter("test"))
	if err != nil {
		t.Fatal(err)
	}
	ctx := t.Context()
	r.Decision(ctx, "p", strategy.GCRA, "secret-key", 1, strategy.Decision{Allowed: true, Remaining: 3}, 5*time.Millisecond)
	r.Decision(ctx, "p", strategy.GCRA, "secret-key", 1, strategy.Decision{Remaining: 3}, 5*time.Millisecond)
	r.Decision(ctx, "p", "unheard-of", "secret-key", 1, strategy.Decision{}, 0)
	for _, l := range []Lane{Rate, Concurrency, Cost, Policy} {
		r.Admission(ctx, Admission{Lane: l})
		r.Admission(ctx, Admission{Lane: l, Decision: strategy.Decision{Allowed: true}})
	}
	r = nil
	r.Decision(ctx, "p", strategy.GCRA, "k", 1, strategy.Decision{}, 0)
	r.Admission(ctx, Admission{})
	var got metricdata.ResourceMetrics
	if err := reader.Collect(ctx, &got); err != nil {
		t.Fatal(err)
	}
	seen := map[string]float64{}
	for _, m := range got.ScopeMetrics[0].Metrics {
		switch d := m.Data.(type) {
		case metricdata.Sum[int64]:
			if !d.IsMonotonic {
				t.Errorf("%s may fall", m.Name)
			}
			for _, p := range d.DataPoints {
				seen[m.Name+" "+attributes(p.Attributes.ToSlice())] = float64(p.Value)
			}
		case metricdata.Histogram[int64]:
			for _, p := range d.DataPoints {
				seen[m.Name+" "+attributes(p.Attributes.ToSlice())] = float64(p.Sum)
			}
		case metricdata.Histogram[float64]:
			for _, p := range d.DataPoints {
				seen[m.Name+" "+attributes(p.Attributes.ToSlice())] = p.Sum
			}
		}
	}
	want := map[string]float64{
		"throttlekit.checks allowed=true strategy=gcra": 1, "throttlekit.checks allowed=false strategy=gcra": 1,
		"throttlekit.checks allowed=false strategy=other": 1, "throttlekit.remaining strategy=gcra": 6,
		"throttlekit.remaining strategy=other":    0,
		"throttlekit.store.latency strategy=gcra": 10, "throttlekit.store.latency strategy=other": 0,
		"throttlekit.denies_by_axis lane=rate": 1, "throttlekit.denies_by_axis lane=concurrency": 1,
		"throttlekit.denies_by_axis lane=cost": 1, "throttlekit.denies_by_axis lane=policy": 1,
	}
	for name, n := range want {
		if v, ok := seen[name]; !ok || v != n {
			t.Errorf("%s = %v, want %v", name, v, n)
		}
		delete(seen, name)
	}
	for name := range seen {
		t.Errorf("and %s", name)
	}
}

// Each iteration records one decision in the hub and the instruments.
func BenchmarkRecord(b *testing.B) {
	b.ReportAllocs()
	hub := New(Config{Now: func() int64 { return time.Now().UnixMilli() }})
	r, err := NewRecorder(hub, sdkmetric.NewMeterProvider(sdkmetric.WithReader(sdkmetric.NewManualReader())).Meter("bench"))
	if err != nil {
		b.Fatal(err)
	}
	ctx := context.Background()
	d := strategy.Decision{Allowed: true, Limit: 100, Remaining: 42}
	for b.Loop() {
		r.Decision(ctx, "policy", strategy.GCRA, "customer-000001", 1, d, 80*time.Microsecond)
	}
}

// A check's span has the attributes of the contract. The binding axis is present only if an axis
// denied the request.
func TestCheckSpan(t *testing.T) {
	made := tracetest.NewSpanRecorder()
	tracer := sdktrace.NewTracerProvider(sdktrace.WithSpanProcessor(made)).Tracer("test")
	rec, err := NewRecorder(nil, noop.NewMeterProvider().Meter("")) // no hub: spans do not need one
	if err != nil {
		t.Fatal(err)
	}
	denied := strategy.Decision{Limit: 10, RetryAfter: 7}
	const numbers = " throttlekit.limit=10 throttlekit.remaining=0 throttlekit.retry_after_ms=7"
	for _, c := range []struct {
		a    *Admission // nil: a check
		d    strategy.Decision
		want string
	}{
		{nil, strategy.Decision{Allowed: true, Limit: 10, Remaining: 9},
			"throttlekit.strategy=gcra throttlekit.allowed=true throttlekit.limit=10 throttlekit.remaining=9 throttlekit.retry_after_ms=0"},
		{nil, denied, "throttlekit.strategy=gcra throttlekit.allowed=false" + numbers},
		{&Admission{Lane: Concurrency}, denied,
			"throttlekit.strategy=gcra throttlekit.allowed=false" + numbers + " throttlekit.binding_axis=concurrency"},
		{&Admission{Lane: Policy}, denied, "throttlekit.strategy=gcra throttlekit.allowed=false" + numbers},
	} {
		ctx, span := tracer.Start(t.Context(), "call")
		if c.a == nil {
			rec.Decision(ctx, "p", "gcra", "secret-key", 1, c.d, time.Second)
		} else {
			c.a.Decision, c.a.Strategy, c.a.Key = c.d, "gcra", "secret-key"
			rec.Admission(ctx, *c.a)
		}
		span.End()
		all := made.Ended()
		if got := attributes(all[len(all)-1].Attributes()); got != c.want {
			t.Errorf("got  %s\nwant %s", got, c.want)
		}
	}
}

func attributes(all []attribute.KeyValue) string {
	var text []string
	for _, a := range all {
		text = append(text, string(a.Key)+"="+a.Value.String())
	}
	return strings.Join(text, " ")
}
