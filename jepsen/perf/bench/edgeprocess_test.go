package bench

import (
	"slices"
	"testing"
	"time"
)

// TestEdgeTargets checks the verdicts for results on both sides of each target.
func TestEdgeTargets(t *testing.T) {
	samples := map[string][]sample{}
	for i, edge := range []sample{
		{ops: 1000, edgeOps: 950, cpu: 99 * time.Millisecond, took: time.Second},
		{ops: 1000, edgeOps: 949, cpu: 100 * time.Millisecond, took: 1001 * time.Millisecond},
		{ops: 2000, edgeOps: 1000, cpu: 150 * time.Millisecond, took: 4 * time.Second},
		{ops: 500, edgeOps: 499, cpu: 60 * time.Millisecond, took: 250 * time.Millisecond},
		{ops: 1000, cpu: time.Second, took: 2 * time.Second},
	} {
		samples[nearLoads[i].name+atEdge] = []sample{edge}
		samples[nearLoads[i].name+atNode] = []sample{{ops: 1000, cpu: time.Second, took: time.Second}}
	}
	var got []string
	for _, ratio := range edgeRatios(samples) {
		got = append(got, ratio.Target)
	}
	want := []string{
		"at least 0.95: met", "below 0.1: met", "at least 1: met",
		"at least 0.95: missed", "below 0.1: missed", "at least 1: missed",
		"at least 0.95: missed", "below 0.1: met", "at least 1: missed",
		"at least 0.95: met", "below 0.1: missed", "at least 1: met",
		"", "", "", // Slow keys have no targets.
	}
	if !slices.Equal(got, want) {
		t.Errorf("got the verdicts %q, want %q", got, want)
	}
}
